"""A trace file has the steps of each worker, in the form that trace viewers expect."""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path

import pytest

import paramserver as ps
from tests.jobs import make_job


@pytest.mark.long
def test_a_trace_has_each_step_in_the_row_of_its_worker(tmp_path: Path) -> None:
    worker = ps.SimulatedWorker(0.5, away=[(0.7, 2)])
    result = ps.simulate(make_job(), workers=[worker, 1.5])
    result.export_chrome_trace(tmp_path / "trace.json")
    events = json.loads((tmp_path / "trace.json").read_text())["traceEvents"]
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
def test_steps_do_not_overlap_by_a_rounding_error(tmp_path: Path) -> None:
    ps.simulate(make_job(), workers=[2 / 3]).export_chrome_trace(tmp_path / "trace.json")
    events = json.loads((tmp_path / "trace.json").read_text())["traceEvents"]
    # Viewers count in nanoseconds.
    steps = [(round(each["ts"] * 1000), round(each["dur"] * 1000)) for each in events if each["ph"] == "X"]
    assert len(steps) > 50
    assert all(start + duration <= following for (start, duration), (following, _) in pairwise(steps))


def test_a_run_in_this_process_has_no_trace(tmp_path: Path) -> None:
    result = ps.train(make_job(), workers=0)
    with pytest.raises(ps.NotReady, match="train with worker processes"):
        result.export_chrome_trace(tmp_path / "trace.json")
