"""What each worker did during a training. This module only calculates."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence

from paramserver.server.job.timeline import Span

#: Maximum number of steps of a worker in a picture. More would be too narrow to tell apart.
MOST_STEPS = 40


def steps_by_worker(timeline: Sequence[Span]) -> dict[str, list[Span]]:
    """Return the steps of each worker, in the order of the names, with `w2` before `w10`."""
    found = defaultdict(list)
    for span in timeline:
        found[span.worker].append(span)
    return {name: found[name] for name in sorted(found, key=_natural)}


def begin(timeline: Sequence[Span]) -> float:
    """Return when the first recorded step began. The server forgets the oldest steps of a long run."""
    return min(span.start for span in timeline)


def busy_shares(timeline: Sequence[Span]) -> dict[str, float]:
    """Return the share of the recorded time in which each worker computed, from 0 to 1; otherwise it waited."""
    if not timeline:
        return {}
    seconds = max(span.end for span in timeline) - begin(timeline)
    return {
        name: sum(span.end - span.start for span in spans) / seconds if seconds else 0.0
        for name, spans in steps_by_worker(timeline).items()
    }


def readable_seconds(timeline: Sequence[Span]) -> float:
    """Return how many seconds from the start of a timeline can be drawn before its steps get too narrow to see."""
    ends = [span.end for span in timeline]
    crowded = [spans[MOST_STEPS - 1].end for spans in steps_by_worker(timeline).values() if len(spans) >= MOST_STEPS]
    return min([max(ends), *crowded]) - begin(timeline)


def mean_seconds(steps: Sequence[Span]) -> float:
    """Return how long a step takes on average."""
    return sum(span.end - span.start for span in steps) / len(steps)


def _natural(name: str) -> list[tuple[int, str]]:
    return [(int(part), "") if part.isdecimal() else (-1, part) for part in re.split(r"(\d+)", name)]
