"""With the write-ahead log, no acknowledged push is lost or counted twice, whichever process is killed."""

from __future__ import annotations

import random
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

from paramserver import Client, connect
from paramserver.wire.job.schema import Job
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, subprocess_env, until
from tests.support.processes.servers import Servers, kill, start
from tests.support.storage.file_size_limit import resource_limit
from tests.support.workloads.recovery_job import STEPS, slow_job


def logged_job(cluster: Cluster, **changes: Any) -> dict[str, Any]:
    """Return a job that takes only the mandatory snapshots."""
    defaults = {"train__mode": "async", "server__durability": "log", "server__snapshot_every_s": 3600.0}
    return slow_job(cluster, **{**defaults, **changes})


@pytest.mark.long
@pytest.mark.parametrize("mode", ["async", "ssp"])
def test_a_killed_server_resumes_from_the_last_version_that_a_client_saw(cluster: Cluster, mode: str) -> None:
    tables = logged_job(cluster, train__mode=mode)
    control = start(cluster)
    cluster.workers(control, "w0", "w1")
    cluster.gate.hold(STEPS - 1)
    control.submit(tables, "j")
    for version in (100, 300):
        control.when(lambda s, v=version: s.version > v)
        acknowledged = visible_version(control)
        kill(control.process)
        control = start(cluster, control.address)
        assert control.status().version >= acknowledged
    cluster.gate.open()
    last = control.finish()
    assert last.state == "done"
    assert last.version == 4 * STEPS
    assert list(last.clock) == [STEPS] * 4
    assert sum(last.staleness.values()) == 4 * STEPS
    assert "replayed" in cluster.logs()


@pytest.mark.long
@pytest.mark.parametrize(("mode", "key"), [("sync", "backup_workers"), ("ssp", "staleness"), ("async", "max_delay")])
def test_several_servers_resume_from_the_last_version_seen_under_any_policy(
    cluster: Cluster, mode: str, key: str
) -> None:
    """Rounds are not logged, and neither are pushes between a change of settings and the next snapshot."""
    tables = logged_job(cluster, train__steps=1_000_000, train__mode=mode)
    tables["server"]["servers"] = 2
    servers = Servers(cluster, 2, keep=True)
    servers.workers("w0", "w1")
    servers.coordinator.submit(tables, "j")
    version = 0
    for value, victim in ((1, 1), (0, 0)):
        servers.coordinator.when(lambda s, v=version: s.version > v + 15)
        acknowledged = visible_version(servers.coordinator)
        with Client(servers.coordinator.address) as client:
            assert client.set(**{key: value}).job.policy[key] == value
        servers.coordinator.when(lambda s, v=acknowledged: s.version > v + 15)
        if mode != "sync":
            # Rounds would be computed again.
            acknowledged = visible_version(servers.coordinator)
        servers.kill(victim)
        servers.coordinator.when_open()
        status = servers.coordinator.status()
        version = status.version
        assert version >= acknowledged
        assert Job.from_json(status.job_json).policy[key] == value
    with Client(servers.coordinator.address) as client:
        client.stop(reason="that will do")
    assert visible_version(servers.coordinator) == servers.coordinator.status().version
    assert "starts again" not in cluster.logs()


def visible_version(control: Control) -> int:
    """Return the version of θ that a client gets."""
    control.theta()
    return control.pulled


@pytest.mark.long
def test_a_full_disk_pauses_training_until_space_is_free(cluster: Cluster) -> None:
    tables = logged_job(cluster)
    control = start(cluster)
    cluster.workers(control, "w0", "w1")
    cluster.gate.hold(40)
    control.submit(tables, "j")
    control.when(lambda s: s.version > 10)
    # Simulate a full disk: no file of the server may grow any more.
    resource_limit(control.process.pid, 100)
    cluster.gate.hold(STEPS - 1)
    status = control.when(lambda s: "training waits" in s.durability)
    assert status.disk_error
    assert status.disk_error in status.durability
    assert "File too large" in status.durability
    with pytest.raises(grpc.RpcError, match="is not safe"):
        control.theta()
    stood = control.status().version
    resource_limit(control.process.pid, -1)
    control.when(lambda s: s.version > stood + 4 and "training waits" not in s.durability)
    # The status may be ahead of the disk, but the parameters that a client gets are not.
    acknowledged = visible_version(control)
    assert acknowledged > stood
    kill(control.process)
    control = start(cluster, control.address)
    assert control.status().version >= acknowledged
    cluster.gate.open()
    last = control.finish()
    assert (last.state, last.version) == ("done", 4 * STEPS)


