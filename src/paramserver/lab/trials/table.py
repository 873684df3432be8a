"""Prints the results of trials as a table."""

from __future__ import annotations

import math
from collections.abc import Sequence


def as_table(lines: Sequence[Sequence[str]]) -> str:
    """Return lines of cells as a Markdown table with aligned columns. The first line is the header."""
    head, *body = lines
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        f"| {' | '.join(cell.ljust(width) for cell, width in zip(line, widths, strict=True))} |"
        for line in (head, ["-" * width for width in widths], *body)
    )


def as_cell(value: float) -> str:
    """Format a number to at least three significant digits. Infinity means that the target was never reached."""
    if not math.isfinite(value):
        return "never"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
