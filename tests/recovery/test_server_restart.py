"""A killed server that restarts with its state directory recovers by itself and gives identical parameters."""

from __future__ import annotations

import json
import os
import random
import re
import signal
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file

from paramserver import Client, RequestError
from paramserver.client.connection.status import Status
from paramserver.client.connection.updates import Point
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.layout import theta_sha256
from tests.support.processes.cluster import DEADLINE_S, Cluster
from tests.support.processes.servers import kill, start
from tests.support.storage.file_size_limit import resource_limit
from tests.support.workloads.recovery_job import STEPS, slow_job
from tests.support.workloads.regression import data, job


def saved_version(status: Status) -> int:
    found = re.search(r"snapshot of version (\d+)", status.durability)
    return int(found[1]) if found else 0


def undisturbed(cluster: Cluster, tables: dict[str, Any]) -> bytes:
    """Return the parameter bytes of a fault-free run with one worker and a server without a state directory."""
    control = cluster.server()
    (worker,) = cluster.workers(control, "alone")
    control.train(tables)
    bits = control.bits()
    kill(worker)
    kill(control.process)
    return bits


@pytest.mark.long
def test_a_server_that_is_killed_repeatedly_ends_with_identical_parameters(cluster: Cluster) -> None:
    tables = slow_job(cluster)
    expected = undisturbed(cluster, tables)
    control = start(cluster)
    cluster.workers(control, "w0", "w1", "w2")
    cluster.gate.hold(STEPS - 1)
    control.submit(tables, "j")
    for version in (0, 50, 100):
        control.when(lambda s, v=version: s.state == "train" and s.version > v)
        if version == 100:
            control.when(lambda s: saved_version(s) > 40)
        kill(control.process)
        control = start(cluster, control.address)
    # The job resumed instead of starting over, so the saved state is still there.
    assert control.status().version > 40
    cluster.gate.open()
    assert control.finish().state == "done"
    assert control.bits() == expected


@pytest.mark.long
def test_random_kills_of_servers_and_workers_do_not_change_the_result(cluster: Cluster) -> None:
    tables = slow_job(cluster, server__lease_s=1.0)
    expected = undisturbed(cluster, tables)
    chance = random.Random(5)
    control = start(cluster)
    processes = dict(zip("abc", cluster.workers(control, *"abc"), strict=True))
    cluster.gate.hold(STEPS - 1)
    control.submit(tables, "j")
    for version in range(15, STEPS, 15):
        control.when(lambda s, v=version: s.version > v)
        victim = chance.choice(["server", *processes])
        if victim == "server":
            kill(control.process)
            control = start(cluster, control.address)
        else:
            kill(processes[victim])
            processes[victim] = cluster.worker(control, victim)
    cluster.gate.open()
    assert control.finish().state == "done"
    assert control.bits() == expected


@pytest.mark.long
def test_async_resumes_after_a_restart_and_counts_every_step_once(cluster: Cluster) -> None:
    tables = slow_job(cluster, train__mode="async")
    control = start(cluster)
    cluster.workers(control, "w0", "w1")
    control.submit(tables, "j")
    for version in (100, 300):
        control.when(lambda s, v=version: s.version > v)
        kill(control.process)
        control = start(cluster, control.address)
    last = control.finish()
    assert last.state == "done"
    assert last.version == 4 * STEPS
    assert list(last.clock) == [STEPS] * 4
    assert sum(last.staleness.values()) == 4 * STEPS


@pytest.mark.long
def test_a_changed_policy_survives_a_restart_and_the_job_still_matches_its_submission(cluster: Cluster) -> None:
    tables = slow_job(cluster, server__snapshot_every_s=3600.0)
    control = start(cluster)
    cluster.workers(control, "w0")
    cluster.gate.hold(STEPS - 1)
    control.submit(tables, "j")
    control.when(lambda s: s.version > 20)
    control.stub.Set(pb.SetRequest(changes_json='{"backup_workers": 1}'), timeout=DEADLINE_S)
    kill(control.process)
    control = start(cluster, control.address)
    status = control.status()
    assert status.version >= 20
    assert json.loads(status.job_json)["train"]["backup_workers"] == 1
    # The same submission, which a client may repeat after a lost answer.
    control.submit(tables, "j")
    cluster.gate.open()
    assert control.finish().state == "done"


@pytest.mark.long
def test_lease_epochs_only_increase_across_restarts(cluster: Cluster) -> None:
    tables = slow_job(cluster, train__steps=100_000)
    control = start(cluster)
    cluster.workers(control, "w0")
    control.submit(tables, "j")
    highest = 0
    for _ in range(3):
        epochs = [s.term for s in control.when(lambda s: s.version and all(x.worker for x in s.shards)).shards]
        assert min(epochs) > highest
        highest = max(epochs)
        kill(control.process)
        control = start(cluster, control.address)


