import pytest

from paramserver.client.connection.client import Update
from paramserver.client.connection.status import Status
from paramserver.lab.demo.show import Frame, overlap, waited_share
from paramserver.server.controller.timeline import Span
from paramserver.v1 import paramserver_pb2 as pb


def frame(*timeline: Span) -> Frame:
    """Return a run after 10 s: `slow` has been computing since second 6, `fast` waits, and `dead` died at second 3."""
    status = pb.StatusResponse(
        state=pb.JOB_STATE_TRAIN,
        seconds=10.0,
        workers=[
            pb.WorkerStatus(
                name="slow", state=pb.WORKER_STATE_READY, activity=pb.WORKER_ACTIVITY_COMPUTES, activity_s=4.0
            ),
            pb.WorkerStatus(
                name="fast",
                state=pb.WORKER_STATE_READY,
                activity=pb.WORKER_ACTIVITY_WAITS,
                activity_s=3.0,
                waits_for=["slow"],
            ),
        ],
        left=[
            pb.WorkerStatus(name="dead", state=pb.WORKER_STATE_DIED, activity_s=7.0),
            pb.WorkerStatus(name="x", state=pb.WORKER_STATE_LEFT),
        ],
    )
    return Frame.of(Update(Status(status), []), timeline, {}, 20.0)


def test_the_current_step_counts_as_computing_time() -> None:
    found = frame(Span("slow", 0, 0, 0.0, 6.0), Span("fast", 1, 0, 0.0, 1.0), Span("fast", 1, 1, 6.0, 7.0))
    assert found.computed == {"fast": [(0.0, 1.0), (6.0, 7.0)], "slow": [(0.0, 6.0), (6.0, 10.0)]}
    assert found.died == {"dead": 3.0}
    assert waited_share(found, ["fast"]) == pytest.approx(0.8)
    assert waited_share(found, ["slow"]) == 0
    assert waited_share(found, ["fast", "slow"]) == pytest.approx(0.4)


def test_a_step_that_ends_between_status_and_timeline_counts_once() -> None:
    found = frame(Span("slow", 0, 0, 0.0, 6.0), Span("slow", 0, 1, 6.0, 10.01))
    assert found.computed["slow"] == [(0.0, 6.0), (6.0, 10.01)]


def test_the_overlap_is_the_time_that_spans_share_with_an_interval() -> None:
    assert overlap([(0, 2), (3, 5), (8, 9)], 1, 4) == 2
    assert overlap([(0, 2)], 2, 4) == 0
