"""Lets the main process save its state before Ctrl-C or SIGTERM ends it."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

#: A process that has not reached its next step after this time ends without saving.
PATIENCE_S = 30.0

_DEFAULTS: dict[signal.Signals, Any] = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL}


class Interruption:
    """Holds back the first of these signals until `close`. A script's own handlers stay in place.

    Args:
        has_state: returns whether there is something to save.
    """

    def __init__(self, has_state: Callable[[], bool]) -> None:
        self._has_state, self._pid = has_state, os.getpid()
        #: The signal that was held back, if any.
        self.number = 0
        is_main = threading.current_thread() is threading.main_thread()
        self._handled = [each for each, default in _DEFAULTS.items() if is_main and signal.getsignal(each) is default]
        self._timer = threading.Timer(PATIENCE_S, lambda: os.kill(self._pid, self.number))
        self._timer.daemon = True
        for number in self._handled:
            signal.signal(number, self._hold)

    def _hold(self, number: int, _frame: FrameType | None) -> None:
        # The workers of a DataLoader inherit this handler.
        is_held = not self.number and os.getpid() == self._pid and self._has_state()
        self.number = number
        if is_held:
            self._timer.start()
        else:
            self.close()

    def close(self) -> None:
        """Restore the handlers, and pass on the signal that was held back."""
        self._timer.cancel()
        while self._handled and threading.current_thread() is threading.main_thread():
            if signal.getsignal(each := self._handled.pop()) == self._hold:
                signal.signal(each, _DEFAULTS[each])
        number, self.number = self.number, 0
        if number:
            signal.raise_signal(number)
