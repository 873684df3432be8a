"""A callback that interrupts a training."""

from __future__ import annotations

import paramserver as ps


class Interrupted(Exception):
    """Ends an attempt."""


def interrupt(update: ps.Update) -> None:
    if update.step:
        raise Interrupted(update.step)
