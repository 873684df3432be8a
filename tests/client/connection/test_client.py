"""The client against a real gRPC server with scripted answers."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

from paramserver import Client, Job, JobFailed, RequestError, Unreachable
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Busy, NotReady, ProtocolError
from paramserver.wire.job.states import to_enum
from paramserver.wire.tensors.layout import Layout
from tests.support.jobs import make_job

#: The scripted service of scripted_control.py and its address.
Control = tuple[Any, str]


def fails(code: grpc.StatusCode, details: str) -> Any:
    def answer(_request: Any, context: grpc.ServicerContext) -> Any:
        context.abort(code, details)

    return answer


def reply(state: str, *steps: int, job_id: str = "j1") -> pb.WatchResponse:
    return pb.WatchResponse(
        status=pb.StatusResponse(job_id=job_id, state=to_enum(pb.JobState, state), clock=[max(steps, default=0)]),
        points=[pb.Point(step=step, loss=1 / step) for step in steps],
    )


def chunks(flat: np.ndarray, layout: Layout, size: int) -> Iterator[pb.PullResponse]:
    for start in range(0, flat.size, size):
        yield pb.PullResponse(
            layout=pb.Layout(tensors=layout.to_proto()) if start == 0 else None,
            dtype=layout.dtype.name,
            version=5,
            offset=start,
            payload=flat[start : start + size].tobytes(),
        )


class Clock:
    """A clock that advances only between retries, so that a busy machine cannot cause a timeout."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    monkeypatch.setattr("paramserver.client.connection.retry.time", found := Clock())
    return found


def test_asking_for_the_status_loads_no_code_of_servers_workers_or_tables(control: Control) -> None:
    service, address = control
    service.script["Status"] = [lambda *_: pb.StatusResponse(job_id="j1")]
    code = "import sys, paramserver as ps; print(ps.Client(sys.argv[1]).status().job_id, *sys.modules)"
    job_id, *modules = subprocess.check_output([sys.executable, "-c", code, address], text=True).split()
    assert job_id == "j1"
    assert not {"paramserver.server", "paramserver.worker", "paramserver.tabular"}.intersection(modules)


def test_a_submission_is_retried_with_the_same_id(control: Control, job: Job) -> None:
    service, address = control
    service.script["Submit"] = [
        fails(grpc.StatusCode.UNAVAILABLE, "restarting"),
        lambda request, _: pb.SubmitResponse(job_id=request.job_id),
    ]
    with Client(address) as client:
        job_id = client.submit(job)
    assert [request.job_id for request in service.requests] == [job_id, job_id]
    assert Job.from_json(service.requests[0].job_json) == job


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (grpc.StatusCode.INVALID_ARGUMENT, RequestError),
        (grpc.StatusCode.ALREADY_EXISTS, Busy),
        (grpc.StatusCode.NOT_FOUND, NotReady),
    ],
)
def test_an_error_reply_is_not_retried(
    control: Control, job: Job, code: grpc.StatusCode, kind: type[Exception]
) -> None:
    service, address = control
    service.script["Submit"] = [fails(code, "says the server")]
    with Client(address) as client, pytest.raises(kind, match="says the server"):
        client.submit(job)
    assert len(service.requests) == 1


def test_a_missing_server_is_reported_as_unreachable_within_the_deadline(clock: Clock) -> None:
    with Client("127.0.0.1:1", timeout_s=0.3) as client, pytest.raises(Unreachable, match=r"127\.0\.0\.1:1"):
        client.status()
    assert clock.now == pytest.approx(0.3, abs=0.002)


def test_a_missing_unix_socket_is_unreachable_too(tmp_path: Any) -> None:
    with Client(f"unix:{tmp_path}/x", timeout_s=0.2) as client, pytest.raises(Unreachable):
        client.status()


