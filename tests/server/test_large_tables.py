"""Tables that are too large for memory: who holds them, and what happens when memory or disk run out."""

from __future__ import annotations

import errno
import json
import logging
import sys
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy import sparse

import paramserver as ps
from paramserver.server.partition.embeddings import memory, undo_log
from paramserver.server.partition.embeddings.copy_on_write import CopyOnWriteView
from paramserver.server.partition.store import Store
from paramserver.snapshots.files import newest_snapshots
from paramserver.system.file_writer import ScratchFile
from paramserver.system.mapped_files import is_mapped
from paramserver.v1 import paramserver_pb2 as pb
from tests.support.processes.cluster import Cluster, until
from tests.support.processes.open_files import has_unnamed_file
from tests.support.processes.servers import Servers, changed_server
from tests.support.storage.small_files import treat_all_as_large

ROWS = 2000
#: Every example has features of its own, so the tables grow in each step of the first epoch.
X = sparse.csr_matrix((np.ones(2 * ROWS), np.arange(2 * ROWS), np.arange(0, 2 * ROWS + 1, 2)))
Y = np.arange(ROWS) % 2
SETTINGS: dict[str, Any] = {"optimizer": "adagrad", "batch_size": 200, "epochs": 2, "shards": 2, "local_steps": 1}


def train(**changes: Any) -> ps.Result:
    return ps.train("factorization_machine", (X, Y), validation=(X[:50], Y[:50]), workers=0, **SETTINGS | changes)


