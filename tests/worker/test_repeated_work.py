"""Repeated assignments are computed once, unless the server has refused the first gradient."""

from __future__ import annotations

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from tests.worker.scripted_server import followed, work

JOB = Job.from_dict(
    {
        "task": {"use": "linear_regression"},
        "data": {"source": "builtin:linear", "shards": 2},
        "train": {"dtype": "float64"},
    }
)


def refusal(shard: int, step: int, code: pb.Refusal.Code.ValueType) -> pb.TrainResponse:
    return pb.TrainResponse(refusal=pb.Refusal(shard=shard, step=step, code=code, reason="as the script has it"))


def pushed(*messages: pb.TrainResponse) -> list[tuple[int, int, int]]:
    """Return the names of the gradients that a worker pushes after these messages."""
    stream = followed(JOB, *messages)
    together = [push for message in stream.said for push in [message.push, *message.pushes.pushes] if push.samples]
    return [(push.shard, push.term, push.step) for push in together]


def test_a_duplicate_assignment_is_computed_once() -> None:
    both = (0, 1, 5), (1, 2, 5)
    assert pushed(work(*both), work(*both)) == [*both]
    assert pushed(work(*both), work((0, 1, 6), both[1])) == [*both, (0, 1, 6)], "only what is new is done"
    assert pushed(work(*both), refusal(0, 5, pb.Refusal.CODE_DUPLICATE), work(*both)) == [*both]


def test_a_refused_step_or_one_under_a_new_lease_is_recomputed() -> None:
    name = (0, 1, 5)
    for code in (pb.Refusal.CODE_STALE, pb.Refusal.CODE_INVALID, pb.Refusal.CODE_FENCED):
        assert pushed(work(name), refusal(0, 5, code), work(name)) == [name, name]
    assert pushed(work(name), work((0, 3, 5))) == [name, (0, 3, 5)]