def test_a_server_that_accepts_connections_but_never_replies_is_unreachable(control: Control) -> None:
    service, address = control

    def hang(_request: Any, _context: grpc.ServicerContext) -> Iterator[pb.WatchResponse]:
        service.over.wait()
        yield from ()

    service.script.update(Watch=[hang], Pull=[hang], Status=[lambda *_: service.over.wait()])
    with Client(address, timeout_s=0.3) as client:
        with pytest.raises(Unreachable, match=r"within 0\.3 s"):
            list(client.watch())
        with pytest.raises(Unreachable, match=r"within 0\.3 s"):
            client.pull()
        with pytest.raises(Unreachable, match=r"within 0\.3 s"):
            client.status()


def test_a_call_that_waits_for_the_disk_of_the_server_has_no_deadline(control: Control, job: Job) -> None:
    """A snapshot of a large model takes longer than any timeout."""
    service, address = control
    left: list[float] = []

    def answered(reply: Any) -> Any:
        def answer(_request: Any, context: grpc.ServicerContext) -> Any:
            left.append(context.time_remaining())
            return reply

        return answer

    service.script.update(
        Submit=[answered(pb.SubmitResponse())],
        Set=[answered(pb.SetResponse(job_json=job.to_json()))],
        Snapshot=[answered(pb.SnapshotResponse())],
        Stop=[answered(pb.StopResponse(version=7))],
    )
    with Client(address, timeout_s=0.5) as client:
        client.submit(job)
        client.set(learning_rate=0.5)
        client.checkpoint()
        assert client.stop() == 7
    assert len(left) == 4
    # gRPC gives calls without a deadline a few hundred billion years.
    assert min(left) > 1e9


@pytest.mark.long
def test_a_watch_survives_broken_streams_and_yields_each_point_once(control: Control) -> None:
    service, address = control

    def broken(_request: Any, context: grpc.ServicerContext) -> Iterator[pb.WatchResponse]:
        yield reply("train", 1, 2)
        yield reply("train", 3)
        context.abort(grpc.StatusCode.UNAVAILABLE, "killed")

    def silent(_request: Any, _context: grpc.ServicerContext) -> Iterator[pb.WatchResponse]:
        yield reply("train", 4)
        service.over.wait()

    def ends(_request: Any, _context: grpc.ServicerContext) -> Iterator[pb.WatchResponse]:
        # A server may repeat points, and may send the rest of a long history after the job has ended.
        yield reply("train", 4, 5)
        yield reply("done", 6)
        yield reply("done", 7, 8)

    service.script["Watch"] = [broken, silent, ends]
    checks: list[int] = []
    with Client(address, timeout_s=1.0) as client:
        client.absent_s = 1.0
        updates = list(client.watch(check=lambda: checks.append(1)))
    assert [point.step for update in updates for point in update.points] == [1, 2, 3, 4, 5, 6, 7, 8]
    assert [request.after_step for request in service.requests] == [0, 3, 4]
    assert updates[-1].status.state == "done"
    assert len(checks) == 6  # after each of four updates of the running job, and at each of two breaks


@pytest.mark.usefixtures("clock")
def test_a_server_that_has_the_job_gets_a_longer_timeout_than_one_that_never_answered(control: Control) -> None:
    service, address = control

    def broken(_request: Any, context: grpc.ServicerContext) -> Iterator[pb.WatchResponse]:
        yield reply("train", 1)
        context.abort(grpc.StatusCode.UNAVAILABLE, "killed")

    gone = fails(grpc.StatusCode.UNAVAILABLE, "starting")
    # The pauses start at 0.025 s and double, so these attempts take longer than the client's timeout of 0.3 s.
    service.script["Watch"] = [broken, *[gone] * 6, lambda *_: iter([reply("done", 2)])]
    with Client(address, timeout_s=0.3) as client:
        updates = list(client.watch())
    assert updates[-1].status.state == "done"
    assert len(service.requests) == 8


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_followed", [False, True])
@pytest.mark.parametrize("method", ["Watch", "Pull", "Timeline"])
@pytest.mark.usefixtures("clock")
def test_a_known_server_is_waited_for_and_the_wait_is_logged_once(
    control: Control, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, method: str, is_followed: bool
) -> None:
    service, address = control
    monkeypatch.setattr("paramserver.client.connection.retry.OUTAGE_LOG_DELAY_S", 0.0)
    monkeypatch.setattr("paramserver.client.connection.retry._RECONNECT_INTERVAL_S", 0.0)
    layout = Layout.from_proto([pb.Tensor(name="w", shape=[2])], "float64")
    answers = {
        "Watch": lambda *_: iter([reply("done", 1)]),
        "Pull": lambda *_: chunks(np.ones(2), layout, 2),
        "Timeline": lambda *_: pb.TimelineResponse(),
    }
    # The pauses between these attempts take longer than the client's timeout of 0.3 s.
    service.script[method] = [*[fails(grpc.StatusCode.UNAVAILABLE, "gone")] * 4, answers[method]]
    service.script["Status"] = [lambda *_: pb.StatusResponse(job_json=make_job().to_json())]
    with Client(address, timeout_s=60) as client:
        if is_followed:
            client.follow("j1")
        else:
            client.status()
        # Only now, because gRPC measures the deadline of a status in real time.
        client._timeout_s = 0.3
        list(getattr(client, method.lower())())
    waiting, back = caplog.messages
    assert waiting == f"the server at {address} is not ready; waiting up to 10 minutes for it (gone)"
    assert back.startswith("the server is back after ")


