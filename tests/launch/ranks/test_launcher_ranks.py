"""`paramserver launch` as several ranks, started the way a launcher starts them."""

from __future__ import annotations

import json
import os
import re
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

import paramserver as ps
from paramserver.wire.security.keys import KEY_VARIABLE
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.processes.forked import Process
from tests.support.processes.gate import slow_model

SLOW = slow_model(0.005)

FAILS_ON_RANK_0 = """
import os
from paramserver.tabular.models.linear import LinearRegression

if os.environ["RANK"] == "0":
    raise ValueError("no GPU here")

class Picky(LinearRegression):
    pass
"""

JOB = """
task = {{ use = "{use}", options = {{ alpha = 0.001 }} }}
data = {{ source = "builtin:linear", shards = 3, batch_size = 24, standardize = false }}
train.steps = 400
server = {{ snapshot_every_s = 0.1 }}
"""

KEY = "logs/server.address.key"

Start = Callable[[int], Process]


@pytest.fixture
def start(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Start rank N of three. Each rank has a separate home directory, so they share no key."""
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(path for path in sys.path if path))
    monkeypatch.setenv("WORLD_SIZE", "3")

    def start(number: int) -> Process:
        with monkeypatch.context() as patch:
            patch.delenv(KEY_VARIABLE, raising=False)
            patch.setenv("XDG_CONFIG_HOME", str(cluster.folder / f"home-{number}"))
            patch.setenv("RANK", str(number))
            return cluster.start("cli", "launch", "--run", "run", "job.toml")

    return start


def write_job(folder: Path, use: str = "slow.py:Slow") -> Path:
    (folder / "slow.py").write_text(SLOW)
    (folder / "job.toml").write_text(JOB.format(use=use))
    return folder / "job.toml"


def master_port(cluster: Cluster) -> int:
    """Reserve both ports that a run derives from MASTER_PORT."""
    while True:
        with suppress(OSError, OverflowError):
            return cluster.port(cluster.port() + 2) - 2


def has_reached_step(client: ps.Client, step: int) -> bool:
    status = client.status()
    return [worker.name for worker in status.workers] == ["worker-2"] and min(status.clock, default=0) >= step


@pytest.mark.long
def test_ranks_that_are_killed_and_restarted_end_with_identical_parameters(cluster: Cluster, start: Start) -> None:
    calm = ps.train(ps.Job.from_toml(write_job(cluster.folder, "linear_regression")), workers=0)
    write_job(cluster.folder)
    run = cluster.folder / "run"
    cluster.gate.hold(399)
    copies = [start(number) for number in range(3)]
    until((run / KEY).exists, "the key")
    assert (run / KEY).stat().st_mode & 0o777 == 0o600
    assert (run / KEY).read_text() != (cluster.folder / "home-0/paramserver/key").read_text()
    with ps.Client(f"@{run}/logs/server.address", timeout_s=DEADLINE_S) as client:
        until(partial(has_reached_step, client, 50), "the worker of all three ranks")
        for number in (0, 2):
            copies[number].kill()
            copies[number].wait(DEADLINE_S)
            copies[number] = start(number)
    cluster.gate.open()
    assert [copy.wait(DEADLINE_S) for copy in copies] == [0, 0, 0], cluster.logs()
    result = json.loads((run / "result.json").read_text())
    assert (result["status"], result["theta_sha256"]) == ("done", calm.theta_sha256)
    assert not (run / KEY).exists()


@pytest.mark.long
def test_if_rank_0_refuses_the_job_the_other_ranks_say_so(cluster: Cluster, start: Start) -> None:
    (cluster.folder / "picky.py").write_text(FAILS_ON_RANK_0)
    write_job(cluster.folder, "picky.py:Picky")
    other = start(1)
    until((cluster.folder / "run/logs").exists, "the other copy")
    assert [copy.wait(DEADLINE_S) for copy in (start(0), other)] == [2, 1]
    assert re.search("error: rank 0 has failed: .*: no GPU here", cluster.logs())


@pytest.mark.long
def test_a_rank_whose_worker_is_still_loading_ends_with_the_job(
    cluster: Cluster, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WORLD_SIZE", "2")
    write_job(cluster.folder).write_text(JOB.format(use="stuck.py:Slow").replace("shards = 3", "shards = 1"))
    stuck = "import os\nif os.environ['RANK'] == '1':\n    open('loading', 'w').close()\n    time.sleep(3600)\n"
    (cluster.folder / "stuck.py").write_text(SLOW + stuck)
    ranks = start(0), start(1)
    until((cluster.folder / "loading").exists, "the worker")
    with ps.Client(f"@{cluster.folder}/run/logs/server.address", timeout_s=DEADLINE_S) as client:
        client.stop()
    assert [rank.wait(DEADLINE_S) for rank in ranks] == [1, 0], cluster.logs()


@pytest.mark.long
def test_ranks_find_an_ipv6_master_address_without_brackets(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    if not socket.has_dualstack_ipv6():
        pytest.skip("this machine has no IPv6")
    write_job(cluster.folder, "linear_regression")
    for name, value in {"MASTER_ADDR": "::1", "MASTER_PORT": master_port(cluster), "WORLD_SIZE": 2}.items():
        monkeypatch.setenv(name, str(value))
    ranks = []
    for rank in "01":
        monkeypatch.setenv("RANK", rank)
        ranks.append(cluster.start("cli", "launch", "--run", f"run-{rank}", "job.toml"))
    assert [rank.wait(DEADLINE_S) for rank in ranks] == [0, 0], cluster.logs()
    assert "worker worker-1 joined" in (cluster.folder / "run-0/logs/server.log").read_text()


def test_the_run_directory_is_private_whichever_rank_creates_it(cluster: Cluster, start: Start) -> None:
    write_job(cluster.folder)
    start(1)
    until((cluster.folder / "run/logs").exists, "the directory")
    assert (cluster.folder / "run").stat().st_mode & 0o777 == 0o700


@pytest.mark.long
@pytest.mark.parametrize("has_shared_disk", [True, False])
def test_a_run_refuses_the_key_of_its_user_and_is_reached_through_its_address_file(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, has_shared_disk: bool
) -> None:
    write_job(cluster.folder).write_text(JOB.format(use="slow.py:Slow").replace("400", "40000"))
    monkeypatch.setenv("WORLD_SIZE", "2")
    if not has_shared_disk:
        monkeypatch.setenv("MASTER_PORT", str(master_port(cluster)))
        monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    ranks = []
    for rank in "01":
        # Both ranks inherit the user's key, which a team may share.
        monkeypatch.setenv("RANK", rank)
        ranks.append(cluster.start("cli", "launch", "--run", "run-0" if has_shared_disk else f"run-{rank}", "job.toml"))
    file = cluster.folder / "run-0/logs/server.address"
    until(file.exists, "the server")
    with ps.Client(file.read_text()) as colleague, pytest.raises(ps.RequestError, match="has a different key"):
        colleague.status()
    with ps.Client(f"@{file}", timeout_s=DEADLINE_S) as owner:
        until(lambda: min(owner.status().clock, default=0) > 0, "the first step")
        owner.stop()
    assert [rank.wait(DEADLINE_S) for rank in ranks] == [1, 0], cluster.logs()


@pytest.mark.long
def test_a_second_start_in_the_same_directory_is_refused(cluster: Cluster, start: Start) -> None:
    write_job(cluster.folder)
    first = start(0)
    until((cluster.folder / "run" / KEY).exists, "the first start")
    assert start(0).wait(DEADLINE_S) == 2
    assert "error: another process is training the run in run" in cluster.logs()
    assert first.poll() is None
