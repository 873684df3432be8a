"""Finds out from Python's bytecode which variables a `for` loop of the script reads and writes.

A wrong answer only costs or adds a message. Nested loops are taken to run at least once, and exceptions are ignored.
"""

from __future__ import annotations

import dis
import inspect
import linecache
import re
from bisect import bisect_right
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import NamedTuple

_ENDS = "RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE"
_JUMPS = "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"

#: The packages that may stand between a loop of the script and the generator that it reads.
_WRAPPERS = "paramserver", "contextlib", "tqdm", "rich"


class LoopNames(NamedTuple):
    """The variables of a loop."""

    #: Those that an iteration may read before it has assigned them.
    read: frozenset[str] = frozenset()
    assigned: frozenset[str] = frozenset()
    #: Those that the loop assigns, and the code after it reads.
    read_after: frozenset[str] = frozenset()


def script_frame() -> FrameType:
    """Return the frame of the user's code that has called this package."""
    frame = inspect.currentframe()
    assert frame is not None
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _WRAPPERS:
        frame = frame.f_back
    return frame


def line_of(frame: FrameType) -> str:
    """Return the current line of a frame, for messages."""
    return f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"


def is_counting(frame: FrameType) -> bool:
    """Return whether the current line wraps the run's steps in an iterator that has a position of its own."""
    before = linecache.getline(frame.f_code.co_filename, frame.f_lineno).partition("#")[0].partition(".steps(")[0]
    return bool(re.search(r"\b(enumerate|zip|islice)\(", before))


def is_exiting(frame: FrameType) -> bool:
    """Return whether the current line ends the program."""
    return bool(re.search(r"\b(exit\(|quit\(|SystemExit)", linecache.getline(frame.f_code.co_filename, frame.f_lineno)))


def instruction() -> tuple[CodeType, int]:
    """Return the instruction that the script is running, outside its generators."""
    frame = script_frame()
    while frame.f_back is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return frame.f_code, frame.f_lasti


def is_left_on_purpose(head: tuple[CodeType, int]) -> bool:
    """Return whether the generator that calls this is being closed by `break` or `return`, and not by an exception.

    Python tells a generator neither. But these statements drop the iterator with an instruction that cannot raise. A
    loop over `islice` drops it at its `head`. At the head of another loop, that loop's iterator has raised.
    """
    code, offset = now = instruction()
    name = dis.opname[code.co_code[offset]]
    return name in ("POP_TOP", "POP_ITER") or (name == "FOR_ITER" and now == head)


@cache
def loop_names(code: CodeType, offset: int) -> LoopNames:
    """Return the variables of the loop that asks for its next item at an offset; none if it is no `for` loop."""
    steps = [*dis.get_instructions(code)]
    offsets = [each.offset for each in steps]
    head = bisect_right(offsets, offset) - 1
    if steps[head].opname != "FOR_ITER":
        return LoopNames()
    end = offsets.index(steps[head].argval)
    assigned = frozenset(name for each in steps[head:end] for kind, name in _accesses(each) if kind == "STORE")
    return LoopNames(_read(steps, head + 1, end), assigned, assigned & _read(steps, end, len(steps)))


def _accesses(step: dis.Instruction) -> Iterator[tuple[str, str]]:
    # Since Python 3.13, one instruction may have two variables.
    kinds = re.findall(r"(LOAD|STORE)_(?:FAST(?!_AND_CLEAR)|NAME|GLOBAL|DEREF)", step.opname)
    return zip(kinds, step.argval if len(kinds) > 1 else [step.argval], strict=False)


def _read(steps: list[dis.Instruction], start: int, end: int) -> frozenset[str]:
    """Return the variables that some path from `start` reads before it assigns them."""
    places = {each.offset: place for place, each in enumerate(steps)}
    read = set()
    # What is assigned on all paths to an instruction. Only paths that lead forwards count.
    assigned = {start: frozenset[str]()}
    for place in range(start, end):
        if (known := assigned.get(place)) is None:
            continue
        step = steps[place]
        for kind, name in _accesses(step):
            if kind == "STORE":
                known |= {name}
            elif name not in known:
                read.add(name)
        following = [] if step.opname in (*_ENDS, *_JUMPS) else [place + 1]
        if step.opcode in dis.hasjrel and step.opname != "FOR_ITER":
            target = places[step.argval]
            head = next(each for each in steps[target:] if each.opname != "EXTENDED_ARG")
            following.append(places[head.argval] if head.opname == "FOR_ITER" else target)
        for each in following:
            assigned[each] = known & assigned.get(each, known)
    return frozenset(read)


@cache
def only_overwrites(kind: type, attribute: str, in_all_methods: bool = False) -> bool:
    """Return whether a class assigns an attribute, and the methods that do so, or all, never read it first."""
    firsts = []
    for name, method in (item for each in kind.__mro__ for item in vars(each).items()):
        code = getattr(inspect.unwrap(method), "__code__", None) if inspect.isfunction(method) else None
        if name != "__init__" and code is not None and attribute in code.co_names:
            uses = [i.opname for i in dis.get_instructions(code) if "_ATTR" in i.opname and i.argval == attribute]
            if in_all_methods or "STORE_ATTR" in uses:
                firsts += uses[:1]
    return {*firsts} == {"STORE_ATTR"}
