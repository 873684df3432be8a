"""What all sections of a job have in common."""

from __future__ import annotations

import signal

import pytest

from paramserver.wire.job.optimizer_section import OptimizerSection


@pytest.mark.timeout(method="thread")
def test_a_signal_interrupts_the_conversion_of_a_section_with_its_own_exception() -> None:
    section = OptimizerSection(name="mine.py:Lion")
    assert section.model_dump()["name"] == "mine.py:Lion"

    def interrupt() -> None:
        signal.setitimer(signal.ITIMER_REAL, 0.0005)
        while True:
            section.model_dump()

    before = signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        for _ in range(100):
            with pytest.raises(KeyboardInterrupt):
                interrupt()
    finally:
        signal.signal(signal.SIGALRM, before)
