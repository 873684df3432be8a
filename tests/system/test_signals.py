"""A signal interrupts the program once, even if it arrives twice, or where Python discards exceptions."""

from __future__ import annotations

import signal
import threading

import pytest

from paramserver.system.signals import Terminated, interrupt_on, signal_of


class SignalledDestructor:
    def __init__(self, number: int) -> None:
        self.number = number

    def __del__(self) -> None:
        signal.raise_signal(self.number)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_in_a_destructor_is_not_lost(number: signal.Signals) -> None:
    def destroy_and_wait() -> None:
        SignalledDestructor(number)
        threading.Event().wait(40)

    before = signal.getsignal(number)
    with pytest.raises(KeyboardInterrupt) as caught, interrupt_on([number]):
        destroy_and_wait()
    assert signal_of(caught.value) == number
    assert signal.getsignal(number) is before


def test_only_ctrl_c_interrupts_the_cleanup_right_after_a_signal() -> None:
    caught = []
    numbers = [signal.SIGTERM, signal.SIGHUP, signal.SIGINT]
    with interrupt_on(numbers):
        for number in numbers:
            try:
                signal.raise_signal(number)
            except KeyboardInterrupt as error:
                caught.append(type(error))
    assert caught == [Terminated, KeyboardInterrupt]
