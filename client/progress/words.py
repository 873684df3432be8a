"""Numbers and lists as people read them."""

from __future__ import annotations

from collections.abc import Sequence

_MOST_NAMED = 2


def time_span(seconds: float) -> str:
    """Return a duration such as `0.42 ms`, `35 ms`, `2.5 s` or `12 min`."""
    for unit, size, limit in (("ms", 1e-3, 1000), ("s", 1, 120), ("min", 60, 120)):
        if seconds / size < limit:
            return f"{rounded(seconds / size)} {unit}"
    return f"{rounded(seconds / 3600)} h"


def rounded(number: float, digits: int = 2) -> str:
    """Return a number with these significant digits. Larger ones keep all digits before the point, up to a million."""
    return f"{number:,.0f}" if 10 ** (digits - 1) <= abs(number) < 1e6 else f"{number:.{digits}g}"


def counted(count: int, noun: str) -> str:
    """Return a text such as `1 worker` or `3 workers`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def listed(names: Sequence[str]) -> str:
    """Return a text such as `a and b` or `a, b and 3 more`."""
    if len(names) <= _MOST_NAMED:
        return " and ".join(names)
    return f"{', '.join(names[:_MOST_NAMED])} and {len(names) - _MOST_NAMED} more"
