"""Notices a mean in `run.add`, which would count once for each part. Only the source line tells it from a sum."""

from __future__ import annotations

import ast
import linecache
import logging
from contextlib import suppress
from functools import cache
from operator import attrgetter
from types import FrameType, SimpleNamespace
from typing import Any

from paramserver.torch.loop.guards.bytecode import line_of, script_frame
from paramserver.torch.loop.parts.step import BatchPart
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)


def check_added(values: dict[str, Any], part: BatchPart) -> None:
    """Warn of a fraction that is not written as a sum, unless the call also counts the parts to divide it by."""
    frame = script_frame()
    batch_rows = sum(part.sizes)
    written = _arguments(frame.f_code.co_filename, frame.f_lineno)
    if any(type(each) is int and each == 1 for each in values.values()):
        return
    for name, given in values.items():
        value = given[0] if isinstance(given, list) and len(given) == 1 else given
        is_fraction = (isinstance(value, float) or getattr(value, "shape", None) == ()) and float(value) % 1 > 0
        if not is_fraction:
            continue
        is_sum = "sum" in name or _is_sum(written.get(name, written.get(None)), frame, batch_rows)
        if float(value) in part.losses or not is_sum:
            warn_once(
                log,
                f"{line_of(frame)}: if `{name}` is a mean, its total grows with the number of parts. Multiply it by "
                "step.rows, and divide the total by all rows. If it is a sum already, put `sum` in its name",
            )


@cache
def _arguments(file: str, line: int) -> dict[str | None, ast.expr]:
    """Return the keyword arguments of the call of `add` in a line. None stands for `**`."""
    # The file may have been edited since the start.
    with suppress(SyntaxError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
            if isinstance(node, ast.Call) and node.lineno == line and getattr(node.func, "attr", "") == "add":
                return {each.arg: each.value for each in node.keywords}
    return {}


def _is_sum(value: ast.expr | None, frame: FrameType, batch_rows: int) -> bool:
    """Return whether an expression is a sum that is not divided, or a product with a count of the part."""
    if value is None:
        return False
    text = ast.unparse(value)
    variables = SimpleNamespace(**{**frame.f_globals, **frame.f_locals})

    def is_constant(factor: ast.expr) -> bool:
        with suppress(AttributeError):
            number = attrgetter(ast.unparse(factor))(variables)
            return type(number) is int and number == batch_rows
        return isinstance(factor, ast.Constant)

    products = (node for node in ast.walk(value) if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult))
    is_weighted = any(not (is_constant(each.left) or is_constant(each.right)) for each in products)
    return is_weighted or ("sum" in text and "/" not in text and "mean" not in text)