@pytest.mark.long
def test_a_finished_job_is_still_there_after_a_restart(cluster: Cluster) -> None:
    control = start(cluster)
    cluster.workers(control, "w0")
    data(cluster.folder)
    last = control.train(job())
    theta, version = control.bits(), last.version
    kill(control.process)
    control = start(cluster, control.address)
    status = control.status()
    assert (status.state, status.reason, status.version) == ("done", last.reason, version)
    assert (status.loss, status.samples, list(status.clock)) == (last.loss, last.samples, list(last.clock))
    assert status.seconds == pytest.approx(last.seconds, abs=0.05)
    assert control.bits() == theta
    # The next job starts from scratch.
    control.train(job(train__steps=3))
    assert control.status().version == 3


@pytest.mark.long
def test_a_watcher_sees_every_point_once_and_the_final_state(cluster: Cluster) -> None:
    tables = slow_job(cluster)
    control = start(cluster)
    cluster.workers(control, "w0", "w1")
    cluster.gate.hold(STEPS - 1)
    control.submit(tables, "j")
    points: list[Point] = []
    kills = [40, 100]
    with Client(control.address) as client:
        for update in client.watch():
            points += update.points
            if kills and points and points[-1].step > kills[0]:
                kills.pop(0)
                kill(control.process)
                control = start(cluster, control.address)
                if not kills:
                    cluster.gate.open()
        theta, _ = client.pull()
    assert not kills
    assert [point.step for point in points] == list(range(1, STEPS + 1))
    assert [point.version for point in points] == list(range(1, STEPS + 1))
    assert (update.status.loss, update.status.is_loss_recent) == (control.status().loss, False)
    snapshot = load_file(newest(cluster))
    assert theta_sha256(theta) == theta_sha256({name: snapshot[f"theta/{name}"] for name in theta})


def newest(cluster: Cluster) -> Path:
    return max((cluster.folder / "state").glob("*.safetensors"))


def test_a_checkpoint_is_on_disk_before_it_is_acknowledged(cluster: Cluster) -> None:
    tables = slow_job(cluster, train__steps=10**6, server__snapshot_every_s=3600.0)
    control = start(cluster)
    cluster.workers(control, "w0")
    control.submit(tables, "j")
    control.when(lambda s: s.version > 20)
    with Client(control.address) as client:
        found = client.checkpoint()
        assert client.status().durability.startswith(f"snapshot of version {found.version}")
    kill(control.process)
    snapshot = load_file(found.file)
    theta = {name.removeprefix("theta/"): value for name, value in snapshot.items() if name.startswith("theta/")}
    assert theta_sha256(theta) == found.theta_sha256
    control = start(cluster, control.address)
    assert control.status().version >= found.version > 20


@pytest.mark.long
def test_a_graceful_shutdown_loses_nothing(cluster: Cluster) -> None:
    tables = slow_job(cluster, train__mode="async", server__snapshot_every_s=3600.0)
    control = start(cluster)
    cluster.workers(control, "w0")
    control.submit(tables, "j")
    version = control.when(lambda s: s.version > 50).version
    control.process.terminate()
    assert control.process.wait(DEADLINE_S) == 0
    assert start(cluster, control.address).status().version >= version


def test_without_a_state_directory_the_server_says_that_nothing_is_saved(cluster: Cluster) -> None:
    control = cluster.server()
    control.submit(slow_job(cluster))
    assert "--no-state" in control.status().durability
    assert "nothing of this job survives the server process" in cluster.logs()
    with Client(control.address) as client, pytest.raises(RequestError, match="--no-state"):
        client.checkpoint()


def test_a_job_with_durability_none_is_not_saved_and_says_so(cluster: Cluster) -> None:
    control = start(cluster)
    control.submit(slow_job(cluster, server__durability="none"))
    assert "as the job asks" in control.status().durability
    kill(control.process)
    assert start(cluster, control.address).status().state == "idle"


@pytest.mark.long
def test_a_full_disk_is_reported_and_does_not_end_training(cluster: Cluster) -> None:
    tables = slow_job(cluster)
    control = start(cluster)
    cluster.workers(control, "w0")
    cluster.gate.hold(40)
    control.submit(tables, "j")
    control.when(lambda s: s.version > 10)
    # Simulate a full disk: no file of the server may grow any more.
    resource_limit(control.process.pid, 100)
    cluster.gate.hold(STEPS - 1)
    status = control.when(lambda s: "failed" in s.durability)
    assert "File too large" in status.durability
    with Client(control.address) as client, pytest.raises(RequestError, match="File too large"):
        client.checkpoint()
    resource_limit(control.process.pid, -1)
    control.when(lambda s: s.durability.startswith("snapshot of version"))
    os.kill(control.process.pid, signal.SIGKILL)
    control.process.wait()
    control = start(cluster, control.address)
    cluster.gate.open()
    assert control.finish().state == "done"
