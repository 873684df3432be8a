"""Programs that use `ps.connect` on three machines have the bits of a plain numpy loop, whatever is killed."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from benchmarks.deployment import Deployment
from benchmarks.machines import Machine, Network, Process
from benchmarks.page import ROOT
from paramserver.wire.transport.address import DEFAULT_PORT
from tests.support.oracles import numpy_loop
from tests.support.processes.gate import Gate
from tests.support.workloads.numpy_programs import PROGRAMS, RANKS, STEPS, WORDS

pytestmark = pytest.mark.timeout(600)

DEADLINE_S = 120

CONTINUED = r"continuing at step (\d+)"
WENT_BACK = r"gone back from version \d+ to the saved version \d+, so the next step is step (\d+)"


class Rank:
    """The process of one rank. Its gate and its log outlast restarts."""

    process: Process

    def __init__(self, folder: Path, machine: Machine, arguments: list[object]) -> None:
        folder.mkdir()
        self.folder, self.machine, self._arguments = folder, machine, arguments
        self.gate = Gate(folder)
        self.gate.hold(0)
        self.start()

    def start(self) -> None:
        command = [sys.executable, "-m", "tests.support.workloads.numpy_rank", *self._arguments]
        with (self.folder / "log").open("ab") as log:
            self.process = self.machine.start(command, {"PYTHONPATH": str(ROOT)}, self.folder, stdout=log, stderr=log)

    def kill_and_restart(self) -> None:
        self.process.kill()
        self.process.wait()
        self.start()

    def log(self) -> str:
        return (self.folder / "log").read_text(encoding="utf-8")

    def logged_steps(self, pattern: str) -> list[int]:
        return [int(step) for step in re.findall(pattern, self.log())]


class Run:
    """A program with one rank on each machine. The first machines also have a server."""

    def __init__(self, name: str, network: Network, servers: Deployment) -> None:
        self.name, self.servers = name, servers
        self.ranks = [
            Rank(network.folder / f"rank{number}", machine, [name, ",".join(servers.addresses), number])
            for number, machine in enumerate(network.machines)
        ]

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            self.servers.check()
            if time.monotonic() > deadline or any(rank.process.poll() for rank in self.ranks):
                pytest.fail("\n".join(f"{rank.folder.name}:\n{rank.log()[-2000:]}" for rank in self.ranks))
            time.sleep(0.02)

    def advance(self, step: int, late: Rank) -> None:
        """Train up to the middle of a round: one rank has made its first pull, and the others have pushed."""
        for rank in self.ranks:
            rank.gate.hold(step if rank is late else step + 1)
        lines = {rank: f"pulled {step}\n" if rank is late else f"pushed {step}\n" for rank in self.ranks}
        self.wait_until(lambda: all(line in rank.log() for rank, line in lines.items()))

    def snapshot_at(self, step: int) -> None:
        self.advance(step, late=self.ranks[0])
        assert self.servers.client.checkpoint().version == step

    def finish_and_compare(self) -> None:
        """Train to the end. Every rank, and a reader after one more kill of all servers, must have numpy's bits."""
        for rank in self.ranks:
            rank.gate.open()
        self.wait_until(lambda: all(rank.process.poll() == 0 for rank in self.ranks))
        for server in list(self.servers.processes):
            self.servers.kill(server)
        self.servers.restart()

        program = PROGRAMS[self.name]
        expected = numpy_loop.train(program)
        for rank in self.ranks:
            with np.load(rank.folder / "theta.npz") as theta:
                assert_same_bits(theta, expected)
        address, rows = self.ranks[0].machine.forward(DEFAULT_PORT), dict.fromkeys(program.tables, WORDS) or None
        assert_same_bits(ps.read(address, self.name, rows=rows, timeout_s=DEADLINE_S), expected)


def assert_same_bits(theta: Mapping[str, np.ndarray], expected: Mapping[str, np.ndarray]) -> None:
    assert set(theta) == set(expected)
    for name, values in expected.items():
        np.testing.assert_array_equal(theta[name], values, err_msg=name, strict=True)
        assert theta[name].tobytes() == values.tobytes()


@pytest.fixture
def run(network: Network, program: str, servers: int) -> Iterator[Run]:
    machines = [network.add() for _ in range(RANKS)]
    with Deployment(machines[:servers], network.folder, network.folder, ["--state", "state"]) as deployment:
        yield Run(program, network, deployment)


@pytest.mark.parametrize(
    ("program", "servers"),
    [
        pytest.param("words", 2, marks=pytest.mark.ci),
        pytest.param("regression", 1, marks=pytest.mark.long),
        pytest.param("federated", 2, marks=pytest.mark.long),
    ],
)
def test_killing_every_worker_and_every_server_does_not_change_the_bits(run: Run, servers: int) -> None:
    first, second, third = run.ranks

    run.advance(5, late=first)
    first.kill_and_restart()

    run.snapshot_at(10)
    run.advance(15, late=third)
    run.servers.kill("server0")
    run.servers.restart()

    # This rank dies after its push, while the round is still open.
    run.advance(20, late=first)
    third.kill_and_restart()

    run.snapshot_at(25)
    run.advance(30, late=second)
    run.servers.kill(f"server{servers - 1}")
    run.servers.restart()

    # A rank and all servers die together in the last round.
    run.snapshot_at(50)
    run.advance(STEPS - 1, late=second)
    for number in range(servers):
        run.servers.kill(f"server{number}")
    second.kill_and_restart()
    run.servers.restart()

    run.finish_and_compare()
    assert [rank.logged_steps(WENT_BACK) for rank in run.ranks] == [[10, 25, 50], [10, 25], [10, 25, 50]]
    assert first.logged_steps(CONTINUED) == [5]
    assert second.logged_steps(CONTINUED) == [50]
    # The kill may have come before the push had left the process.
    assert third.logged_steps(CONTINUED) in ([20], [21])
    assert first.logged_steps(r"pushed (\d+)") == [*range(16), *range(10, 31), *range(25, STEPS), *range(50, STEPS)]


@pytest.mark.long
@pytest.mark.parametrize(("program", "servers", "fault"), [("words", 2, "power_off"), ("regression", 1, "unplug")])
def test_a_rank_moves_to_another_machine_when_its_own_falls_silent(run: Run, fault: str) -> None:
    _, second, third = run.ranks
    run.advance(20, late=third)
    getattr(third.machine, fault)()
    third.machine = second.machine
    third.start()

    run.finish_and_compare()
    assert third.logged_steps(CONTINUED) == [20]
    # Nothing has closed the old connection, so the new process had to wait for its rank.
    assert "on machine2, which is silent" in third.log()
    assert "waiting for rank 2" in second.log()
    assert second.logged_steps(r"pushed (\d+)") == list(range(STEPS))
