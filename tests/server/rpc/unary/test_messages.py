"""Tensors keep their names, shapes and bits. An invalid request is an error, and changes nothing."""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
import pytest

import paramserver as ps
from paramserver.server.partition.update import CHUNK_BYTES
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import pull_push_pb2 as api
from paramserver.wire.transport.grpc_channels import open_channel
from tests.support.processes.cluster import DEADLINE_S, Array, Cluster, Control
from tests.support.processes.servers import start_servers
from tests.support.server.unary_job import UnaryJob, refused, tensor, w_of

#: Changes to a valid push, and a part of the error message.
INVALID_PUSHES = [
    ({"gradient": {}}, "has the tensors []"),
    ({"gradient": {"v": tensor([1, 1])}}, "has the tensors ['v'], but θ has ['w']"),
    ({"gradient": {"v": tensor(1), "w": tensor([1, 1])}}, "has the tensors ['v', 'w']"),
    ({"gradient": {"w": tensor([[1, 1]])}}, "has the shape [1, 2], but θ has [2]"),
    ({"gradient": {"w": api.Tensor(shape=[2], values=[1])}}, "has 1 values"),
    ({"gradient": {"w": api.Tensor(shape=[2], data=bytes(16))}}, "needs 8 in float32"),
    ({"gradient": {"w": api.Tensor(shape=[2], values=[1, 1], data=bytes(8))}}, "both values and data"),
    ({"gradient": {"w": tensor([1, math.nan])}}, "nan"),
    ({"gradient": {"w": tensor([1, 1e39])}}, "inf"),
    ({"gradient": {"w": tensor([1, 1e38])}, "samples": 10}, "inf"),
    ({"loss": math.nan}, "loss is nan"),
    ({"loss": math.inf}, "loss is inf"),
    ({"samples": 2**32 + 1}, "samples"),
    ({"samples": 2**64 - 1}, "samples"),
]
INVALID_IN_MODE = {
    "sync": [({"version": 1}, "version of your Pull"), ({"samples": 0}, "samples is 0, but there is a gradient")],
    "async": [({"samples": 0}, "samples is 0, but there is a gradient")],
}

INVALID_CREATES = [
    ({"name": ""}, "needs a name"),
    ({"name": "a\nb"}, "name"),
    ({"workers": 0}, "workers is 0"),
    ({"workers": 2**32 - 1}, "workers"),
    ({"rank": 2}, "rank is 2"),
    ({"steps": 2**64 - 1}, "steps"),
    ({"mode": "fast"}, "mode"),
    ({"dtype": "int8"}, "dtype"),
    ({"learning_rate": math.nan}, "learning_rate"),
    ({"init": {}}, "init has no values"),
    ({"init": {"w": api.Tensor(values=[1, 1])}}, "has 2 values, but its shape [] needs 1"),
    ({"init": {"w": tensor([math.inf])}}, "inf"),
    ({"init": {"w": api.Tensor(shape=[2**21 + 1])}}, "a message holds"),
    ({"init": {"w": api.Tensor(shape=[2**53, 2**53])}}, "init"),
    ({"init": {"w": api.Tensor(shape=[1] * 100, values=[1])}}, "init"),
    ({"init": {"v": tensor(1), "w": api.Tensor(shape=[0, 2**53, 2**53])}}, "init"),
    ({"settings_json": "{"}, "not valid JSON"),
    ({"settings_json": "[]"}, "must be a JSON object"),
    ({"settings_json": '{"learning_rate": 1}'}, "given twice"),
    ({"settings_json": '{"lr": 1}'}, "'lr': use learning_rate"),
    ({"settings_json": '{"local_steps": 2}'}, "local_steps needs a model"),
    ({"settings_json": '{"push": "int8"}', "dtype": "float32"}, "do not support compression"),
    ({"settings_json": '{"pull": "bf16"}', "dtype": "float32"}, "do not support compression"),
]


@pytest.fixture
def large_replies(control: Control) -> Iterator[None]:
    """Raise the limit of the client, which is 4 MiB by default."""
    with control.channel:
        control.channel = open_channel(control.address, [("grpc.max_receive_message_length", 16 << 20)])
        yield


def as_bytes(arrays: dict[str, Array]) -> dict[str, api.Tensor]:
    return {name: api.Tensor(shape=array.shape, data=array.tobytes()) for name, array in arrays.items()}


def as_values(arrays: dict[str, Array]) -> dict[str, api.Tensor]:
    return {name: tensor(array) for name, array in arrays.items()}


