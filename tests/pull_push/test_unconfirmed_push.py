"""What a worker without a rank reports if its server crashes before a push is in the log."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

import paramserver as ps
from paramserver.pull_push.calls import Calls
from paramserver.pull_push.step_source import StepSource
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.program import program_job
from paramserver.worker.program_session import Step

SHARDS = 3
ASYNC = {"mode": "async", "updates": 100, "durability": "log"}


def warnings_after(settings: dict[str, Any], steps: list[tuple[int, int]], caplog: pytest.LogCaptureFixture) -> str:
    """Push each (shard, step) on a new connection, without any answer. Return what the last connection logs."""
    job = program_job({"w": (1,)}, {}, SHARDS, False, {"learning_rate": 1.0, **settings}, 1)
    is_in_round = job.train.mode == "sync"

    def step_number(assignment: pb.Assignment) -> int:
        return assignment.step if is_in_round else assignment.step * SHARDS + assignment.shard

    session = Mock()
    source = StepSource(Mock(), session, "id", job, "job", step_number, may_repeat=True)
    for shard, number in steps:
        step = Step(job, pb.Assignment(shard=shard, step=number), 1, {}, Mock(), is_in_round)
        session.next_event.side_effect = [pb.JobStarted(), step]
        caplog.clear()
        assert source.next_step() is step
        source.push(step, Mock())
    return caplog.text


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param([(1, 1), (2, 0)], id="another shard"),
        pytest.param([(1, 1), (1, 0)], id="an earlier step of its shard"),
        pytest.param([(2, 0), (1, 1), (2, 0)], id="a step that an earlier crash has lost"),
    ],
)
def test_a_push_is_reported_if_the_next_step_does_not_show_its_outcome(
    steps: list[tuple[int, int]], caplog: pytest.LogCaptureFixture
) -> None:
    assert warnings_after(ASYNC, steps, caplog).count("not confirmed step 4") == 1


def test_a_push_is_not_reported_if_its_shard_has_advanced(caplog: pytest.LogCaptureFixture) -> None:
    assert not warnings_after(ASYNC, [(1, 1), (1, 2)], caplog)


@pytest.mark.parametrize(
    ("settings", "steps"), [(ASYNC, [(1, 1), (1, 1)]), ({"mode": "sync", "steps": 9}, [(0, 4), (1, 4), (0, 4)])]
)
def test_a_step_that_is_repeated_is_reported_once(
    settings: dict[str, Any], steps: list[tuple[int, int]], caplog: pytest.LogCaptureFixture
) -> None:
    text = warnings_after(settings, steps, caplog)
    assert text.count("step 4") == 1
    assert "was lost" in text


def test_a_result_that_was_trained_again_while_it_was_read_does_not_hide_a_lost_push(address, monkeypatch):
    """A damaged snapshot undoes the last push, and other ranks reach the same version before the read succeeds."""
    read, poll, has_read = Calls.read, Calls.poll, []

    def late_read(*arguments):
        has_read.append(True)
        return read(*arguments)

    def poll_after_fallback(*arguments):
        progress = poll(*arguments)
        if has_read:
            progress.clocks[0] = 1
        return progress

    monkeypatch.setattr(Calls, "read", late_read)
    monkeypatch.setattr(Calls, "poll", poll_after_fallback)
    settings = {"init": {"w": 0.0}, "workers": 1, "rank": 0, "steps": 2, "mode": "async", "repeat": False}
    with pytest.raises(ps.RolledBack, match="push of step 1"), ps.connect(address, "again", **settings) as server:  # noqa: PT012
        for _ in server.steps():
            server.push({"w": 1.0})
