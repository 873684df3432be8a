"""No result is lost unless somebody asks for that, and no command claims to have saved what it has not."""

from __future__ import annotations

import os
import resource
import threading
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from paramserver.snapshots.files import snapshot_files
from paramserver.training.client import RunClient
from tests.support.command_line import run_cli
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, until
from tests.support.processes.servers import Servers, changed_server
from tests.support.security.named_keys import add, revoke, status_with, using
from tests.support.storage.disk_faults import flip, unreadable

SIZE = 40_000
STEPS = 6


def count(address, name, each_step=lambda *_: None, **settings):
    """Run a job that adds 1 to all of θ in each step, and saves a snapshot before its last."""
    init = {"n": np.zeros(SIZE)}
    with ps.connect(address, name, init=init, rank=0, workers=1, steps=STEPS, learning_rate=1, **settings) as server:
        for step in server.steps():
            if step == STEPS - 1:
                server.checkpoint()
            each_step(server, step)
            server.push({"n": -np.ones(SIZE)})


def counted(address, name):
    return {*ps.read(address, name)["n"].tolist()}


def limit_files(control: Control, nbytes: int = resource.RLIM_INFINITY) -> None:
    """Imitate a disk that has no room for a snapshot."""
    resource.prlimit(control.process.pid, resource.RLIMIT_FSIZE, (nbytes, resource.RLIM_INFINITY))


def serve(cluster: Cluster, listen: str, *options: str) -> Control:
    """Start a server without `--state`."""
    (file := cluster.folder / "address").unlink(missing_ok=True)
    process = cluster.start("server", "--listen", listen, "--address-file", str(file), *options)
    until(lambda: file.exists() or process.poll() is not None, "the server")
    cluster.controls.append(Control(file.read_text(encoding="utf-8"), process))
    return cluster.controls[-1]


def stop(control: Control) -> int:
    control.process.terminate()
    return control.process.wait(DEADLINE_S)


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    return tmp_path / "home/paramserver"


@pytest.mark.parametrize("is_socket", [False, True])
def test_a_server_saves_by_default_and_says_where(cluster: Cluster, home: Path, is_socket: bool) -> None:
    listen = f"unix:{cluster.folder}/s" if is_socket else f"127.0.0.1:{cluster.port()}"
    control = serve(cluster, listen)
    for name in ("first", "second"):
        count(listen, name)
    assert stop(control) == 0
    (folder,) = home.glob("[!.]*")
    assert f"saved in {folder}" in cluster.logs()
    serve(cluster, listen)
    assert counted(listen, "first") == counted(listen, "second") == {STEPS}
    with pytest.raises(ps.RequestError, match="choose another name, or delete this result with `paramserver delete"):
        count(listen, "first")


def test_port_0_and_an_insecure_server_get_other_folders_and_no_state_gets_none(cluster: Cluster, home: Path) -> None:
    fixed = f"127.0.0.1:{cluster.port()}"
    for listen, *options in (["127.0.0.1:0"], ["127.0.0.1:0"], [fixed], [fixed, "--insecure"], [fixed, "--no-state"]):
        assert stop(serve(cluster, listen, *options)) == 0
    assert (len([*home.glob("*/server.json")]), len([*home.glob(".*")])) == (4, 2)


def test_an_unusable_home_is_refused_with_both_remedies(cluster: Cluster, home: Path) -> None:
    home.parent.touch()
    status, said = cluster.run("server", "--listen", "127.0.0.1:0")
    assert (status, "--state DIR" in said, "--no-state" in said) == (2, True, True)


@pytest.mark.usefixtures("home")
def test_two_servers_never_share_a_default_folder(cluster: Cluster) -> None:
    serve(cluster, f"127.0.0.1:{(port := cluster.port())}")
    status, said = cluster.run("server", "--listen", f"127.0.0.2:{port}")
    assert (status, "--state DIR" in said) == (2, True)


@pytest.mark.parametrize("fault", [flip, Path.unlink])
@pytest.mark.parametrize("then", ["next job", "stop"])
@pytest.mark.parametrize(("number", "faulty"), [(1, 0), (2, 0), (2, 1)])
def test_a_lost_last_snapshot_is_written_again_from_memory(cluster: Cluster, number, faulty, then, fault) -> None:
    servers = Servers(cluster, number, keep=True)
    count(servers.addresses, "first")
    fault(snapshot_files(cluster.folder / f"state-{faulty}")[-1])
    if then == "next job":
        count(servers.addresses, "second")
    assert [servers.stop(partition) for partition in range(number)] == [0] * number
    for partition in reversed(range(number)):
        servers.start(partition)
    servers.coordinator.when_open()
    assert counted(servers.addresses, "first") == {STEPS}


