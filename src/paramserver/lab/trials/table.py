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


def as_cell(value: float, if_infinite: str = "never") -> str:
    """Format a number to at least three significant digits. By default, infinity means a missed target."""
    if not math.isfinite(value):
        return if_infinite
    return f"{value:,.0f}" if 100 <= abs(value) < 1e12 else f"{value:.3g}"
