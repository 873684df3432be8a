"""Finds out from Python's bytecode which variables a `for` loop of the script reads and writes.

A wrong answer only costs or adds a message. Nested loops are taken to run at least once, and exceptions are ignored.
"""

from __future__ import annotations

import dis
import inspect
import re
from bisect import bisect_right
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import NamedTuple

_ENDS = "RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE"
_JUMPS = "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"


class LoopNames(NamedTuple):
    """The variables of a loop."""

    #: Those that an iteration may read before it has assigned them.
    read: frozenset[str] = frozenset()
    assigned: frozenset[str] = frozenset()
    #: Those that the loop assigns, and the code after it reads.
    read_after: frozenset[str] = frozenset()
    #: Those between `for` and `in`.
    targets: frozenset[str] = frozenset()


def line_of(frame: FrameType) -> str:
    """Return the current line of a frame, for messages."""
    return f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"


def is_calling(frame: FrameType) -> bool:
    """Return whether a frame is calling a function, such as `islice`, and not running the head of a `for` loop."""
    return "CALL" in dis.opname[frame.f_code.co_code[frame.f_lasti]]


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
    read_after = assigned & _read(steps, end, len(steps))
    return LoopNames(_read(steps, head + 1, end), assigned, read_after, _targets(steps[head + 1 : end]))


def _targets(body: list[dis.Instruction]) -> frozenset[str]:
    """Return the variables to which the first instructions of a loop assign its item."""
    targets = set()
    waiting = 1
    for step in body:
        if step.opname == "UNPACK_SEQUENCE":
            waiting += step.argval - 1
        elif step.opname != "EXTENDED_ARG":
            stored = [name for kind, name in _accesses(step) if kind == "STORE"][:waiting]
            targets.update(stored)
            waiting -= len(stored)
            if not (stored and waiting):
                break
    return frozenset(targets)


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
