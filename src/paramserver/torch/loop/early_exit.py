"""Tells `break` from an exception. This is the only place where a script's bytecode decides what a run does.

Python closes a generator in the same way in both cases, but only `break` finishes a run. See "Decisions" in
docs/architecture-scripts.md for the alternatives. This module uses only the standard library, so that its test can run
on every supported Python.
"""

from __future__ import annotations

import dis
import inspect
from types import CodeType, FrameType

#: The packages that may stand between a loop of the script and the generator that it reads.
_WRAPPERS = "paramserver", "contextlib", "tqdm", "rich"


def script_frame() -> FrameType:
    """Return the frame of the user's code that has called this package."""
    frame = inspect.currentframe()
    assert frame is not None
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _WRAPPERS:
        frame = frame.f_back
    return frame


def instruction() -> tuple[CodeType, int]:
    """Return the instruction that the script is running, outside its generators."""
    frame = script_frame()
    while frame.f_back is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return frame.f_code, frame.f_lasti


def is_left_on_purpose(head: tuple[CodeType, int]) -> bool:
    """Return whether the generator that calls this is being closed by `break` or `return`, and not by an exception.

    These statements drop the iterator with an instruction that cannot raise. An exhausted `islice` drops it at `head`,
    the loop's own FOR_ITER. So does a `zip` whose other iterator raises, which is mistaken for `break`. Any other
    instruction counts as an exception, so that an unknown one makes a run continue rather than finish too early.
    """
    code, offset = now = instruction()
    name = dis.opname[code.co_code[offset]]
    return name in ("POP_TOP", "POP_ITER") or (name == "FOR_ITER" and now == head)
