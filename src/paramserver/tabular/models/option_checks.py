"""Checks on the options of the built-in models. Each raises a `ModelError` that names the option and its value."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from paramserver.models.batches import Batch
from paramserver.wire.errors import ModelError, did_you_mean


def check_not_negative(option: str, value: Any) -> None:
    """Check that an option is a finite number of 0 or more."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < float("inf"):
        raise ModelError(f"option {option!r} is {value!r}; a finite number of 0 or more is expected")


def check_scale(scale: Any) -> None:
    """Check that the scale of the random initial values is a number above 0."""
    if isinstance(scale, bool) or not isinstance(scale, int | float) or not 0 < scale < float("inf"):
        raise ModelError(f"option 'scale' is {scale!r}; a finite number above 0 is expected")


def check_count(option: str, value: Any, least: int) -> None:
    """Check that an option is a whole number of at least `least`."""
    if isinstance(value, bool) or not isinstance(value, int) or value < least:
        raise ModelError(f"option {option!r} is {value!r}; a whole number of {least} or more is expected")


def check_choice(option: str, value: Any, allowed: Sequence[str], advice: str = "") -> None:
    """Check that an option is one of the allowed words; `advice` ends the message."""
    if value not in allowed:
        hint = (did_you_mean(value, allowed) if isinstance(value, str) else "") or "."
        ending = f". {advice}" if advice else ""
        raise ModelError(f"option {option!r} is {value!r}{hint} Allowed: {', '.join(allowed)}{ending}")


def describe_classes(batch: Batch) -> str:
    """Describe the labels in an error message."""
    return f"{batch.classes} classes" if batch.classes else "labels that are not classes"
