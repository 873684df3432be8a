"""`paramserver run` in several processes, as a launcher starts them."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

import paramserver as ps
from paramserver.wire.security import KEY_VARIABLE
from processes.cluster import DEADLINE_S, Cluster, until
from processes.forked import Process

SLOW = """
import time
from paramserver.worker.models.builtin.linear import LinearRegression

class Slow(LinearRegression):
    def loss_and_grad(self, params, batch):
        time.sleep(0.005)
        return super().loss_and_grad(params, batch)
"""

PICKY = """
import os
from paramserver.worker.models.builtin.linear import LinearRegression

if os.environ["RANK"] == "0":
    raise ValueError("no GPU here")

class Picky(LinearRegression):
    pass
"""

JOB = """
task.use = "{use}"
data = {{ source = "builtin:linear", shards = 3, batch_size = 24, standardize = false }}
train.steps = 400
server = {{ snapshot_every_s = 0.1 }}
"""

Start = Callable[[int], Process]


@pytest.fixture
def start(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Start copy N of three, each with a home directory of its own, so that they have no key in common."""
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(path for path in sys.path if path))
    monkeypatch.setenv("WORLD_SIZE", "3")

    def start(number: int) -> Process:
        with monkeypatch.context() as patch:
            patch.delenv(KEY_VARIABLE, raising=False)
            patch.setenv("XDG_CONFIG_HOME", str(cluster.folder / f"home-{number}"))
            patch.setenv("RANK", str(number))
            return cluster.start("client.cli", "run", "job.toml", "run")

    return start


def write_job(folder: Path, use: str = "slow.py:Slow") -> Path:
    (folder / "slow.py").write_text(SLOW)
    (folder / "job.toml").write_text(JOB.format(use=use))
    return folder / "job.toml"


def trains(client: ps.Client, step: int) -> bool:
    status = client.status()
    return len(status.workers) == 3 and min(status.clock, default=0) >= step


def test_copies_that_are_killed_and_started_again_end_with_the_same_bits(
    cluster: Cluster, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    calm = ps.train(ps.Job.from_toml(write_job(cluster.folder, "linear_regression")), workers=0)
    write_job(cluster.folder)
    run = cluster.folder / "run"
    copies = [start(number) for number in range(3)]
    until((run / "key").exists, "the key")
    assert (run / "key").stat().st_mode & 0o777 == 0o600
    assert (run / "key").read_text() != (cluster.folder / "home-0/paramserver/key").read_text()
    monkeypatch.setenv(KEY_VARIABLE, (run / "key").read_text().strip())
    with ps.Client(f"@{run}/logs/server.address", timeout_s=DEADLINE_S) as client:
        until(partial(trains, client, 50), "three workers")
        for number in (0, 1):
            copies[number].kill()
            copies[number].wait(DEADLINE_S)
            copies[number] = start(number)
    assert [copy.wait(DEADLINE_S) for copy in copies] == [0, 0, 0], cluster.logs()
    result = json.loads((run / "result.json").read_text())
    assert (result["status"], result["theta_sha256"]) == ("done", calm.theta_sha256)
    assert not (run / "key").exists()


def test_if_copy_0_refuses_the_job_the_others_say_so(cluster: Cluster, start: Start) -> None:
    (cluster.folder / "picky.py").write_text(PICKY)
    write_job(cluster.folder, "picky.py:Picky")
    other = start(1)
    until((cluster.folder / "run/logs/worker-1.log").exists, "the other copy")
    assert [copy.wait(DEADLINE_S) for copy in (start(0), other)] == [2, 1]
    assert re.search("error: rank 0 has failed: .*: no GPU here", cluster.logs())


def test_others_cannot_read_the_directory_whichever_copy_makes_it(cluster: Cluster, start: Start) -> None:
    write_job(cluster.folder)
    start(1)
    until((cluster.folder / "run/logs").exists, "the directory")
    assert (cluster.folder / "run").stat().st_mode & 0o777 == 0o700


def test_the_user_can_also_connect_to_a_run_with_their_own_key(
    cluster: Cluster, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_job(cluster.folder)
    start(0)
    run = cluster.folder / "run"
    until((run / "logs/server.address").exists, "the server")
    monkeypatch.setenv(KEY_VARIABLE, (cluster.folder / "home-0/paramserver/key").read_text().strip())
    with ps.Client(f"@{run}/logs/server.address", timeout_s=DEADLINE_S) as client:
        assert client.status()


def test_a_second_start_in_the_same_directory_is_refused(cluster: Cluster, start: Start) -> None:
    write_job(cluster.folder)
    first = start(0)
    until((cluster.folder / "run/key").exists, "the first start")
    assert start(0).wait(DEADLINE_S) == 2
    assert "error: another `paramserver run` uses run; choose a new directory" in cluster.logs()
    assert first.poll() is None
