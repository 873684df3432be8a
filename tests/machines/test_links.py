"""A job finishes on links that are slow, IPv6-only or limited to one port, and the status reports the limit."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.deployment import Deployment
from benchmarks.machines import Network
from benchmarks.page import ROOT
from paramserver.wire.job.schema import Job

BASE = ROOT / "benchmarks"


def job(size: int, shards: int, **server: object) -> Job:
    return Job.from_dict(
        {
            "task": {"use": "sleeper.py:Sleeper", "options": {"size": size, "seconds": 0}},
            "data": {"source": "sleeper.py:rows", "shards": shards, "batch_size": shards},
            "train": {"steps": 1},
            "server": server,
        }
    ).with_all_set()


@pytest.mark.ci
def test_a_message_may_take_longer_than_a_lease(network: Network, tmp_path: Path) -> None:
    server, far = network.add(), network.add()
    with Deployment([server], tmp_path, BASE) as deployment:
        for shard, transport in enumerate(("grpc", "stream")):
            deployment.work(transport, far, options=["--transport", transport, "--shards", shard])
        deployment.wait_for_workers()
        # Only uploads are slow, which keeps the test short. The gradients take 1.8 s, side by side.
        far.configure("tc qdisc replace dev eth0 root tbf rate 1800kbit burst 4kb latency 100ms")
        assert deployment.train(job(50_000, 2, lease_s=0.8)).state == "done"


@pytest.mark.long
def test_ipv6_and_a_second_interface_work_and_a_closed_port_is_reported(network6: Network, tmp_path: Path) -> None:
    first, second, third = (network6.add() for _ in range(3))
    # The coordinator's name also has an address that only its own machine reaches.
    first.configure("ip address add fd61::1:0/128 dev lo")
    network6.hosts.write_text(f"fd61::1:0 {first.name}\n{network6.hosts.read_text()}")
    third.configure("ip neighbour add fd61::1:0 lladdr 02:00:00:00:00:99 dev eth0")
    for machine in (first, third):
        machine.configure(f"ip -6 rule add to {second.host} ipproto tcp dport 7000 prohibit")
    options = ["--data-port", 7000]
    with Deployment([first, second], tmp_path, BASE, options) as deployment:
        deployment.addresses[0] = f"{first.name}:50051"
        deployment.work("worker", third)
        deployment.wait_for_workers()
        while len(fallbacks := deployment.client.status().fallbacks) < 2:
            deployment.check()
        assert deployment.train(job(1000, 1, servers=2)).status.fallbacks == fallbacks
        for fallback, who, log in zip(fallbacks, ("the coordinator", "a worker"), ("server0", "worker"), strict=True):
            assert fallback.startswith(f"{who} cannot reach port 7000 of the server at [fd61::2]:50051")
            assert "--data-port" in fallback
            assert deployment.log(log).count(fallback) == 1
        assert "messages for machine0:50051 use port 7000" in deployment.log("worker")
