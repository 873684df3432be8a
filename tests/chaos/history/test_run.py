"""Short runs with real processes. `make chaos` draws many more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.chaos.history.check import violations
from tests.chaos.history.cluster import why_no_namespaces
from tests.chaos.history.reach import reach
from tests.chaos.history.run import run
from tests.chaos.history.scenario import Gate, Incident, Scenario

SYNC = Scenario("sync", 2, "local", "snapshot", 0.0, has_table=True, repeat=True, padding=1000, incidents=[])


def test_a_rank_dies_while_a_follower_lacks_the_first_theta(tmp_path: Path) -> None:
    incidents = [
        Incident(Gate("connect"), [("pause", "server1"), ("kill", "rank0")], duration_s=1.0),
        Incident(Gate("end"), [("unreadable snapshot", "server0")], duration_s=0.0),
    ]
    scenario = SYNC._replace(incidents=incidents)
    history = run(scenario, tmp_path)
    assert not violations(scenario, history)
    counts = reach(scenario, history)
    assert counts["faults at: connect"] == 2
    assert counts["faults at: end"] == 1
    assert counts["checked: pulls with shared memory"]


def test_one_of_three_servers_loses_power(tmp_path: Path) -> None:
    if reason := why_no_namespaces():
        pytest.skip(reason)
    incident = Incident(Gate("step", job=2, step=14), [("power off", "server2")], duration_s=0.1)
    scenario = SYNC._replace(mode="ssp", servers=3, placement="apart", momentum=0.9, has_table=False)
    scenario = scenario._replace(incidents=[incident])
    history = run(scenario, tmp_path)
    assert not violations(scenario, history)
    counts = reach(scenario, history)
    assert counts["fault: power off"] == 1
    assert not counts["checked: pulls with shared memory"]
