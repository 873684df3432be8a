"""Pure functions that summarise what each worker did during a run, and convert it to Chrome's Trace Event Format."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

from paramserver.client.progress.words import natural_order
from paramserver.wire.job.timing import Death, Span


def steps_by_worker(timeline: Sequence[Span], deaths: Sequence[Death] = ()) -> dict[str, list[Span]]:
    """Return the steps of each worker that computed or died, in the order of the names, with `w2` before `w10`."""
    steps: defaultdict[str, list[Span]] = defaultdict(list, {death.worker: [] for death in deaths})
    for span in timeline:
        steps[span.worker].append(span)
    return {name: steps[name] for name in sorted(steps, key=natural_order)}


def start_time(timeline: Sequence[Span]) -> float:
    """Return when the first recorded step began. The server forgets the oldest steps of a long run."""
    return min(span.start for span in timeline)


def busy_shares(timeline: Sequence[Span], window: tuple[float, float] = (0.0, math.inf)) -> dict[str, float]:
    """Return the share of time that each worker spent computing, from 0 to 1. Only time within `window` counts."""
    if not timeline:
        return {}
    start = max(window[0], start_time(timeline))
    end = min(window[1], max(span.end for span in timeline))
    if end <= start:
        return dict.fromkeys(steps_by_worker(timeline), 0.0)
    return {
        name: sum(max(0.0, min(span.end, end) - max(span.start, start)) for span in spans) / (end - start)
        for name, spans in steps_by_worker(timeline).items()
    }


def readable_seconds(timeline: Sequence[Span], max_steps: int) -> float:
    """Return how many seconds from the start of a timeline pass until a worker has computed `max_steps`."""
    ends = [span.end for span in timeline]
    crowded = [spans[max_steps - 1].end for spans in steps_by_worker(timeline).values() if len(spans) >= max_steps]
    return min([max(ends), *crowded]) - start_time(timeline)


def mean_seconds(steps: Sequence[Span]) -> float:
    """Return how long a step takes on average; infinity if there are no steps."""
    return sum(span.end - span.start for span in steps) / len(steps) if steps else math.inf


def chrome_trace(timeline: Sequence[Span], deaths: Sequence[Death] = ()) -> str:
    """Return a timeline as JSON, which Perfetto and chrome://tracing can open: a row for each worker."""
    return json.dumps({"traceEvents": list(_events(timeline, deaths))}, separators=(",", ":")) + "\n"


def read_trace(trace: str) -> tuple[list[Span], list[Death]]:
    """Return the timeline and the deaths that `chrome_trace` has written, to the nanosecond."""
    events = json.loads(trace)["traceEvents"]
    workers = {event["tid"]: event["args"]["name"] for event in events if event["name"] == "thread_name"}
    spans = [
        Span(
            workers[event["tid"]],
            **event["args"],
            start=event["ts"] / 1e6,
            end=(event["ts"] + event["dur"]) / 1e6,
            lost=event["name"] != "step",
        )
        for event in events
        if event["ph"] == "X" and event["name"] != "dead"
    ]
    deaths = [
        Death(
            workers[event["tid"]],
            event["ts"] / 1e6,
            (event["ts"] + event["dur"]) / 1e6 if event["args"]["returned"] else math.inf,
        )
        for event in events
        if event["name"] == "dead"
    ]
    return sorted(spans, key=lambda span: span.end), sorted(deaths, key=lambda death: death.start)


def _events(timeline: Sequence[Span], deaths: Sequence[Death]) -> Iterator[dict[str, Any]]:
    yield {"ph": "M", "name": "process_name", "pid": 1, "args": {"name": "workers"}}
    last = max((span.end for span in timeline), default=0.0)
    for row, (worker, spans) in enumerate(steps_by_worker(timeline, deaths).items(), start=1):
        yield {"ph": "M", "name": "thread_name", "pid": 1, "tid": row, "args": {"name": worker}}
        for span in spans:
            name = "step that did not count" if span.lost else "step"
            yield _bar(name, row, span.start, span.end, step=span.step, shard=span.shard)
        for death in deaths:
            if death.worker == worker:
                returned = death.end < math.inf
                yield _bar(
                    "dead", row, death.start, death.end if returned else max(last, death.start), returned=returned
                )


def _bar(name: str, row: int, start_s: float, end_s: float, **details: object) -> dict[str, Any]:
    # Round to whole nanoseconds, because viewers drop steps that overlap by a rounding error.
    start = round(start_s * 1e9)
    end = round(end_s * 1e9)
    # The format counts in microseconds.
    return {
        "ph": "X",
        "name": name,
        "pid": 1,
        "tid": row,
        "ts": start / 1000,
        "dur": (end - start) / 1000,
        "args": details,
    }
