"""Training on machines with unequal numbers of processes: the bits of one process, and few bytes on each link.

Every setup is tested with every kind of kill. Each case uses one pair of codecs, because the conformance tests already
combine the codecs with the faults.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import paramserver as ps
from benchmarks.deployment import Deployment
from benchmarks.machines import Machine
from paramserver.wire.tensors.layout import theta_sha256
from tests.support.networks import open_network
from tests.support.workloads.compressors import METHODS

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

STEPS = 10


class Setup(NamedTuple):
    """The computing processes of each machine. The first machines also have a server."""

    processes: tuple[int, ...]
    servers: int = 1

    def __str__(self) -> str:
        return f"processes={'+'.join(map(str, self.processes))},servers={self.servers}"


ONE_SERVER, SERVER_ON_EACH = Setup((1, 1, 2)), Setup((1, 2), 2)
SETUPS = [ONE_SERVER, SERVER_ON_EACH, Setup((3,)), Setup((1, 3)), Setup((2, 1, 3), 3)]

#: The codecs of gradients and of parameters.
FULL = ("full", "full")
CODECS = [FULL, ("int8", "bf16"), ("bf16", "bf16")]

#: What is killed on the last machine: a computing process, the worker that sends their sum, or the whole machine.
VICTIMS = ["process", "worker", "machine"]


class Running(NamedTuple):
    setup: Setup
    machines: list[Machine]
    deployment: Deployment
    base: Path

    def job(self, codecs: tuple[str, str], shards: int = 7, size: int = 30_000, steps: int = STEPS) -> dict[str, Any]:
        return {
            "task": {"use": "model.py:Model", "options": {"size": size}},
            "data": {"source": "model.py:rows", "shards": shards, "batch_size": shards},
            "optimizer": {"learning_rate": 0.1, "momentum": 0.5},
            "train": {"steps": steps},
            "wire": {"push": codecs[0], "pull": codecs[1]},
            # Every machine takes part, however busy the host is.
            "server": {"balance": "processes", "servers": self.setup.servers},
        }

    def train(self, job: dict[str, Any], *on_update: Any) -> str:
        """Return the hash of the trained parameters."""
        self.deployment.restart()
        self.deployment.wait_for_workers()
        last = self.deployment.train(ps.Job.from_dict(job).with_all_set(), *on_update)
        assert (last.state, last.step) == ("done", job["train"]["steps"])
        return theta_sha256(self.deployment.client.pull()[0])

    def in_process(self, job: dict[str, Any]) -> str:
        alone = ps.Job.from_dict(job | {"server": {}}).with_all_set()
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(self.base)
            return theta_sha256(ps.train(alone, workers=0, run=False, progress=False).theta)


@contextmanager
def deploy(setup: Setup, folder: Path) -> Iterator[Running]:
    (base := folder / "base").mkdir()
    for file in (Path(__file__).with_name("model.py"), METHODS / "top_k.py"):
        shutil.copy(file, base)
    with open_network(folder) as network:
        machines = [network.add() for _ in setup.processes]
        with Deployment(machines[: setup.servers], folder, base, ["--state", "state"]) as deployment:
            for machine, processes in zip(machines, setup.processes, strict=True):
                deployment.work(machine.name, machine, processes)
            yield Running(setup, machines, deployment, base)


@pytest.fixture(scope="module", params=SETUPS, ids=str)
def running(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    with deploy(request.param, tmp_path_factory.mktemp("machines")) as started:
        yield started


def test_the_bits_are_those_of_one_process(running: Running) -> None:
    # A user's compressor needs whole gradients, and so a single server.
    job = running.job(("top_k.py:TopK", "full") if running.setup.servers == 1 else FULL)
    assert running.train(job) == running.in_process(job)


#: With short steps, a worker loses its shards after 1.4 s of silence, which a busy host can cause. The repeated steps
#: would add bytes. No setting extends this limit, so the servers get this module as their `sitecustomize`.
LONG_LEASES = """
import sys

if "serve" in sys.orig_argv:
    from paramserver.server.engine import deadlines

    deadlines.SHORTEST_HEARTBEAT_S = 600.0
"""


@pytest.mark.parametrize(("setup", "models"), [(ONE_SERVER, 2), (SERVER_ON_EACH, 1)], ids=str)
def test_each_machine_sends_one_sum(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setup: Setup, models: int) -> None:
    """The busiest link carries `models` times the parameters in a step, though each process has four shards."""
    (tmp_path / "sitecustomize.py").write_text(LONG_LEASES, encoding="utf-8")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    # Each worker measures its link with 1 MB before a job, so the model must be large enough to make that negligible.
    size, steps = 1_000_000, 20
    with deploy(setup, tmp_path) as running:
        job = running.job(FULL, 4 * sum(setup.processes), size, steps)
        job["server"]["lease_s"] = 600.0
        before = [machine.traffic() for machine in running.machines]
        running.train(job)
        busiest_link = max(max(each.traffic().since(then)) for each, then in zip(running.machines, before, strict=True))
    # The first parameters and the result travel too.
    assert steps <= busiest_link / (4 * size * models) <= 1.1 * steps + 2


@pytest.mark.parametrize("victim", VICTIMS)
def test_a_kill_does_not_change_the_bits(running: Running, victim: str) -> None:
    codecs = CODECS[(SETUPS.index(running.setup) + VICTIMS.index(victim)) % len(CODECS)]
    deployment, machine, job = running.deployment, running.machines[-1], running.job(codecs)
    trapped, killed = machine.home / "trapped", []

    def kill(_update: object) -> None:
        if victim == "process" or killed or not trapped.exists():
            return
        killed.append(victim)
        if victim == "worker":
            deployment.kill(machine.name)
        else:
            deployment.kill_machine(machine)
        # Otherwise the other machines finish the job by themselves.
        if len(running.machines) == 1 or (victim == "machine" and running.setup.servers > 1):
            deployment.restart()

    (machine.home / "trap").write_text("die" if victim == "process" else "wait")
    found = running.train(job, kill)
    trapped.unlink()
    assert killed or victim == "process"
    assert found == running.in_process(job)


@pytest.mark.parametrize("running", [ONE_SERVER, SERVER_ON_EACH], indirect=True, ids=str)
def test_a_backup_from_another_machine_replaces_the_disks_of_all_servers(running: Running) -> None:
    deployment, last, job = running.deployment, running.machines[-1], running.job(FULL)
    trapped, backup = last.home / "trapped", last.home / "backup"

    def restore(_update: object) -> None:
        if backup.exists() or not trapped.exists():
            return
        assert last.start(["paramserver", "backup", backup, "--server", deployment.addresses[0]]).wait() == 0
        for machine in running.machines:
            deployment.kill_machine(machine)
        for machine, part in zip(running.machines, sorted(backup.glob("server-*")) or [backup], strict=False):
            shutil.rmtree(machine.home / "state")
            shutil.copytree(part, machine.home / "state")
        deployment.restart()

    (last.home / "trap").write_text("wait")
    assert running.train(job, restore) == running.in_process(job)
    trapped.unlink()
    assert backup.exists()
