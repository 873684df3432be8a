"""The parts of a worker's turn, and the bottleneck derived from them."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.engine.events import Timing
from paramserver.server.engine.times import bottleneck, split_turn
from paramserver.wire.job.program import program_job
from paramserver.wire.job.schema import Job
from paramserver.wire.job.timing import Seconds

JOB = Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}})


@pytest.mark.parametrize(
    ("timing", "expected"),
    [
        (Timing(4.0, 101.0), Seconds(computing=4.0, sending=5.0, receiving=1.0, waiting=2.0)),
        # In this turn, the worker has not reported when θ arrived.
        (Timing(4.0, 99.0), Seconds(computing=4.0, sending=3.0, receiving=3.0, waiting=2.0)),
        (Timing(0.0, 0.0), Seconds(computing=10.0, waiting=2.0)),
        (None, Seconds(computing=10.0, waiting=2.0)),
    ],
)
def test_time_not_spent_computing_counts_as_transfer(timing: Timing | None, expected: Seconds) -> None:
    assert split_turn(2.0, 100.0, timing, 110.0) == expected


@given(st.floats(), st.floats(0.0, 110.0))
def test_the_parts_add_up_to_the_turn_whatever_a_worker_reports(computing_s: float, began_at: float) -> None:
    turn = split_turn(0.0, 100.0, Timing(computing_s, began_at), 110.0)
    assert min(turn.computing, turn.sending, turn.receiving) >= 0
    assert turn.total == pytest.approx(10.0)


@pytest.mark.parametrize(
    ("a", "b", "expected"),
    [
        (Seconds(9, 1, 0, 0), Seconds(8, 1, 0, 1), "computing: it takes 90%"),
        (Seconds(2, 4, 4, 0), Seconds(2, 4, 3, 1), "transfer: workers send and receive for up to 80%"),
        (Seconds(2, 1, 0, 7), Seconds(9, 1, 0, 0), "worker b: it computes for 90%"),
        (Seconds(1, 0, 0, 9), Seconds(1, 5, 4, 0), "the link of worker b: it sends and receives for 90%"),
        (Seconds(1, 1, 0, 8), Seconds(3, 1, 0, 6), "the server: every worker waits for at least 60%"),
        (Seconds(), Seconds(9, 1, 0, 0), "computing: it takes 90%"),
    ],
)
def test_the_bottleneck_is_named(a: Seconds, b: Seconds, expected: str) -> None:
    assert bottleneck(JOB, {"a": a, "b": b}).startswith(expected)


def test_no_bottleneck_is_reported_before_the_first_turn() -> None:
    assert bottleneck(JOB, {}) == bottleneck(JOB, {"a": Seconds()}) == ""


def test_a_program_is_advised_neither_to_add_workers_nor_to_compress() -> None:
    program = program_job({"w": (1,)}, {}, 2, True, {})
    computing, transfer = {"a": Seconds(9, 1, 0, 0)}, {"a": Seconds(2, 4, 4, 0)}
    assert bottleneck(JOB, computing).endswith(". More or faster workers would help")
    assert bottleneck(program, computing).endswith(". Faster workers would help")
    assert "compression" in bottleneck(JOB, transfer)
    assert "compression" not in bottleneck(program, transfer)