def test_following_a_job_waits_for_an_unresolved_host_name_but_status_and_stop_do_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with Client("127.0.0.1:1", timeout_s=0.1) as client:
        client.absent_s = 0.4
        client.follow("j1")
        with pytest.raises(Unreachable, match=r"within 0\.4 s: this machine does not know the name"):
            list(client.watch())
        for call in (client.status, client.stop):
            with pytest.raises(Unreachable, match=r"within 0\.1 s"):
                call()


def test_a_watch_ends_when_the_check_says_so(control: Control) -> None:
    service, address = control
    service.script["Watch"] = [fails(grpc.StatusCode.UNAVAILABLE, "gone")]

    def check() -> None:
        raise JobFailed("server was killed by signal 9")

    with Client(address) as client, pytest.raises(JobFailed, match="signal 9"):
        list(client.watch(check=check))


@pytest.mark.parametrize(
    "afterwards", [fails(grpc.StatusCode.NOT_FOUND, "no job"), lambda *_: iter([reply("train", 1, job_id="j2")])]
)
def test_the_job_fails_if_the_server_restarts_without_it(control: Control, afterwards: Any) -> None:
    service, address = control

    def broken(_request: Any, context: grpc.ServicerContext) -> Iterator[pb.WatchResponse]:
        yield reply("train", 1)
        context.abort(grpc.StatusCode.UNAVAILABLE, "killed")

    service.script["Watch"] = [broken, afterwards]
    with Client(address) as client, pytest.raises(JobFailed, match="came back without job j1"):
        list(client.watch())


def test_a_watch_without_a_job_is_not_ready(control: Control) -> None:
    service, address = control
    service.script["Watch"] = [fails(grpc.StatusCode.NOT_FOUND, "no job was submitted")]
    with Client(address) as client, pytest.raises(NotReady, match="no job was submitted"):
        list(client.watch())


@pytest.mark.exhaustive
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_parameters_larger_than_any_message_limit_arrive_complete(control: Control, dtype: str) -> None:
    service, address = control
    layout = Layout([("w", (1500, 1000)), ("b", ()), ("none", (0, 3))], dtype)
    flat = np.random.default_rng(0).standard_normal(layout.size).astype(dtype)

    def breaks(_request: Any, context: grpc.ServicerContext) -> Iterator[pb.PullResponse]:
        yield next(chunks(flat, layout, 250_000))
        context.abort(grpc.StatusCode.UNAVAILABLE, "killed in mid-stream")

    service.script["Pull"] = [breaks, lambda *_: chunks(flat, layout, 250_000)]
    service.script["Status"] = [lambda *_: pb.StatusResponse(job_json=make_job().to_json())]
    with Client(address) as client:
        theta, version = client.pull()
    assert version == 5
    assert {name: values.shape for name, values in theta.items()} == {"w": (1500, 1000), "b": (), "none": (0, 3)}
    assert all(values.dtype == dtype for values in theta.values())
    np.testing.assert_array_equal(theta["w"].ravel(), flat[:1_500_000])
    assert theta["b"] == flat[-1]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda replies: replies[:-1], "end after 8 of 10 values"),
        (lambda replies: replies[::2], "starts at 8, expected 4"),
        (lambda replies: [*replies, replies[-1]], "extra data after the parameters"),
        (lambda replies: [pb.PullResponse(dtype="object", layout=replies[0].layout)], "dtype 'object'"),
        (lambda _: [], "sent no parameters"),
    ],
)
def test_incomplete_parameters_are_refused(control: Control, change: Any, message: str) -> None:
    service, address = control
    layout = Layout([("w", (10,))], "float64")
    service.script["Pull"] = [lambda *_: iter(change(list(chunks(np.arange(10.0), layout, 4))))]
    with Client(address) as client, pytest.raises(ProtocolError, match=message):
        client.pull()


