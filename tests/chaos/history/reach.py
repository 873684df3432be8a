"""Counts the faults and the situations that have really occurred in a run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from tests.chaos.history.check import has_fallen_back
from tests.chaos.history.events import Event
from tests.chaos.history.scenario import LONG_S, Scenario


def reach(scenario: Scenario, history: Sequence[Event]) -> Counter[str]:
    """Return how often each thing has happened."""
    settings = scenario._asdict()
    counts = Counter(f"setup: {key} = {value}" for key, value in settings.items() if key != "incidents")
    for event in history:
        match event:
            case {"kind": "fault", "name": name, "point": point, "number": number}:
                is_long = scenario.incidents[number].duration_s >= LONG_S
                counts[f"fault: {name}, long" if is_long else f"fault: {name}"] += 1
                counts[f"faults at: {point}"] += 1
            case {"kind": "push", "is_shared": is_shared}:
                counts["checked: pulls with shared memory" if is_shared else "checked: pulls over TCP"] += 1
            case {"kind": "read" | "result" as kind}:
                counts[f"checked: {kind}s"] += 1
                counts["seen: a reader is warned of a fallback"] += has_fallen_back(event)
            case {"kind": "saved"}:
                counts["checked: checkpoints"] += 1
            case {"kind": "warning", "text": text}:
                counts["seen: a rank is warned of a rollback"] += "gone back" in text
            case {"kind": "error", "type": error}:
                counts[f"seen: a rank gets {error}"] += 1
            case {"kind": "exit"}:
                counts["seen: a server refuses to start"] += 1
    return counts