def peak_of(action: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.fixture(scope="module")
def expected() -> ps.Result:
    return train()


def test_the_best_theta_lies_on_disk_and_its_tables_are_stored_once(
    expected: ps.Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    treat_all_as_large(monkeypatch)
    monkeypatch.setattr(undo_log, "MIN_RUN_BYTES", 1)
    keep_best, on_disk = Store.keep_best, list[bool]()
    store_run, runs = undo_log.UndoFile.store, list[object]()

    def record(store: Store, *arguments: Any) -> None:
        keep_best(store, *arguments)
        assert store.best is not None
        on_disk.append(is_mapped(store.best.theta))
        assert all(isinstance(table, CopyOnWriteView) for table in store.best.tables.values())

    def record_run(file: undo_log.UndoFile, values: Any) -> Any:
        stored = store_run(file, values)
        runs.append(stored)
        on_disk.append(is_mapped(file.view(stored)))
        return stored

    monkeypatch.setattr(Store, "keep_best", record)
    monkeypatch.setattr(undo_log.UndoFile, "store", record_run)
    assert train(run=tmp_path).theta_sha256 == expected.theta_sha256
    assert runs
    assert {*on_disk} == {True}
    with np.load(tmp_path / "theta.npz") as dense:
        assert [*dense] == ["b", "memory", "column_memory"]
    model = ps.load(tmp_path)
    assert is_mapped(model.theta["v.rows"])
    assert (model.predict_proba(X) == expected.predict_proba(X)).all()
    with pytest.raises(ps.ModelError, match=r"Only theta\.safetensors has the tables"):
        train(start=tmp_path / "theta.npz")
    assert train(start=tmp_path / "theta.safetensors").theta_sha256 == train(start=expected).theta_sha256
    with_state = train(start=tmp_path).theta_sha256
    assert with_state != train(start=expected).theta_sha256
    # The same files give the same result if they are read into memory.
    monkeypatch.undo()
    assert train(start=tmp_path).theta_sha256 == with_state
    assert train(start=model.theta).theta_sha256 == train(start=expected.theta).theta_sha256


def test_on_a_full_disk_the_best_tables_stay_in_memory(
    expected: ps.Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(_file: ScratchFile) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    treat_all_as_large(monkeypatch)
    monkeypatch.setattr(undo_log, "MIN_RUN_BYTES", 1)
    monkeypatch.setattr(ScratchFile, "_create", fail)
    with caplog.at_level(logging.WARNING):
        assert train(run=tmp_path).theta_sha256 == expected.theta_sha256
    assert "No space left on device; it is kept in memory instead" in caplog.text
    assert "No space left on device; they are kept in memory instead" in caplog.text


def test_a_job_that_runs_out_of_memory_is_saved_and_continues_with_the_same_bits(
    expected: ps.Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(memory, "CHECK_EVERY_BYTES", 1)
        patch.setattr(memory, "available_bytes", lambda: memory.RESERVE_BYTES + 180_000)
        with pytest.raises(ps.JobFailed, match=r"about to run out of memory.*more servers.*table_max_rows"):
            train(run=tmp_path)
    steps = json.loads((tmp_path / "result.json").read_bytes())["steps"]
    assert 1 < steps < expected.steps
    assert train(run=tmp_path).theta_sha256 == expected.theta_sha256
    assert f"continuing the run in {tmp_path} at step {steps}" in caplog.text


def test_tables_that_do_not_fit_are_not_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train(run=tmp_path)
    treat_all_as_large(monkeypatch)
    monkeypatch.setattr(memory, "available_bytes", lambda: 1000)
    with pytest.raises(ps.JobError, match=r"cannot restore the job: its 8,000 table rows.*more servers"):
        train(run=tmp_path, epochs=3)


@pytest.mark.ci
def test_a_job_that_outgrows_a_follower_continues_on_more_servers(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    lines = (f"{row % 2} {2 * row + 1}:1 {2 * row + 2}:1\n" for row in range(ROWS))
    (cluster.folder / "rows.svm").write_text("".join(lines), encoding="ascii")
    settings = SETTINGS | {"validation": "rows.svm", "base": cluster.folder}
    expected = ps.train("factorization_machine", "rows.svm", workers=0, **settings)
    shortage = (
        "from paramserver.server.partition.embeddings import memory; memory.CHECK_EVERY_BYTES = 1; "
        "memory.available_bytes = lambda: memory.RESERVE_BYTES + 90_000"
    )
    follower = changed_server(cluster, shortage, "--partition=1/2", "--state=small-1")
    first = cluster.server("127.0.0.1:0", "--partition=0/2", "--state=small-0", "--peers", follower.address)
    cluster.start("worker", "--server", f"{first.address},{follower.address}", "--base", str(cluster.folder))
    settings["run"] = cluster.folder / "run"
    with pytest.raises(ps.JobFailed, match=r"partition 1 at .* is about to run out of memory"):
        ps.train("factorization_machine", "rows.svm", server=first.address, servers=2, **settings)
    version = first.status().version
    assert 1 < version < expected.steps
    with ps.Client(first.address) as client:
        assert client.checkpoint().version == version

    servers = Servers(cluster, 3)
    servers.workers("w")
    result = ps.train("factorization_machine", "rows.svm", server=servers.coordinator.address, servers=3, **settings)
    assert result.theta_sha256 == expected.theta_sha256
    assert "continuing the run" in caplog.text
    assert sum(result.gradient_counts.values()) == 2 * (expected.steps - version)


@pytest.mark.ci
def test_the_table_of_a_program_never_enters_a_readers_memory(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(cluster.folder / "cache"))
    servers = Servers(cluster, 2, keep=True)
    keys = np.arange(20_000)
    rows = np.random.default_rng(0).random((keys.size, 1024), np.float32)
    limit = rows.nbytes / 3

    def run(name: str, init: dict[str, Any]) -> None:
        settings: dict[str, Any] = {"workers": 1, "rank": 0, "steps": 1, "learning_rate": 1.0}
        with ps.connect(servers.addresses, name, init=init, tables={"t": ps.Table(1024)}, **settings) as server:
            for _ in server.steps():
                server.pull()
                server.push({"t": ([5], np.ones((1, 1024), np.float32))})

    run("first", {"t.keys": keys, "t.rows": rows})
    status = servers.coordinator.when(lambda status: sum(each.table_rows for each in status.partitions) == keys.size)
    assert all(each.memory_bytes > rows.nbytes / 2 and each.free_memory_bytes for each in status.partitions)
    theta: dict[str, Any] = {}
    assert peak_of(lambda: theta.update(ps.read(servers.addresses, "first"))) < limit
    assert peak_of(lambda: run("second", theta)) < limit

    # The first job is an earlier one now, which the servers read from their disks.
    rows[5] -= 1
    out = cluster.folder / "theta.safetensors"
    with ps.Client(servers.coordinator.address) as client:
        assert peak_of(lambda: theta.update(client.result("first", file=out)[1])) < limit
    assert (theta["t.rows"] == rows).all()
    assert (ps.read(servers.addresses, "first", rows={"t": [7, 5]})["t"] == rows[[7, 5]]).all()
    assert (ps.read(servers.addresses, "second", rows={"t": [5]})["t"] == rows[5] - 1).all()

    # A limit on the size of files acts like a full disk.
    before = out.stat()
    export = ["export", "second", "--server", servers.coordinator.address, "--out", str(out)]
    program = (
        "import resource, sys; from paramserver.cli import main; "
        f"resource.setrlimit(resource.RLIMIT_FSIZE, (10**7, 10**7)); sys.exit(main({export}))"
    )
    assert cluster.popen("-c", program).wait() == 2
    assert f"{out}: cannot be written: File too large" in cluster.logs()
    assert (out.stat().st_ino, out.stat().st_mtime_ns) == (before.st_ino, before.st_mtime_ns)
    assert not list(cluster.folder.glob(".theta*"))


@pytest.mark.ci
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_an_interrupted_transfer_leaves_no_old_rows_on_a_follower(cluster: Cluster) -> None:
    servers = Servers(cluster, 2, keep=True)

    def has_old_rows() -> bool:
        return has_unnamed_file(servers.controls[1].process.pid, cluster.folder)

    stub = servers.coordinator.stub
    transfers: list[tuple[Callable[[], Any], Callable[[Any], bool]]] = [
        (lambda: stub.Pull(pb.PullRequest()), lambda reply: reply.HasField("rows")),
        (lambda: stub.ReadSnapshot(pb.ReadSnapshotRequest()), lambda reply: reply.chunk.partition == 1),
    ]
    # Each share is larger than the buffers of the connections.
    init = {"t.keys": np.arange(50_000), "t.rows": np.ones((50_000, 1024), np.float32)}
    settings: dict[str, Any] = {"workers": 1, "rank": 0, "steps": 3, "learning_rate": 1.0}
    with ps.connect(servers.addresses, "job", init=init, tables={"t": ps.Table(1024)}, **settings) as server:
        call = None
        for _ in server.steps():
            server.pull()
            if call is not None:
                until(has_old_rows, "the file with the rows that the push has changed")
                call.cancel()
                until(lambda: not has_old_rows(), "the removal of the old rows")
            if transfers:
                start, is_far_enough = transfers.pop(0)
                call = start()
                assert any(map(is_far_enough, call))
            # These are more rows than the buffer of an undo log holds.
            server.push({"t": (np.arange(2000), np.ones((2000, 1024), np.float32))})


@pytest.mark.long
def test_a_follower_that_fails_as_memory_runs_out_leaves_no_state_to_copy(cluster: Cluster) -> None:
    lines = (f"{row % 2} {2 * row + 1}:1 {2 * row + 2}:1\n" for row in range(ROWS))
    (cluster.folder / "rows.svm").write_text("".join(lines), encoding="ascii")
    store = "from paramserver.server.partition.store import Store; "
    breaks = "apply = Store.apply; Store.apply = lambda self, v, *rest: apply(self, v, *rest) if v < 3 else 1 / 0"
    # The cluster would take the traceback of this planted error for a crash.
    quiet = "import logging; logging.disable(logging.ERROR); "
    follower = changed_server(cluster, quiet + store + breaks, "--partition=1/2", "--state=state-1")
    (cluster.folder / "ready").unlink()
    shortage = "Store.memory_shortage = lambda self: 'has no memory' if self.version == 3 else ''"
    first = changed_server(cluster, store + shortage, "--partition=0/2", "--state=state-0", "--peers", follower.address)
    first.when_open()
    cluster.start("worker", "--server", f"{first.address},{follower.address}", "--base", str(cluster.folder))
    settings = SETTINGS | {"base": cluster.folder, "server": first.address, "servers": 2}
    with pytest.raises(ps.JobFailed):
        ps.train("factorization_machine", "rows.svm", run=cluster.folder / "run", **settings)
    assert all(snapshot.version < 3 for snapshot in newest_snapshots(cluster.folder / "run/state"))
    assert ps.train("factorization_machine", "rows.svm", **settings | {"epochs": None, "steps": 2}).status == "done"


def test_the_default_time_between_snapshots_grows_with_their_cost() -> None:
    def server(**keys: Any) -> Any:
        return ps.Job.from_dict({"task": {"use": "m"}, "data": {"source": "d"}, "server": keys}).server

    assert [server().snapshot_interval_s(cost_s) for cost_s in (0.0, 1.0, 10.0, 323.0)] == [30, 30, 200, 600]
    assert server(snapshot_every_s=30).snapshot_interval_s(10.0) == 30
