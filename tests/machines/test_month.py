"""A model learns for thirty short days, while its servers are restarted and their number changes."""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from benchmarks.deployment import Deployment
from benchmarks.machines import Machine, Network, Process
from benchmarks.page import ROOT
from paramserver.snapshots.files import folders_of
from paramserver.wire.transport.address import DEFAULT_PORT
from tests.support.processes.cluster import until
from tests.support.processes.gate import Gate
from tests.support.workloads.click_stream import (
    COUNTED_KEYS,
    IDS_PER_DAY,
    MAX_AGE_DAYS,
    RANKS,
    STEPS_PER_DAY,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

DEADLINE_S = 120
DAYS = 30


class Month:
    """The ranks of one program on their own machine, and the servers on up to three others."""

    def __init__(self, folder: Path, mode: str, machines: Sequence[Machine]) -> None:
        folder.mkdir()
        self._folder, self._mode = folder, mode
        self._rank_machine, *self._server_machines = machines
        self._gate = Gate(folder)
        self._day = 0
        #: The number of rows after each period.
        self.table_rows: list[int] = []

    def learn(self, servers: int, until_day: int, restarts: bool) -> dict[str, np.ndarray]:
        """Start the servers, learn up to a day, take a backup, and stop the servers. Return θ."""
        machines = self._server_machines[:servers]
        self._restore_on(machines)
        with Deployment(machines, self._folder, self._folder, ["--state", "state"]) as deployment:
            self._gate.hold((self._day + 1) * STEPS_PER_DAY)
            ranks = [self._start_rank(deployment, rank, until_day) for rank in range(RANKS)]
            for name in sorted(deployment.processes) if restarts else ():
                self._wait_for_day(self._day + 1, ranks)
                # The server stops while the ranks work on the next two days.
                self._gate.hold((self._day + 2) * STEPS_PER_DAY)
                assert deployment.stop(name) == 0, deployment.log(name)
                deployment.restart()
            self._gate.open()
            self._wait_for_day(until_day, ranks)
            assert [rank.wait(DEADLINE_S) for rank in ranks] == [0] * RANKS
            theta = ps.read(machines[0].forward(DEFAULT_PORT), "clicks", timeout_s=DEADLINE_S)
            self.table_rows.append(theta["ids.keys"].size)
            self._run("backup", "backup", "--server", deployment.addresses[0])
            for name in sorted(deployment.processes, reverse=True):
                assert deployment.stop(name) == 0, deployment.log(name)
        for machine in machines:
            shutil.rmtree(machine.home / "state")
        return theta

    def _restore_on(self, machines: Sequence[Machine]) -> None:
        if (self._folder / "backup").exists():
            self._run("restore", "backup", f"day-{self._day}", "--servers", len(machines))
            shutil.rmtree(self._folder / "backup")
            folders = folders_of(self._folder / f"day-{self._day}", len(machines))
            for machine, folder in zip(machines, folders, strict=True):
                shutil.move(folder, machine.home / "state")

    def _run(self, *words: object) -> None:
        assert self._rank_machine.start(["paramserver", *words], cwd=self._folder).wait(DEADLINE_S) == 0

    def _start_rank(self, deployment: Deployment, rank: int, until_day: int) -> Process:
        arguments = ",".join(deployment.addresses), rank, self._mode, until_day * STEPS_PER_DAY
        command = [sys.executable, "-m", "tests.support.workloads.click_stream", *arguments]
        with (self._folder / f"rank{rank}.log").open("ab") as log:
            return self._rank_machine.start(command, {"PYTHONPATH": str(ROOT)}, self._folder, stdout=log, stderr=log)

    def _wait_for_day(self, day: int, ranks: Sequence[Process]) -> None:
        def is_complete() -> bool:
            assert not any(rank.poll() for rank in ranks), self.logs()
            return all(len(self.pushed_steps(rank)) >= day * STEPS_PER_DAY for rank in range(RANKS))

        until(is_complete, f"day {day}", DEADLINE_S)
        self._day = day

    def pushed_steps(self, rank: int) -> list[int]:
        return [int(step) for step in re.findall(r"pushed (\d+)", (self._folder / f"rank{rank}.log").read_text())]

    def logs(self) -> str:
        return "\n".join(file.read_text() for file in sorted(self._folder.glob("*.log")))


@pytest.mark.parametrize("mode", ["async", "sync"])
def test_restarts_and_moves_lose_no_push_and_keep_the_table_bounded(network: Network, mode: str) -> None:
    machines = [network.add() for _ in range(4)]
    month = Month(network.folder / "month", mode, machines)
    month.learn(servers=2, until_day=10, restarts=True)
    month.learn(servers=3, until_day=20, restarts=True)
    theta = month.learn(servers=1, until_day=DAYS, restarts=True)

    steps = DAYS * STEPS_PER_DAY
    assert [month.pushed_steps(rank) for rank in range(RANKS)] == [[*range(steps)]] * RANKS
    assert "gone back" not in month.logs()
    # With a constant gradient, the k-th step of AdaGrad moves θ by 1 / √k. One more or less is an error of 4e-4.
    expected = np.sum(1 / np.sqrt(np.arange(1, 1 + steps)))
    np.testing.assert_allclose(theta["counted"], expected, rtol=1e-6)
    np.testing.assert_allclose(theta["ids.rows"][np.isin(theta["ids.keys"], COUNTED_KEYS)], expected, rtol=1e-6)
    assert np.isin(COUNTED_KEYS, theta["ids.keys"]).all()
    assert max(month.table_rows) <= (MAX_AGE_DAYS + 2) * IDS_PER_DAY

    if mode == "sync":
        undisturbed = Month(network.folder / "undisturbed", mode, machines).learn(1, DAYS, restarts=False)
        assert {name: values.tobytes() for name, values in theta.items()} == {
            name: values.tobytes() for name, values in undisturbed.items()
        }
