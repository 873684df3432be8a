"""Formats numbers and lists for display."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from paramserver.v1 import paramserver_pb2 as pb

_MAX_LISTED_NAMES = 2


def time_span(seconds: float) -> str:
    """Return a duration such as `0.42 ms`, `35 ms`, `2.5 s` or `12 min`."""
    for unit, size, limit in (("ms", 1e-3, 1000), ("s", 1, 120), ("min", 60, 120)):
        if seconds / size < limit:
            return f"{format_number(seconds / size)} {unit}"
    return f"{format_number(seconds / 3600)} h"


def format_seconds(seconds: float) -> str:
    """Return a measured time, always in seconds so that results can be compared: `1.25 s` or `1,000 s`."""
    return f"{format_number(seconds, 3)} s"


def format_number(number: float, digits: int = 2) -> str:
    """Return a number with these significant digits. Larger ones keep all digits before the point, up to a million."""
    return f"{number:,.0f}" if 10 ** (digits - 1) <= abs(number) < 1e6 else f"{number:.{digits}g}"


def size(count: float) -> str:
    """Return a number of bytes such as `480 B` or `19.5 MB`."""
    for unit in ("B", "kB", "MB"):
        if count < 1000:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} GB"


def ranges(numbers: Sequence[int]) -> str:
    """Return ascending numbers as ranges, such as `0-3, 7`."""
    runs: list[list[int]] = []
    for number in numbers:
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in runs)


def format_count(count: int, noun: str) -> str:
    """Return a phrase such as `1 worker` or `3 workers`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_names(names: Sequence[str]) -> str:
    """Return a phrase such as `a and b` or `a, b and 3 more`."""
    if len(names) <= _MAX_LISTED_NAMES:
        return " and ".join(names)
    return f"{', '.join(names[:_MAX_LISTED_NAMES])} and {len(names) - _MAX_LISTED_NAMES} more"


def scores_text(scores: Mapping[str, float], digits: int = 6) -> str:
    """Return a string such as `loss 0.75, accuracy 0.875`."""
    return ", ".join(f"{name} {value:.{digits}g}" for name, value in scores.items())


def owner_text(key: str, submitted_by: str) -> str:
    """Return the owner of a job, such as "key alice (ana@laptop)". The key comes first, because only it is verified."""
    if not key:
        return submitted_by
    return f"key {key} ({submitted_by})" if submitted_by else f"key {key}"


def platform_text(platform: pb.Platform) -> str:
    """Return the system and the versions of a platform."""
    return f"{platform.system}; {platform.versions}"


def natural_order(name: str) -> list[tuple[int, str]]:
    """Return a key that sorts worker-9 before worker-10."""
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"(\d+)", name)]


def name_of_loss(is_recent: bool) -> str:
    """Return the name of a job's loss. A recent loss comes from the last pushes, and is not that of the result."""
    return "recent loss" if is_recent else "loss"
