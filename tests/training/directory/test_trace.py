"""A trace file has the steps of each worker, in the form that trace viewers expect."""

from __future__ import annotations

import json
from itertools import pairwise

import pytest

import paramserver as ps
from paramserver.training.results.timeline import chrome_trace
from tests.support.jobs import make_job


@pytest.mark.long
def test_a_trace_has_each_step_in_the_row_of_its_worker() -> None:
    worker = ps.SimulatedWorker(0.5, away=[(0.7, 2)])
    result = ps.simulate(make_job(), workers=[worker, 1.5])
    events = json.loads(chrome_trace(result.timeline, result.deaths))["traceEvents"]
    names = {event["tid"]: event["args"]["name"] for event in events if event["name"] == "thread_name"}
    steps = [event for event in events if event["ph"] == "X" and event["name"] != "dead"]
    dead = [(names[each["tid"]], each["ts"], each["dur"]) for each in events if each["name"] == "dead"]
    assert dead == [("w0", 700_000, 1_300_000)]
    found = {
        (names[each["tid"]], each["args"]["shard"], each["args"]["step"], each["ts"], each["dur"]) for each in steps
    }
    # In microseconds.
    assert found == {
        (span.worker, span.shard, span.step, round(span.start * 1e6), round((span.end - span.start) * 1e6))
        for span in result.timeline
    }
    lost = [each["name"] for each in steps if each["name"] != "step"]
    assert lost == ["step that did not count"] * sum(span.lost for span in result.timeline)
    assert lost


@pytest.mark.long
def test_steps_do_not_overlap_by_a_rounding_error() -> None:
    events = json.loads(chrome_trace(ps.simulate(make_job(), workers=[2 / 3]).timeline))["traceEvents"]
    # Viewers count in nanoseconds.
    steps = [(round(each["ts"] * 1000), round(each["dur"] * 1000)) for each in events if each["ph"] == "X"]
    assert len(steps) > 50
    assert all(start + duration <= following for (start, duration), (following, _) in pairwise(steps))
