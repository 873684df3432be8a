"""Runs a scenario with real processes, and returns its history."""

from __future__ import annotations

import json
import signal
import time
from contextlib import ExitStack
from pathlib import Path

from tests.chaos.history.cluster import Cluster, Node
from tests.chaos.history.events import Event
from tests.chaos.history.faults import EFFECT_S, STALL_S, inject
from tests.chaos.history.scenario import FILE_FAULTS, JOBS, RESOURCE_FAULTS, Incident, Scenario


def run(scenario: Scenario, folder: Path) -> list[Event]:
    """Train all jobs under faults, kill all servers, and read the results. All files stay in `folder`."""
    (folder / "scenario.json").write_text(json.dumps(scenario._asdict()), encoding="utf-8")
    with ExitStack() as cleanup:
        cluster = Cluster(scenario, folder, cleanup)
        if _train(cluster, scenario):
            for number, incident in enumerate(scenario.incidents):
                if incident.gate.point == "end":
                    _carry_out(cluster, number, incident, None)
            _restart_and_read(cluster)
        if cluster.history.find("stall"):
            # The programs write their stacks to their logs.
            for node in [*cluster.ranks, cluster.nodes["observer"]]:
                node.send(signal.SIGUSR1)
            time.sleep(2)
    return cluster.history.events()


def _train(cluster: Cluster, scenario: Scenario) -> bool:
    """Carry out the incident of each gate that a rank reaches. Return whether all ranks have finished."""
    history = cluster.history

    def progress() -> int:
        # A repeated step is no progress, or a loop of rollbacks would never end.
        steps = {(push["job"], push["rank"], push["step"]) for push in history.find("push")}
        return len(steps) + len(history.find("result"))

    def has_finished() -> bool:
        return all(rank.has_finished for rank in cluster.ranks)

    def rank_at_gate() -> Node | None:
        return next((rank for rank in cluster.ranks if rank.is_stopped()), None)

    while not has_finished():
        before = progress()
        cluster.wait(STALL_S, lambda: rank_at_gate() or has_finished())
        if rank := rank_at_gate():
            number = history.find("gate", process=rank.name)[-1]["number"]
            _carry_out(cluster, number, scenario.incidents[number], rank)
        elif progress() == before and not has_finished():
            waiting = " and ".join(rank.name for rank in cluster.ranks if not rank.has_finished)
            history.record("stall", text=f"{waiting} made no progress for {STALL_S:.0f} s")
            return False
    return True


def _carry_out(cluster: Cluster, number: int, incident: Incident, rank: Node | None) -> None:
    """Inject the faults of an incident, let the rank leave its gate, and repair the faults."""
    history = cluster.history
    history.record("incident", number=number)
    if rank is not None and incident.faults[0][0] in RESOURCE_FAULTS and not _has_recovered(cluster):
        rank.send(signal.SIGCONT)
        return
    if rank is not None and incident.delay_s is not None:
        rank.send(signal.SIGCONT)
        time.sleep(incident.delay_s)
        rank = None
    with ExitStack() as repair:
        for name, target in incident.faults:
            began = time.monotonic()
            if inject(name, cluster, cluster.nodes[target], repair):
                history.record("fault", time=began, number=number, name=name, process=target, point=incident.gate.point)
            if rank is not None and (name, target) != ("pause", rank.name):
                rank.send(signal.SIGCONT)
            rank = None
            _wait_for_effect(cluster, name, target, began)
            cluster.wait(incident.duration_s)
    history.record("repaired", number=number)


def _wait_for_effect(cluster: Cluster, name: str, target: str, began: float) -> None:
    find = cluster.history.find
    if name in FILE_FAULTS:
        # The server refuses to start, waits for its file, or serves readers again.
        cluster.wait(EFFECT_S, lambda: find("exit", began, process=target) or _has_read_all(cluster, began))
    elif name == "kill" and target.startswith("rank"):
        cluster.wait(EFFECT_S, lambda: find("init", began, process=target))


def _has_read_all(cluster: Cluster, after: float) -> bool:
    """Return whether every job that a rank has pushed to was read since a time."""
    read_jobs = {read["job"] for read in cluster.history.find("read", after) if read["began"] > after}
    return all(name in read_jobs or not cluster.history.find("push", job=name) for name, _ in JOBS)


def _has_recovered(cluster: Cluster, timeout_s: float = EFFECT_S) -> bool:
    """Wait until the servers answer readers, and return whether they do."""
    began = time.monotonic()
    return cluster.wait(timeout_s, lambda: _has_read_all(cluster, began))


def _restart_and_read(cluster: Cluster) -> None:
    for server in cluster.servers:
        server.kill()
    if not _has_recovered(cluster, STALL_S):
        cluster.history.record("stall", text=f"the results could not be read for {STALL_S:.0f} s after a restart")
