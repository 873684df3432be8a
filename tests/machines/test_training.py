"""Training on machines with unequal numbers of processes: the bits of one process, and few bytes on each link.

The first test has a few cases of each kind. The others cover every setup, and run only with `make test-all`.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import paramserver as ps
from benchmarks.deployment import Deployment
from benchmarks.machines import Machine
from paramserver.wire.tensors.layout import theta_sha256
from tests.support.networks import open_network
from tests.support.workloads.compressors import METHODS

pytestmark = pytest.mark.timeout(600)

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
FULL, SMALLEST = ("full", "full"), ("int8", "bf16")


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
            "server": {"balance": "processes", "partitions": self.setup.servers},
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


@pytest.fixture(scope="module", params=SETUPS, ids=str)
def running(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    setup, folder = request.param, tmp_path_factory.mktemp("machines")
    (base := folder / "base").mkdir()
    for file in (Path(__file__).with_name("model.py"), METHODS / "top_k.py"):
        shutil.copy(file, base)
    with open_network(folder) as network:
        machines = [network.add() for _ in setup.processes]
        with Deployment(machines[: setup.servers], folder, base, ["--state", "state"]) as deployment:
            for machine, processes in zip(machines, setup.processes, strict=True):
                deployment.work(machine.name, machine, processes)
            yield Running(setup, machines, deployment, base)


def check_bits(running: Running, codecs: tuple[str, str]) -> None:
    job = running.job(codecs)
    assert running.train(job) == running.in_process(job)


def check_bytes(running: Running, models: int) -> None:
    """The busiest link carries `models` times the parameters in a step, though each process has four shards."""
    # Each worker measures its link with 1 MB before a job, so the model must be large enough to make that negligible.
    size, steps = 1_000_000, 20
    job = running.job(FULL, 4 * sum(running.setup.processes), size, steps)

    def busiest_link() -> float:
        before = [machine.traffic() for machine in running.machines]
        running.train(job)
        return max(max(each.traffic().since(then)) for each, then in zip(running.machines, before, strict=True))

    # The first parameters and the result travel too. A busy host can make a worker lose its lease and repeat steps.
    assert any(steps <= busiest_link() / (4 * size * models) <= 1.1 * steps + 2 for _ in range(3))


def check_kill(running: Running, codecs: tuple[str, str], victim: str) -> None:
    """The victim is on the last machine: a computing "process", the "worker" that sends their sum, or the "machine"."""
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


@pytest.mark.long
@pytest.mark.parametrize("running", [ONE_SERVER, SERVER_ON_EACH], indirect=True, ids=str)
def test_machines_keep_the_bits_and_send_one_sum(running: Running) -> None:
    """One test, because starting the processes takes longer than all its jobs."""
    check_bits(running, FULL)
    check_bits(running, SMALLEST)
    if running.setup == ONE_SERVER:
        check_bytes(running, models=2)
        check_kill(running, FULL, "process")
        check_kill(running, SMALLEST, "worker")
    else:
        check_bytes(running, models=1)
        check_kill(running, FULL, "machine")


@pytest.mark.long
@pytest.mark.parametrize("codecs", [FULL, SMALLEST, ("top_k.py:TopK", "full")], ids="-".join)
def test_the_bits_are_those_of_one_process(running: Running, codecs: tuple[str, str]) -> None:
    if "TopK" in codecs[0] and running.setup.servers > 1:
        pytest.skip("a user's compressor needs whole gradients")
    check_bits(running, codecs)


@pytest.mark.long
@pytest.mark.parametrize("victim", ["process", "worker", "machine"])
@pytest.mark.parametrize("codecs", [FULL, ("bf16", "bf16"), SMALLEST], ids="-".join)
def test_a_kill_does_not_change_the_bits(running: Running, codecs: tuple[str, str], victim: str) -> None:
    check_kill(running, codecs, victim)


@pytest.mark.long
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
