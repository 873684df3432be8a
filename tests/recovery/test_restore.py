"""`paramserver restore` prepares a backup for any number of servers."""

from __future__ import annotations

import json
import os
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.client.connection.backup import back_up
from paramserver.server.backup_check import find_gaps
from paramserver.server.restore import restore
from paramserver.snapshots.files import snapshot_files
from paramserver.wire.job.optimizer_section import OptimizerSection
from tests.support.oracles.scalar_optimizers import SCALAR
from tests.support.processes.cluster import DEADLINE_S, Cluster
from tests.support.processes.servers import Servers
from tests.support.storage.file_size_limit import full
from tests.support.workloads.counting import ONE, connect, count, total
from tests.support.workloads.table_project import SYNC, write_project

KEYS = np.arange(50)


def back_up_and_stop(servers: Servers) -> Path:
    """Back up servers, stop them, and put their state directories out of the way."""
    folder = servers.cluster.folder
    backup = folder / f"backup-{len(servers.cluster.processes)}"
    assert not back_up(servers.coordinator.address, backup, DEADLINE_S, find_gaps).gaps
    for partition in range(servers.count):
        assert servers.stop(partition) == 0
        (folder / f"state-{partition}").rename(folder / f"{backup.name}-old-{partition}")
    return backup


def start_from(cluster: Cluster, folders: list[Path]) -> Servers:
    for partition, folder in enumerate(folders):
        folder.rename(cluster.folder / f"state-{partition}")
    return Servers(cluster, len(folders), keep=True)


def move(servers: Servers, count: int, *jobs: str) -> Servers:
    backup = back_up_and_stop(servers)
    before = contents(backup)
    restored = restore(backup, backup.with_name(f"{backup.name}-new"), count, jobs)
    assert contents(backup) == before
    return start_from(servers.cluster, restored.folders)


