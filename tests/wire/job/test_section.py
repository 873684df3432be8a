"""What all sections of a job have in common."""

from __future__ import annotations

import gc
import signal

import pytest

from paramserver.wire.job.schema import Job


@pytest.mark.timeout(method="thread")
@pytest.mark.parametrize("conversion", ["model_dump", "non_defaults", "to_json"])
def test_a_signal_interrupts_the_conversion_of_a_job_with_its_own_exception(conversion: str) -> None:
    job = Job.from_dict(
        {
            "task": {"use": "linear_regression"},
            "data": {"source": "train.csv", "validation": "validation.csv"},
            "train": {"steps": 5},
            "optimizer": {"name": "mine.py:Lion"},
        }
    )
    convert = getattr(job, conversion)
    assert "mine.py:Lion" in str(convert())

    def interrupt() -> None:
        signal.setitimer(signal.ITIMER_REAL, 0.0005)
        for _ in range(100_000):
            convert()

    before = signal.signal(signal.SIGALRM, signal.default_int_handler)
    # Python discards an exception that is raised during a garbage collection, for example in a callback of Hypothesis.
    gc.disable()
    try:
        for _ in range(300):
            with pytest.raises(KeyboardInterrupt):
                interrupt()
    finally:
        gc.enable()
        signal.signal(signal.SIGALRM, before)