@pytest.mark.long
def test_a_full_disk_on_one_server_pauses_all_servers_until_space_is_free(cluster: Cluster) -> None:
    tables = logged_job(cluster, train__steps=1_000_000)
    tables["server"]["servers"] = 2
    servers = Servers(cluster, 2, keep=True)
    servers.workers("w0", "w1")
    coordinator = servers.coordinator
    coordinator.submit(tables, "j")
    coordinator.when(lambda s: s.version > 10)
    other = servers.controls[1].process.pid
    resource_limit(other, 100)
    status = coordinator.when(lambda s: "training waits" in s.durability)
    assert "File too large" in status.durability
    with pytest.raises(grpc.RpcError, match="is not safe"):
        coordinator.theta()
    resource_limit(other, -1)
    coordinator.when(lambda s: "training waits" not in s.durability)
    acknowledged = visible_version(coordinator)
    servers.kill(1)
    coordinator.when_open()
    assert coordinator.status().version >= acknowledged
    coordinator.when(lambda s: s.version > acknowledged + 4)
    assert "starts again" not in cluster.logs()


def can_mount() -> bool:
    """Return whether this process may create a mount namespace."""
    return shutil.which("unshare") is not None and not subprocess.call(
        ["unshare", "--mount", "true"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )


@pytest.mark.long
@pytest.mark.skipif(not can_mount(), reason="no mount namespaces here")
def test_a_real_full_disk_and_a_real_read_only_disk_are_handled(cluster: Cluster) -> None:
    """The server runs in a private mount namespace, with a small tmpfs that is filled up and one that is read-only."""
    state = cluster.folder / "state"
    state.mkdir()
    tables = logged_job(cluster, train__steps=100_000)
    control = in_namespace(cluster, f"mount -t tmpfs -o size=100k none {state}", state)
    cluster.workers(control, "w0")
    control.submit(tables, "j")
    status = control.when(lambda s: "No space left" in s.durability)
    assert "training waits" in status.durability
    assert control.status().state == "train"
    control.process.terminate()
    assert control.process.wait(DEADLINE_S) == 1
    assert "are not saved: snapshot in" in (cluster.folder / "namespaced-server.log").read_text(encoding="utf-8")
    status_code, said = refused(cluster, f"mount -t tmpfs -o ro none {state}", state)
    assert status_code == 2
    assert "Read-only file system" in said


def in_namespace(cluster: Cluster, mount: str, state: Path) -> Control:
    address_file = cluster.folder / "address-in-namespace"
    process = namespaced(cluster, mount, "--address-file", str(address_file), "--state", str(state))
    until(address_file.exists, "the server's address")
    control = Control(address_file.read_text(encoding="utf-8"), process)
    cluster.controls.append(control)
    cluster.addresses.append(control.address)
    return control


def refused(cluster: Cluster, mount: str, state: Path) -> tuple[int, str]:
    process = namespaced(cluster, mount, "--state", str(state))
    status = process.wait(DEADLINE_S)
    return status, (cluster.folder / "namespaced-server.log").read_text(encoding="utf-8")


def namespaced(cluster: Cluster, mount: str, *arguments: str) -> subprocess.Popen[bytes]:
    server = shlex.join([sys.executable, "-m", "paramserver.server", "--listen", "127.0.0.1:0", *arguments])
    command = ["unshare", "--mount", "sh", "-c", f"{mount} && exec {server}"]
    with (cluster.folder / "namespaced-server.log").open("wb") as log:
        process = subprocess.Popen(command, cwd=cluster.folder, env=subprocess_env(), stdout=log, stderr=log)
    cluster.processes.append(process)
    return process


@pytest.mark.exhaustive
@pytest.mark.parametrize(("rank", "workers"), [(0, 1), (None, 2)])
def test_a_push_that_has_returned_survives_a_kill_and_counts_once(
    cluster: Cluster, rank: int | None, workers: int
) -> None:
    """Every push carries a unique number, so θ shows which pushes were counted."""
    control, chance, pushed = start(cluster), random.Random(3), np.zeros(60)
    settings: dict[str, Any] = {"mode": "async", "reduce": "sum", "learning_rate": 1.0, "durability": "log"}
    settings |= {"rank": rank, "workers": workers, "steps": pushed.size // workers}
    with connect(control.address, "sums", init={"sum": np.zeros_like(pushed)}, **settings) as server:
        for step in server.steps():
            assert not pushed[step], f"step {step} is repeated"
            gradient = np.zeros_like(pushed)
            gradient[step] = pushed[step] = chance.randrange(1, 2**40)
            server.push({"sum": gradient})
            if step in (0, 25, 50):
                kill(control.process)
                control = start(cluster, control.address)
        assert pushed.all()
        np.testing.assert_array_equal(server.pull()["sum"], -pushed)
    assert "replayed" in cluster.logs()