def contents(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def target(step: int) -> np.ndarray:
    return np.random.default_rng(step).normal(1, 1, (50, 1))


def learn(address: str, name: str, steps: int) -> np.ndarray:
    settings = {"init": None, "tables": {"t": ps.Table(1)}, "dtype": "float64", "optimizer": "adagrad"}
    with connect(address, name, steps=steps, **settings) as server:
        for step in server.steps():
            server.push({"t": (KEYS, server.pull(rows={"t": KEYS})["t"] - target(step))})
    return ps.read(address, name)["t.rows"]


def adagrad(steps: int) -> np.ndarray:
    rows, squares = np.zeros((50, 1)), np.zeros((50, 1))
    for step in range(steps):
        gradient = rows - target(step)
        squares += gradient**2
        rows -= gradient / np.sqrt(squares)
    return rows


@pytest.mark.ci
def test_a_program_keeps_its_optimizer_on_more_and_on_fewer_servers(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    learn(servers.addresses, "job", 20)
    for number, steps in ((3, 25), (2, 30)):
        servers = move(servers, number)
        np.testing.assert_allclose(learn(servers.addresses, "job", steps), adagrad(steps), rtol=1e-5)


@pytest.mark.ci
def test_tables_keep_their_own_optimizers_through_a_kill_a_new_rate_and_a_restore(cluster: Cluster) -> None:
    rules: dict[str, dict[str, Any]] = {
        "a": {"name": "adagrad", "learning_rate": 0.3},
        "f": {"name": "ftrl", "learning_rate": 0.7, "l1": 0.5, "l2": 0.1},
        "s": {"name": "sgd", "learning_rate": 0.2},
    }
    first = np.linspace(-1, 1, 50)[:, None]
    settings = {
        "init": {"w": np.zeros(2)}
        | {f"{name}.keys": KEYS for name in rules}
        | {f"{name}.rows": first for name in rules},
        "tables": dict.fromkeys(rules, ps.Table(1)),
        "groups": [{"tensors": [name], **rule} for name, rule in rules.items()],
        "optimizer": "adam",
        "weight_decay": 0.1,
        "dtype": "float64",
    }
    servers = Servers(cluster, 2, keep=True)
    kills = {4: 1, 7: 0}
    for steps in (10, 15):
        with connect(servers.addresses, "job", steps=steps, **settings) as server:
            for step in server.steps():
                if step in kills:
                    servers.kill(kills.pop(step))
                if step == 12:
                    with ps.Client(servers.addresses) as client:
                        client.set("job", learning_rate=0.03)
                server.push(ONE | dict.fromkeys(rules, (KEYS, target(step))))
        if steps == 10:
            servers = move(servers, 3)
    theta = ps.read(servers.addresses, "job")
    gradients = np.hstack([target(step) for step in range(15)]).tolist()
    for name, rule in rules.items():
        rates = [rule["learning_rate"]] * 15
        formula = SCALAR[rule["name"]]
        expected = [formula(first.item(key), OptimizerSection(**rule), gradients[key], rates) for key in KEYS]
        np.testing.assert_allclose(theta[f"{name}.rows"][:, 0], expected, rtol=1e-11)


@pytest.mark.ci
def test_a_job_file_gives_a_table_its_own_optimizer_and_continues_on_more_servers(cluster: Cluster) -> None:
    text = """
        task = { use = "model.py:Model", start = "first.npz" }
        data = { source = "rows.npz", batch_size = 0, shards = 2 }
        train.dtype = "float64"
        [optimizer]
        name = "sgd"
        learning_rate = 0.1
        [[optimizer.groups]]
        tensors = ["bias"]
        name = "adagrad"
        initial_accumulator = 1
    """
    folder = cluster.folder
    np.savez(folder / "first.npz", w=np.zeros(5), **{"bias.keys": np.zeros(1, np.int64), "bias.rows": np.zeros((1, 1))})
    job = write_project(folder, text)
    ps.train(job, steps=3, run=folder / "run", servers=1, workers=1)
    theta = ps.train(job, steps=6, run=folder / "run", servers=2, workers=1).theta
    with np.load(folder / "rows.npz") as rows:
        x, y = rows["x"], rows["y"]
    keys, places = np.unique((x[:, 0] * 5).astype(np.int64), return_inverse=True)
    w, bias, squares = np.zeros(5), np.zeros(keys.size), np.ones(keys.size)
    for _ in range(6):
        slopes = 2 * (x @ w + bias[places] - y) / len(y)
        gradient = np.bincount(places, slopes)
        squares += gradient**2
        w -= 0.1 * slopes @ x
        bias -= 0.01 * gradient / (np.sqrt(squares) + 1e-8)
    np.testing.assert_allclose(theta["w"], w, rtol=1e-11)
    np.testing.assert_allclose(theta["bias.rows"][:, 0], bias, rtol=1e-11)


@pytest.mark.long
def test_the_same_number_of_servers_keeps_all_jobs(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)
    count(servers.addresses, "first", steps=3)
    count(servers.addresses, "second", steps=4)
    servers = move(servers, 2, "first")
    assert [total(servers.addresses, name) for name in ("first", "second")] == [3, 4]


@pytest.mark.long
def test_only_the_chosen_jobs_move_and_the_programs_of_the_others_get_an_error(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)
    for steps, name in enumerate(["first", "second", "third"], start=1):
        count(servers.addresses, name, steps=steps)
    with connect(servers.addresses, "running", mode="async", steps=None) as server:
        next(server.steps())
        server.push(ONE)
    backup = back_up_and_stop(servers)
    with pytest.raises(ps.RequestError, match=r"several jobs.*--job.*first \(\w+\), second .*third .*running"):
        restore(backup, cluster.folder / "new", 3)
    with pytest.raises(ps.RequestError, match=r"no job 'frist'.*first"):
        restore(backup, cluster.folder / "new", 3, ["frist"])
    with pytest.raises(ps.RequestError, match="but also the run directory of job other"):
        restore(backup, cluster.folder / "new", 3, ["first"], {"first": "other"})
    restored = restore(backup, cluster.folder / "new", 3, ["third", "first"])
    assert (restored.versions, restored.left_out) == ({"first": 1, "third": 3}, ["second", "running"])
    assert len([*(cluster.folder / "new").rglob("*.safetensors")]) == 2 * 3
    address = start_from(cluster, restored.folders).addresses
    assert count(address, "first", steps=4) == ([1, 2, 3], 4)
    assert total(address, "third") == 3
    for steps in (4, 5):
        with pytest.raises(ps.RequestError, match=r"no longer has its θ\. It is done .* only in the backup"):
            count(address, "second", steps=steps)
    with pytest.raises(ps.RequestError, match=r"stopped: .* only in the backup"):
        connect(address, "running", mode="async", steps=None)


@pytest.mark.long
def test_a_running_job_moves_with_its_log_its_changed_settings_and_the_queue(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)
    settings: dict[str, Any] = {"mode": "async", "durability": "log"}
    with connect(servers.addresses, "job", **settings) as server, ps.Client(servers.addresses) as client:
        for _ in islice(server.steps(), 3):
            server.push(ONE)
        client.set("job", learning_rate=10)
        client.submit(write_project(cluster.folder, SYNC), name="next")
        servers = move(servers, 3)
        # The old servers are gone, so leave without waiting for them.
        server._abort()
    assert count(servers.addresses, "job", **settings) == ([3, 4], 3 + 2 * 10)
    servers.workers("a")
    with ps.Client(servers.addresses) as client:
        assert [*client.watch("next")][-1].state == "done"


@pytest.mark.long
def test_a_run_continues_although_a_later_job_has_the_same_settings(cluster: Cluster) -> None:
    folder = cluster.folder
    undisturbed = ps.train(write_project(folder, SYNC), steps=40, workers=0)

    def train(servers: Servers, run: str, steps: int) -> str:
        (folder / "job.toml").write_text(SYNC.replace("steps = 300", f"steps = {steps}"))
        status, said = cluster.run("cli", "train", "job.toml", "--run", run, "--server", servers.coordinator.address)
        assert status == 0, said
        return said

    servers = Servers(cluster, 2, keep=True)
    [worker] = servers.workers("a")
    train(servers, "mine", 20)
    train(servers, "later", 20)
    worker.terminate()
    for file in (folder / "mine/state").rglob("*.safetensors"):
        file.unlink()
    status, said = cluster.run(
        "cli", "restore", back_up_and_stop(servers).name, "new", "--servers", "3", "--job", "mine"
    )
    assert status == 0, said
    assert "is ready for 3 servers, at version 20" in said
    assert f"--state {Path('new/server-2')} --partition 2/3" in said
    servers = start_from(cluster, sorted((folder / "new").iterdir()))
    servers.workers("b")
    (folder / "first").write_text("20")
    train(servers, "mine", 40)
    assert json.loads((folder / "mine/result.json").read_text())["theta_sha256"] == undisturbed.theta_sha256


@pytest.mark.long
def test_a_restore_that_fails_leaves_nothing(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)
    with connect(servers.addresses, "job", init={"w": np.zeros(100_000)}, steps=1) as server:
        for _ in server.steps():
            server.push({"w": np.ones(100_000)})
    backup, new = back_up_and_stop(servers), cluster.folder / "new"
    before = sorted(os.listdir(cluster.folder))
    with pytest.raises(ps.RequestError, match="exists already"):
        restore(backup, backup, 3)
    with pytest.raises(ps.RequestError, match="inside the backup"):
        restore(backup, backup / "new")
    with pytest.raises(ps.StateError, match="belongs to 2 servers, but the backup has the state of 1"):
        restore(backup / "server-0", new, 3)
    with pytest.raises(ps.StateError, match=r"has no server\.json"):
        restore(cluster.folder / "missing", new, 3)
    with full(100_000), pytest.raises(ps.StateError, match="File too large"):
        restore(backup, new, 3)
    for file in snapshot_files(backup / "server-1"):
        file.unlink()
    with pytest.raises(ps.StateError, match="is missing"):
        restore(backup, new, 3)
    next(backup.glob("server-1/newest-*")).unlink()
    with pytest.raises(ps.StateError, match="no version in common"):
        restore(backup, new, 3)
    assert sorted(os.listdir(cluster.folder)) == before


@pytest.mark.long
def test_a_job_that_needs_a_single_server_is_refused(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    count(servers.addresses, "job", refuse_norm=10)
    with pytest.raises(ps.JobError, match=r"job job cannot move to 2 servers: .*refuse_norm"):
        restore(back_up_and_stop(servers), cluster.folder / "new", 2)