def test_a_result_that_cannot_be_written_again_blocks_the_next_job_and_fails_the_stop(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    count(servers.addresses, "first")
    older, last = snapshot_files(cluster.folder / "state-0")
    flip(last)
    limit_files(servers.coordinator, SIZE)
    with pytest.raises(ps.RequestError, match="is not on disk"):
        count(servers.addresses, "second")
    assert servers.stop(0) == 1
    assert older.exists()


def test_an_id_with_a_result_is_not_given_to_another_job(cluster: Cluster) -> None:
    (cluster.folder / "line.csv").write_text("x,y\n1,2\n2,4\n", encoding="utf-8")
    job = {"task": {"use": "linear_regression"}, "data": {"source": "line.csv", "label": "y", "shards": 1}}
    servers = Servers(cluster, 1, keep=True)
    servers.workers("w")
    with RunClient(servers.addresses) as client:
        for job_id in ("earlier", "current"):
            servers.coordinator.submit(job | {"train": {"steps": 2}}, job_id)
            assert servers.coordinator.finish().state == "done"
        for job_id in ("earlier", "current"):
            with pytest.raises(ps.RequestError, match="would replace its result"):
                client.submit(ps.Job.from_dict(job | {"train": {"steps": 1}}), job_id=job_id)
            assert client.pull(job_id)[1] == 2


def test_a_job_that_the_disk_cannot_hold_is_refused_with_what_to_delete(cluster: Cluster) -> None:
    # There is room for two snapshots of θ, but not with the two vectors of Adam.
    free = f"types.SimpleNamespace(free={3 * SIZE * 8})"
    address = changed_server(
        cluster, f"import shutil, types; shutil.disk_usage = lambda _: {free}", "--state", "s"
    ).address
    count(address, "first")
    with pytest.raises(ps.ParamserverError, match=r"takes no new job.*`paramserver delete first`"):
        count(address, "second", optimizer="adam")
    count(address, "second")
    assert counted(address, "first") == {STEPS}


def test_checkpoint_waits_for_the_disk(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    servers = Servers(cluster, 1, keep=True)
    control = servers.coordinator

    def make_room() -> None:
        until(lambda: "until the server can write a snapshot" in caplog.text, "the warning")
        limit_files(control)

    def save_and_crash(server, step) -> None:
        if step == 1:
            server.checkpoint()
            limit_files(control, SIZE)
        if step == 3:
            (operator := threading.Thread(target=make_room)).start()
            assert server.checkpoint()
            control.process.kill()
            operator.join()
            raise InterruptedError

    with suppress(InterruptedError):
        count(servers.addresses, "job", save_and_crash)
    servers.kill(0)
    assert counted(servers.addresses, "job") == {3}


def test_checkpoint_saves_for_a_worker_key(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    ps.connect(servers.addresses, "job", init={"n": np.zeros(1)}, rank=0, workers=1, learning_rate=1).close()
    key = add(servers.coordinator, "w", "worker")
    with (
        using(key),
        suppress(InterruptedError),
        ps.connect(servers.addresses, "job", init={"n": np.zeros(1)}, rank=0, workers=1, learning_rate=1) as server,
    ):
        for step in server.steps():
            if step == 3:
                assert server.checkpoint()
                raise InterruptedError
            server.push({"n": -np.ones(1)})
    servers.kill(0)
    assert counted(servers.addresses, "job") == {3}


def test_checkpoint_says_once_that_a_job_saves_nothing(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    answers = []
    count(cluster.server().address, "job", lambda server, _: answers.append(server.checkpoint()))
    assert all(answers)
    assert caplog.text.count("checkpoint() saves nothing") == 1


@pytest.mark.parametrize("names", [["__metadata__"], ["w\0x"], ["w", "w.npy"], ["w\udc80"]])
def test_a_name_that_no_file_can_hold_is_refused_at_connect(cluster: Cluster, names: list[str]) -> None:
    with pytest.raises(ps.RequestError):
        ps.connect(cluster.server().address, "job", init=dict.fromkeys(names, np.zeros(1)), rank=0, workers=1)


def test_export_fails_but_writes_its_file_after_a_fallback(cluster: Cluster, capsys) -> None:
    servers = Servers(cluster, 1, keep=True)
    count(servers.addresses, "job")
    flip(snapshot_files(cluster.folder / "state-0")[-1])
    servers.kill(0)
    export = "export", "job", "--out", str(file := cluster.folder / "theta.npz"), "--server", servers.addresses
    assert run_cli(*export) == 1
    assert f"updates after version {STEPS - 1}" in capsys.readouterr().err
    with np.load(file) as theta:
        assert {*theta["n"]} == {STEPS - 1}
    count(servers.addresses, "job")
    assert run_cli(*export) == 0


def test_export_fails_if_a_failed_job_has_saved_only_some_updates(cluster: Cluster, capsys) -> None:
    servers = Servers(cluster, 1, keep=True)
    settings = {"init": {"w": np.zeros(1)}, "rank": 0, "workers": 1, "steps": 3, "learning_rate": 1e308}
    with suppress(ps.JobFailed), ps.connect(servers.addresses, "failed", **settings) as server:
        for step in server.steps():
            if step == 1:
                server.checkpoint()
            server.push({"w": np.ones(1) * step})
    count(servers.addresses, "next")
    assert run_cli("export", "failed", "--out", str(cluster.folder / "theta.npz"), "--server", servers.addresses) == 1
    assert "updates after version 1" in capsys.readouterr().err


class TestIncompleteBackups:
    @pytest.fixture(params=[1, 2])
    def servers(self, request: pytest.FixtureRequest, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Servers:
        monkeypatch.chdir(cluster.folder)
        servers = Servers(cluster, request.param, keep=True)
        for name in ("first", "second", "third"):
            count(servers.addresses, name)
        return servers

    def back_up(self, servers: Servers) -> int:
        return run_cli("backup", "backup", "--server", servers.coordinator.address)

    def restored(self, servers: Servers) -> str:
        """Replace the servers by ones that run on the folder `restored`."""
        for partition in range(servers.count):
            servers.controls[partition].process.kill()
            servers.controls[partition].process.wait()
            Path(f"state-{partition}").rename(f"old-{partition}")
            Path("restored", f"server-{partition}" if servers.count > 1 else "").rename(f"state-{partition}")
        for partition in reversed(range(servers.count)):
            servers.start(partition)
        servers.coordinator.when_open()
        return servers.addresses

    @pytest.mark.parametrize("fault", ["damaged", "missing", "unreadable"])
    def test_a_lost_result_is_named_and_the_others_are_kept(self, servers: Servers, fault: str, capsys) -> None:
        file = snapshot_files(Path(f"state-{servers.count - 1}/finished"))[0]
        if fault == "unreadable":
            with unreadable(file):
                assert self.back_up(servers) == 1
        else:
            (flip if fault == "damaged" else Path.unlink)(file)
            assert self.back_up(servers) == 1
        said = capsys.readouterr().err
        assert ("job first" in said, "job second" in said) == (True, False)
        assert run_cli("restore", "backup", "restored") == 1
        assert capsys.readouterr().err.count("job first") == 1
        address = self.restored(servers)
        assert counted(address, "second") == counted(address, "third") == {STEPS}

    def test_a_job_that_cannot_be_saved_is_named(self, servers: Servers, capsys) -> None:
        def back_up_on_a_full_disk(server, step) -> None:
            if step == 1:
                server.checkpoint()
                limit_files(servers.controls[-1], SIZE)
            if step == 3:
                assert self.back_up(servers) == 1
                limit_files(servers.controls[-1])

        count(servers.addresses, "running", back_up_on_a_full_disk)
        assert "at version 3" in capsys.readouterr().err
        assert run_cli("restore", "backup", "restored") == 1
        assert "at version 3" in capsys.readouterr().err
        address = self.restored(servers)
        assert (counted(address, "third"), counted(address, "running")) == ({STEPS}, {1})
        assert run_cli("backup", "next", "--server", servers.coordinator.address) == 0

    def test_a_job_that_saves_nothing_is_named(self, servers: Servers, capsys) -> None:
        count(servers.addresses, "unsaved", durability="none")
        assert self.back_up(servers) == 1
        assert "durability" in capsys.readouterr().err

    def test_a_full_disk_is_no_gap_if_everything_is_saved(self, servers: Servers) -> None:
        servers.kill(0)
        servers.coordinator.when_open()
        limit_files(servers.coordinator, SIZE)
        assert self.back_up(servers) == 0

    @pytest.mark.parametrize("options", [[], ["--servers", "3", "--job", "third"]])
    def test_restore_notices_later_damage(self, servers: Servers, options: list[str], capsys) -> None:
        assert self.back_up(servers) == 0
        flip(snapshot_files(Path("backup/server-1" if servers.count > 1 else "backup"))[-1])
        assert run_cli("restore", "backup", "restored", *options) == 1
        assert f"job third: its updates after version {STEPS - 1} are lost" in capsys.readouterr().err
        assert Path("restored").is_dir()


def test_a_backup_without_a_follower_keeps_the_coordinators_files(cluster: Cluster, monkeypatch, capsys) -> None:
    monkeypatch.setattr("paramserver.cli.server_commands.TIMEOUT_S", 0.5)
    servers = Servers(cluster, 2, keep=True)
    count(servers.addresses, "job")
    servers.controls[1].process.kill()
    assert run_cli("backup", str(backup := cluster.folder / "backup"), "--server", servers.coordinator.address) == 1
    assert "the files of partition 1" in capsys.readouterr().err
    assert os.listdir(backup / "server-0")


@pytest.mark.parametrize("how", ["restore", "restore --keys", "copy"])
def test_a_revoked_key_comes_back_only_if_asked(cluster: Cluster, how: str, monkeypatch, capsys) -> None:
    monkeypatch.chdir(cluster.folder)
    control = cluster.server("127.0.0.1:0", "--state", "state")
    key = add(control, "alice", "member")
    assert run_cli("backup", "backup", "--server", control.address) == 0
    revoke(control, "alice")
    if how != "copy":
        assert run_cli(*how.split(), "backup", "restored") == 0
    address = cluster.server("127.0.0.1:0", "--state", "backup" if how == "copy" else "restored").address
    assert (status_with(key, address)[0].name == "OK") == ("--keys" in how)
    assert "named keys" in capsys.readouterr().out + cluster.logs()
