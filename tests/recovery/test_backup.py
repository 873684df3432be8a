"""`paramserver backup` copies everything that a restored server needs, while the server trains."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import psutil
import pytest

from paramserver.client.connection import backup as backups
from paramserver.models.files.archive import join_archive_chunks
from paramserver.server.backup_check import find_gaps
from paramserver.server.jobs.durability.recovery import newest_common_version
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.training.client import RunClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.errors import NotAllowed, ParamserverError, RequestError, Unreachable
from paramserver.wire.security import keys
from paramserver.wire.security.named_keys import signer_of
from paramserver.wire.transport.grpc_channels import add_port, open_channel
from tests.support.command_line import run_cli
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.processes.servers import Servers, partitioned
from tests.support.projects import FILES, job_in, write
from tests.support.security.named_keys import add, revoke, status_with, using
from tests.support.workloads.partition_job import slow_job

STEPS = 70


def back_up(address: str, folder: Path, timeout_s: float) -> None:
    assert not backups.back_up(address, folder, timeout_s, find_gaps).gaps


def states_in(backup: Path) -> list[Path]:
    return sorted(mark.parent for mark in backup.rglob("server.json"))


def restore(servers: Servers, backup: Path) -> None:
    """Kill all servers, and start them on a restored backup."""
    restored = backup.with_name(f"restored-{backup.name}")
    assert run_cli("restore", str(backup), str(restored), "--keys") == 0
    for partition, (control, saved) in enumerate(zip(servers.controls, states_in(restored), strict=True)):
        control.process.kill()
        control.process.wait()
        shutil.rmtree(state := servers.cluster.folder / f"state-{partition}")
        saved.rename(state)
    for partition in reversed(range(servers.count)):
        servers.start(partition)


def restorable_version(backup: Path) -> int:
    ranges = []
    for state in states_in(backup):
        with closing(StateDirectory(state)) as directory:
            ranges.append([(reach.version, reach.last) for reach in directory.restorable.ranges()])
    return newest_common_version(ranges) or 0


def move_home(monkeypatch: pytest.MonkeyPatch, home: Path) -> None:
    monkeypatch.delenv(keys.KEY_VARIABLE, raising=False)
    monkeypatch.delenv(keys.FILE_VARIABLE, raising=False)
    for variable in ("XDG_CONFIG_HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(variable, str(home))


@pytest.mark.ci
def test_a_new_machine_gets_the_keys_the_queue_and_all_jobs(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    move_home(monkeypatch, cluster.folder / "old")
    servers, tables = Servers(cluster, 1, keep=True), slow_job(cluster, train__steps=10, server__snapshot_every_s=600)
    control, address, backup = servers.coordinator, servers.coordinator.address, cluster.folder / "backup"
    alice, bob = add(control, "alice", "member"), add(control, "bob", "member")
    revoke(control, "bob")
    write(cluster.folder / "project", FILES)
    job = job_in(cluster.folder / "project").with_all_set().in_folder(cluster.folder / "project")
    with using(alice), RunClient(address, DEADLINE_S) as client:
        client.submit(job, job_id="stopped")
        client.stop()
    with (cluster.folder / "slow.py").open("a", encoding="utf-8") as file:
        file.write("print('loaded')\n")
    servers.workers("a")
    control.submit(tables, "finished")
    assert control.finish().state == "done"
    expected = control.bits()
    cluster.gate.hold(5)
    control.submit(tables, "running")
    until(lambda: control.status().version == 5, "the middle of the job")
    with using(alice), RunClient(address, DEADLINE_S) as client:
        for name in "cab":
            client.submit(job, name=name)

    def result(name: str) -> bytes:
        with RunClient(address, DEADLINE_S) as client:
            return b"".join(tensor.tobytes() for tensor in client.result(name)[1].values())

    def project(job_id: str) -> bytes:
        with open_channel(address) as channel:
            files = rpc.FileServiceStub(channel)  # type: ignore[no-untyped-call]
            return join_archive_chunks(files.ReadProject(pb.ReadProjectRequest(job_id=job_id)))

    def everything() -> list[Any]:
        with RunClient(address, DEADLINE_S) as client:
            jobs = [(each.job_id, each.name, each.key, each.state, each.steps) for each in client.jobs()]
            return [jobs, project("a"), project("stopped"), [*client.output("finished").output], result("finished")]

    assert all(before := everything())
    status, said = cluster.run("cli", "backup", "backup", "--server", "@state-0/address")
    assert (status, "holds the server's key" in said) == (0, True), said
    assert not [path for path in (backup, *backup.rglob("*")) if path.stat().st_mode & 0o077]
    move_home(monkeypatch, cluster.folder / "new")
    restore(servers, backup)
    assert everything() == before
    assert status_with(alice, address)[0] is grpc.StatusCode.OK
    assert "was revoked" in status_with(bob, address)[1]
    with RunClient(address, DEADLINE_S) as client:
        for name in "cab":
            client.follow(name)
            client.stop()
    cluster.gate.open()
    assert servers.coordinator.finish().state == "done"
    assert result("running") == expected


@pytest.mark.long
@pytest.mark.parametrize(("count", "mode"), [(1, "sync"), (1, "async"), (1, "private"), (3, "sync"), (2, "async")])
def test_every_backup_taken_during_training_can_be_restored(cluster: Cluster, count: int, mode: str) -> None:
    tables = slow_job(cluster, train__steps=STEPS, server__durability="log", server__snapshot_every_s=0.01)
    if mode == "private":
        tables |= {"privacy": {"noise": 1.5}, "data": tables["data"] | {"batch_size": 6, "batch_of": "step"}}
    else:
        tables["train"]["mode"] = mode
    servers = Servers(cluster, count, keep=True)
    # The last server then takes longer to open its files than the others take for several snapshots.
    write(cluster.folder / f"state-{count - 1}", {f"many/.{number}": "" for number in range(20_000 * (count == 3))})
    servers.workers("a")
    cluster.gate.hold(4)
    servers.coordinator.submit(partitioned(tables, count))
    for step in range(4, STEPS - 10, 10):
        status = servers.coordinator.when(lambda status, last=step: min(status.clock, default=0) >= last)  # type: ignore[misc]
        # The servers replace their files during the next steps.
        cluster.gate.hold(step + 10)
        back_up(servers.coordinator.address, backup := cluster.folder / f"backup-{step}", DEADLINE_S)
        assert restorable_version(backup) >= status.version
    cluster.gate.open()
    assert servers.coordinator.finish().state == "done"
    expected = servers.coordinator.bits()
    for step in (34, 4):
        restore(servers, cluster.folder / f"backup-{step}")
        # The worker still dates from the lost servers, and the second backup repeats the lease terms of the first.
        last = servers.coordinator.finish_across_restarts()
        assert (last.state, set(last.clock)) == ("done", {STEPS})
        assert mode == "async" or servers.coordinator.bits() == expected


@pytest.mark.long
def test_a_stalled_client_holds_nothing_up_and_a_lost_one_leaves_no_file_open(cluster: Cluster) -> None:
    servers, tables = Servers(cluster, 2, keep=True), partitioned(slow_job(cluster, train__steps=5), 2)
    control, processes = servers.coordinator, [psutil.Process(each.process.pid) for each in servers.controls]
    servers.workers("a")
    control.train(tables)
    for partition in (0, 1):
        (large := cluster.folder / f"state-{partition}/large").touch()
        os.truncate(large, 1 << 30)

    def reading() -> list[bool]:
        return [any(file.path.endswith("large") for file in each.open_files()) for each in processes]

    call = rpc.BackupServiceStub(control.channel).Backup(pb.BackupRequest())  # type: ignore[no-untyped-call]
    next(call)
    control.train(tables)
    assert all(reading())
    assert max(each.memory_info().rss for each in processes) < 1 << 29
    call.cancel()
    until(lambda: not any(reading()), "the servers to close their files")
    with pytest.raises(RequestError, match="name the coordinator"):
        back_up(servers.controls[1].address, cluster.folder / "backup", DEADLINE_S)
    control.process.kill()
    with pytest.raises(Unreachable):
        back_up(control.address, cluster.folder / "backup", 0.1)


def test_a_backup_has_the_newest_key_and_never_replaces_another(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    move_home(monkeypatch, cluster.folder / "old")
    servers, backup = Servers(cluster, 1, keep=True), cluster.folder / "backup"
    address, admin, old = servers.coordinator.address, add(servers.coordinator, "eve", "admin"), keys.encoded_key()
    with using(admin), pytest.raises(NotAllowed, match="needs the server's own key"):
        back_up(address, backup, DEADLINE_S)
    keys.change_key()
    with using(old), pytest.raises(RequestError, match="Backup needs the new key"):
        back_up(address, backup, DEADLINE_S)
    back_up(address, backup, DEADLINE_S)
    move_home(monkeypatch, cluster.folder / "other")
    keys.write_key(keys.key_file(), other := keys.new_key())
    status, said = cluster.run("server", "--listen", "127.0.0.1:0", "--state", "backup")
    assert (status, "would be locked out" in said, keys.encoded_key()) == (2, True, other)
    move_home(monkeypatch, cluster.folder / "new")
    restore(servers, backup)
    assert status_with(admin, address)[0] is grpc.StatusCode.OK
    assert not [*cluster.folder.glob("state-0/server.key*")]


def test_a_server_without_state_and_an_existing_folder_are_refused(cluster: Cluster) -> None:
    address = cluster.server().address
    with pytest.raises(RequestError, match="without --no-state"):
        back_up(address, cluster.folder / "backup", DEADLINE_S)
    with pytest.raises(RequestError, match="exists already"):
        back_up(address, cluster.folder, DEADLINE_S)


@pytest.mark.parametrize("path", ["../../x", "{}/x", "a\\..\\x", "C:x", "", "server.key", "first/x", "breaks"])
def test_a_hostile_path_or_a_broken_stream_leaves_nothing(tmp_path: Path, path: str) -> None:
    def answer(_request: pb.BackupRequest, context: grpc.ServicerContext) -> Iterator[pb.BackupResponse]:
        yield pb.BackupResponse(signer=signer_of(keys.own_key() or b""))
        yield from (pb.BackupResponse(path=each, payload=b"x") for each in ("first", path.format(tmp_path)))
        if path == "breaks":
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the disk has failed")

    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        rpc.add_BackupServiceServicer_to_server(SimpleNamespace(Backup=answer), server)  # type: ignore[no-untyped-call]
        port = add_port(server, "127.0.0.1:0")
        server.start()
        try:
            with pytest.raises(ParamserverError, match=r"cannot be part|cannot be written|disk has failed"):
                back_up(f"127.0.0.1:{port}", tmp_path / "backup", DEADLINE_S)
        finally:
            server.stop(0).wait()
    assert not [*tmp_path.iterdir()]