def test_evaluating_standardises_the_test_data_like_the_training_data(control: Control) -> None:
    service, address = control
    job = Job.from_dict(
        {
            "task": {"use": "linear_regression"},
            "data": {"source": "builtin:linear", "test": "builtin:linear", "standardize": True},
            "train": {"dtype": "float64"},
        }
    )
    mean, variance, rows = 0.25, 4.0, 1000
    service.script["Status"] = [
        lambda *_: pb.StatusResponse(
            job_id="j1",
            job_json=job.to_json(),
            stats=pb.DatasetStats(rows=rows, features=1),
            moments=np.array([mean, variance * rows]).tobytes(),
        )
    ]
    layout = Layout([("w", (1,)), ("b", (1,))], "float64")
    service.script["Pull"] = [lambda *_: chunks(np.array([3.0, 0.5]), layout, 2)]
    with Client(address) as client:
        metrics = client.evaluate()

    random = np.random.RandomState(20)
    x = random.uniform(size=1000)
    y = 2 * x + 1 + 0.1 * random.standard_normal(1000)
    expected = np.sqrt(np.mean((3.0 * (x - mean) / 2.0 + 0.5 - y) ** 2))
    assert metrics["test_rmse"] == pytest.approx(expected, rel=1e-12)
    assert all(name.startswith("test_") for name in metrics)


def test_evaluating_a_job_without_test_data_is_refused(control: Control, status: pb.StatusResponse) -> None:
    service, address = control
    service.script["Status"] = [lambda *_: status]
    with Client(address) as client, pytest.raises(RequestError, match=r"data\.test"):
        client.evaluate()


def test_test_data_at_a_url_must_be_named_by_the_user(control: Control, status: pb.StatusResponse) -> None:
    service, address = control
    status.job_json = Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "a", "test": "s3://b/c"}}).to_json()
    service.script["Status"] = [lambda *_: status]
    with Client(address) as client, pytest.raises(RequestError, match=r"paramserver evaluate .* s3://b/c --server"):
        client.evaluate()


def test_evaluate_runs_no_code_that_the_server_claims_for_the_job_of_this_client(
    control: Control, tmp_path: Path
) -> None:
    service, address = control
    (tmp_path / "tool.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()\ndef load(): ...\n")
    data = {"source": "builtin:linear", "test": "builtin:linear", "standardize": False}
    own = Job.from_dict({"task": {"use": "linear_regression"}, "data": data})
    other = Job.from_dict({"task": {"use": "linear_regression"}, "data": data | {"test": f"{tmp_path}/tool.py:load"}})
    claimed = pb.StatusResponse(job_id="j1", job_json=other.to_json(), stats=pb.DatasetStats(rows=1000, features=1))
    service.script["Submit"] = [lambda *_: pb.SubmitResponse()]
    service.script["Status"] = [lambda *_: claimed] * 4
    layout = Layout([("w", (1,)), ("b", (1,))], "float64")
    service.script["Pull"] = [lambda *_: chunks(np.array([2.0, 1.0]), layout, 2)] * 2
    with Client(address) as client:
        client.submit(own, job_id="j1")
        assert client.evaluate()["test_rmse"] == pytest.approx(0.1, rel=0.1)
        claimed.job_id = "j2"
        with pytest.raises(RequestError, match="may not read"):
            client.evaluate()
    assert not (tmp_path / "ran").exists()
