"""Exact accounting in async mode: θ is the sum of exactly the acknowledged gradients, whichever process is killed.

Gradients are integers in float64, so sums are exact. Every attempt at a step has a unique integer, so θ shows which
attempt was counted and whether it was counted once.
"""

from __future__ import annotations

import os
import random
from contextlib import suppress

import grpc
import pytest

from paramserver import Client
from tests.support.processes.accountants import Accountants, tables
from tests.support.processes.accounting_worker import SHARDS, STEPS
from tests.support.processes.cluster import Array, Cluster, until
from tests.support.processes.servers import Servers, kill, start

#: For a longer search, set these variables to 20 each.
KILLS = int(os.environ.get("ACCOUNTING_KILLS", "8"))
SEEDS = range(int(os.environ.get("ACCOUNTING_SEEDS", "1")))


def nonzero(theta: Array) -> dict[int, float]:
    return {int(i): float(theta[i]) for i in theta.nonzero()[0]}


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_theta_is_the_sum_of_exactly_what_was_acknowledged(cluster: Cluster, seed: int) -> None:
    chance = random.Random(seed)
    control = start(cluster)
    workers = Accountants(cluster, control.address)
    control.submit(tables("log"), "j")
    pulled: list[dict[int, float]] = []
    servers = 0
    for at in sorted(chance.sample(range(2, SHARDS * STEPS - 20), KILLS)):
        control.when(lambda s, v=at: s.version > v)
        pulled.append(nonzero(control.theta()["sum"]))
        victim = chance.choice(["server", "server", *workers.processes])
        if victim == "server":
            kill(control.process)
            control = start(cluster, control.address)
            servers += 1
        else:
            workers.replace(victim)
    assert control.finish().state == "done"
    workers.end()
    theta = control.theta()["sum"]
    workers.check(theta)
    _, acked = workers.said()
    assert sum(map(len, acked.values())) >= SHARDS * STEPS - 2 * SHARDS * KILLS
    # Values that a client has already seen are never lost.
    final = nonzero(theta)
    for earlier in pulled:
        assert earlier.items() <= final.items()
    assert servers
    assert control.status().version == SHARDS * STEPS


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("seed", SEEDS)
def test_accounting_is_exact_with_several_servers_and_connect(cluster: Cluster, seed: int, count: int) -> None:
    chance = random.Random(3 * seed + count)
    servers = Servers(cluster, count, keep=True)
    coordinator = servers.coordinator
    cluster.gate.hold(STEPS - 1)
    workers = Accountants(cluster, servers.addresses, "accounting_loop.py", SHARDS)
    until(coordinator.running, "the job")
    # Before that point nothing is guaranteed, and the job might restart from scratch.
    coordinator.when(lambda s: "snapshot of version" in s.durability)
    pulled: list[dict[int, float]] = []
    victims: list[int | str] = [*range(count), *workers.processes, count - 1]
    chance.shuffle(victims)
    # The job cannot end before the first kill, so there is a log to replay.
    victims.insert(0, 0)
    for at, victim in zip(sorted(chance.sample(range(20, SHARDS * STEPS - 40), len(victims))), victims, strict=True):
        coordinator = servers.coordinator
        coordinator.when(lambda s, v=at: s.version > v)
        with suppress(grpc.RpcError):
            pulled.append(nonzero(coordinator.theta()["sum"]))
        if isinstance(victim, int):
            servers.kill(victim)
            cluster.gate.hold(STEPS)
        else:
            workers.replace(victim)
    last = servers.coordinator.finish_across_restarts()
    assert (last.state, last.version) == ("done", SHARDS * STEPS), last.reason
    workers.end()
    with Client(servers.coordinator.address) as client:
        theta = client.pull()[0]["sum"]
    workers.check(theta)
    _, acked = workers.said()
    # Each rank is killed twice, which may keep one push out of the journal each time.
    assert sum(map(len, acked.values())) >= SHARDS * (STEPS - 2)
    # Values that a client has already seen are never lost.
    assert pulled
    final = nonzero(theta)
    for earlier in pulled:
        assert earlier.items() <= final.items()
    assert "replayed" in cluster.logs()
    assert "starts again" not in cluster.logs()


def test_the_accounting_check_detects_lost_gradients(cluster: Cluster) -> None:
    """With snapshots alone, pushes acknowledged after the last snapshot are lost, and the check detects it."""
    job = tables("snapshot")
    job["server"]["snapshot_every_s"] = 3600.0
    control = start(cluster)
    workers = Accountants(cluster, control.address)
    cluster.gate.hold(STEPS - 1)
    control.submit(job, "j")
    control.when(lambda s: s.version > 40)
    until(lambda: workers.said()[1], "an acknowledgement")
    kill(control.process)
    cluster.gate.open()
    control = start(cluster, control.address)
    assert control.finish().state == "done"
    workers.end()
    _, acked = workers.said()
    assert any(len(values) > 1 for values in acked.values())