@pytest.mark.exhaustive
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("chunks", [0, 2.5])
@pytest.mark.usefixtures("large_replies")
def test_bytes_and_values_give_the_bits_of_numpy(control: Control, dtype: str, chunks: float) -> None:
    rng = np.random.default_rng(0)
    length = 5 + int(chunks * CHUNK_BYTES) // np.dtype(dtype).itemsize
    shapes = {"vector": (length,), "scalar": (), "weights": (2, 3)}

    def draw() -> dict[str, Array]:
        return {name: rng.normal(size=shape).astype(dtype) for name, shape in shapes.items()}

    theta = draw()
    job = UnaryJob(control, init=as_bytes(theta), dtype=dtype, steps=2, learning_rate=0.1).create()
    for _ in range(2):
        g0, g1 = draw(), draw()
        assert dict(job.step(1, gradient=as_values(g1), samples=7).theta) == as_values(theta)
        job.step(0, gradient=as_bytes(g0), samples=3)
        theta = {name: theta[name] - (g0[name] * 3 + g1[name] * 7) * (1 / 10) * 0.1 for name in shapes}
        assert dict(job.pull(0, as_bytes=True).theta) == as_bytes(theta)


@pytest.mark.long
@pytest.mark.usefixtures("large_replies")
def test_a_theta_that_fits_only_as_bytes_is_refused_as_values(control: Control) -> None:
    init = as_bytes({"w": np.arange(2**21 + 1, dtype="float32")})
    job = UnaryJob(control, init=init, dtype="float32").create()
    for rank in (0, None):
        with refused("INVALID_ARGUMENT", "use float32 as bytes"):
            job.pull(rank)
        assert dict(job.pull(rank, as_bytes=True).theta) == init


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_an_invalid_push_is_an_error_and_the_step_can_still_be_pushed(control: Control, mode: str) -> None:
    job = UnaryJob(control, mode=mode, dtype="float32").create()
    pulled = job.pull(0)
    for changes, text in INVALID_PUSHES + INVALID_IN_MODE[mode]:
        with refused("INVALID_ARGUMENT", text):
            job.push(0, pulled, [100, 100], **changes)
    with refused("INVALID_ARGUMENT", "rank is 2"):
        job.push(2, pulled, [100, 100])
    with refused("OUT_OF_RANGE", "no job 'other'"):
        job.push(0, pulled, [100, 100], name="other")
    assert job.push(0, pulled, [1, 2]).counted
    if mode == "sync":
        job.step(1, [1, 2])
    pulled = job.pull(0)
    assert (w_of(pulled), pulled.step, pulled.version) == ([-1, -2], 1, 1)


def test_an_invalid_create_is_an_error_and_leaves_no_job(control: Control) -> None:
    for changes, text in INVALID_CREATES:
        with refused("INVALID_ARGUMENT", text):
            UnaryJob(control).create(**changes)
    assert not control.stub.ListJobs(pb.ListJobsRequest(), timeout=DEADLINE_S).jobs


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"rank": 0, "tables": {"words": ps.Table(4)}}, "use ps.connect for tables"),
        ({"rank": 0, "push": "int8"}, "do not support compression"),
        ({"rank": None}, "created with rank=None"),
    ],
)
def test_a_job_that_needs_a_stream_refuses_ranks(control: Control, arguments: dict[str, object], text: str) -> None:
    job = UnaryJob(control)
    with ps.connect(control.address, job.name, init={"w": np.ones(2, "float32")}, workers=2, **arguments):
        control.when(lambda status: status.state == "train")
        with refused("INVALID_ARGUMENT", text):
            job.pull(1)
        with refused("INVALID_ARGUMENT", text):
            job.push(1, api.PullResponse(), [1, 1])
        if "tables" in arguments:
            with refused("INVALID_ARGUMENT", text):
                job.pull()
        else:
            assert w_of(job.pull()) == [1, 1]


@pytest.mark.long
def test_several_servers_refuse_all_three_calls(cluster: Cluster) -> None:
    job = UnaryJob(start_servers(cluster, 2)[0])
    for call in (job.create, job.pull, lambda: job.push(0, api.PullResponse(), [1, 1])):
        with refused("INVALID_ARGUMENT", "need a single server"):
            call()


def test_create_accepts_updates_and_weighted_and_a_rank_may_have_no_data(control: Control) -> None:
    job = UnaryJob(control, mode="async", updates=3, weighted=True, settings={"reduce": "mean"}).create()
    job.create(rank=1).step(0, [2, 2])
    job.step(1, samples=0)
    job.step(0, [2, 2])
    job.step(1, [2, 2])
    pulled = job.pull(0)
    # The weights are 1/2, 1 while rank 1 has no data, and 1/2 times two updates. Each push is half a step.
    assert (w_of(pulled), pulled.ended, pulled.reason) == ([-2.5, -2.5], True, "all 3 updates are complete")
