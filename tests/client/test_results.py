"""What a script writes on a worker arrives in a folder of its own, or the command fails and says how to get it."""

from __future__ import annotations

import os
import resource
import shutil
import signal
from pathlib import Path

import pytest

from paramserver import Client
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import KeyServiceStub
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, signal_family, until
from tests.support.processes.forked import Process
from tests.support.projects import write

pytestmark = pytest.mark.ci

#: It calls no `join`, so the tests need no PyTorch.
SCRIPT = """
import os, sys
with open("results.log", "a") as log:
    print("experiment", *sys.argv[1:], file=log)
for name in ("job.json", "out/config.toml", "train.py"):
    os.makedirs(os.path.dirname(name) or ".", exist_ok=True)
    open(name, "a").write("\\n# written")
if not os.path.exists("model.pt"):
    open("model.pt", "wb").write(os.urandom(3_000_000))
"""
WRITTEN = {"results.log", "job.json", "out/config.toml", "train.py", "model.pt"}


class Team:
    """A server, a worker without the project, and a project whose files stay as they are."""

    def __init__(self, cluster: Cluster, *server_options: str) -> None:
        self.cluster = cluster
        # A script outside the working directory has its own folder as the project.
        self.project = cluster.folder / "project"
        self.script = str(cluster.folder / "base/../project/train.py")
        write(self.project, {"train.py": SCRIPT, ".gitignore": "*.log", "results.log": "earlier\n"})
        self.control: Control = cluster.server("127.0.0.1:0", "--state", "state", *server_options)
        (cluster.folder / "base").mkdir()

    def start_worker(self, name: str = "w") -> Process:
        options = "--server", self.control.address, "--base", "base", "--name", name, "--processes", "1"
        return self.cluster.start("worker", *options, "--accept-code")

    def launch(self, *options: str) -> tuple[int, str]:
        """Return the exit status and the last line."""
        status, text = self.cluster.run("cli", "launch", "--server", self.control.address, *options)
        assert (self.project / "results.log").read_text() == "earlier\n"
        return status, text.splitlines()[-1]


@pytest.fixture(autouse=True)
def _own_cache(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(cluster.folder / "cache"))


def names(folder: Path) -> set[str]:
    return {path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()}


def folder_in(cluster: Cluster, line: str) -> Path:
    assert line.startswith("paramserver: the script's files ("), line
    return cluster.folder / line.rpartition(" are in ")[2]


def test_each_job_gets_its_own_folder_and_the_project_stays_as_it_is(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    team = Team(cluster)
    team.start_worker()
    monkeypatch.setattr(cluster, "folder", team.project)
    status, line = team.launch("train.py")
    first = folder_in(cluster, line)
    assert (status, first.parent, names(first)) == (0, team.project / "runs/train", WRITTEN)
    assert (first / "results.log").read_text() == "experiment\n"
    assert (team.project / "train.py").read_text() == SCRIPT
    model = (first / "model.pt").read_bytes()

    # The same job finds its files again.
    assert team.launch("train.py") == (0, line)
    assert (first / "results.log").read_text() == "experiment\n" * 2
    assert (first / "model.pt").read_bytes() == model

    # It also finds what the user has added, even if the server has lost the job.
    write(first, {"results.log": "my note\n"})
    assert cluster.run("cli", "delete", "train.py", "--server", team.control.address)[0] == 0
    assert team.launch("train.py") == (0, line)
    assert (first / "results.log").read_text() == "my note\nexperiment\n"

    write(team.project, {"settings.yaml": "edited"})
    second = folder_in(cluster, team.launch("train.py")[1])
    assert second != first
    assert (first / "model.pt").read_bytes() == model != (second / "model.pt").read_bytes()
    assert (team.project / "runs/train/files").resolve() == second
    (team.project / "settings.yaml").unlink()
    assert team.launch("train.py") == (0, line)
    assert (first / "model.pt").read_bytes() == model
    # The folder can still become the run directory of the same script on this machine.
    assert cluster.run("cli", "launch", "--processes", "1", "train.py")[0] == 0, cluster.logs()
    assert names(second) == WRITTEN


def test_files_that_the_client_cannot_write_are_fetched_by_the_same_command_without_a_worker(cluster: Cluster) -> None:
    team = Team(cluster)
    worker = team.start_worker()
    words = "launch", "--server", team.control.address, team.script
    limit = f"import resource, sys; resource.setrlimit(resource.RLIMIT_FSIZE, (10**6, 10**6)); sys.argv[1:] = {words}"
    assert cluster.popen("-c", f"{limit}; from paramserver.cli import main; main()").wait(DEADLINE_S) == 2
    assert "File too large. The server still has them" in cluster.logs()
    assert not [*(cluster.folder / "runs/train").iterdir()]
    worker.terminate()
    worker.wait(DEADLINE_S)
    status, line = team.launch(team.script)
    assert (status, (folder_in(cluster, line) / "model.pt").stat().st_size) == (0, 3_000_000)


def test_files_of_a_detached_job_are_fetched_before_it_runs_with_an_edited_project(cluster: Cluster) -> None:
    team = Team(cluster)
    team.start_worker()
    assert team.launch("--detach", team.script)[0] == 0
    until(lambda: team.control.status().state == "done", "the end of the job")
    write(team.project, {"settings.yaml": "edited"})
    assert team.launch(team.script)[0] == 0
    assert len({file.read_bytes() for file in cluster.folder.glob("runs/train/files-*/model.pt")}) == 2


def test_files_that_the_server_cannot_save_fail_the_job_and_come_from_their_worker_next_time(cluster: Cluster) -> None:
    team = Team(cluster)
    team.start_worker()
    resource.prlimit(team.control.process.pid, resource.RLIMIT_FSIZE, (10**6, resource.RLIM_INFINITY))
    status, line = team.launch(team.script)
    assert status == 1
    assert "have not come back: the server cannot save the files of the job: File too large" in line
    assert not [*cluster.folder.glob("state/files/*returned*")]
    (kept,) = cluster.folder.glob("cache/**/model.pt")
    model = kept.read_bytes()
    assert line.endswith(f" in {kept.parent}")
    resource.prlimit(team.control.process.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
    status, line = team.launch(team.script)
    assert (status, (folder_in(cluster, line) / "model.pt").read_bytes()) == (0, model)
    assert (folder_in(cluster, line) / "results.log").read_text() == "experiment\n"
    assert not kept.exists()


def test_a_worker_that_is_killed_before_its_upload_ends_returns_the_files_without_running_the_script_again(
    cluster: Cluster,
) -> None:
    team = Team(cluster)
    write(team.project, {"train.py": SCRIPT + "open('model.pt', 'ab').truncate(300_000_000)"})
    worker = team.start_worker()
    launch = cluster.start("cli", "launch", "--server", team.control.address, team.script)
    until(lambda: [*cluster.folder.glob("state/files/.*returned*")], "the upload")
    signal_family(worker, signal.SIGKILL)
    team.start_worker("restarted")
    assert launch.wait(DEADLINE_S) == 0, cluster.logs()
    assert (cluster.folder / "runs/train/files/results.log").read_text() == "experiment\n"
    assert "stay behind" not in cluster.logs()


def test_a_script_that_misses_an_earlier_file_is_told_where_it_is_and_gets_it_with_continue_from(
    cluster: Cluster,
) -> None:
    team = Team(cluster)
    team.start_worker()
    first = folder_in(cluster, team.launch(team.script)[1])
    first_id = team.control.status().job_id
    write(team.project, {"train.py": "open('copy.pt', 'wb').write(open('model.pt', 'rb').read())"})
    status, line = team.launch(team.script)
    assert (status, f"model.pt is in {first.relative_to(cluster.folder)}, but" in line) == (1, True), line
    # The cluster refuses tracebacks in its logs.
    (cluster.folder / "3-cli.log").unlink()
    # Neither another job's folder nor other arguments get in the way.
    write(cluster.folder / "runs/train/files-000000-00000000", {"model.pt": "other"})
    second = folder_in(cluster, team.launch("--continue-from", first_id, team.script, "--longer")[1])
    assert (second / "copy.pt").read_bytes() == (first / "model.pt").read_bytes()


def test_damaged_files_do_not_block_the_same_command(cluster: Cluster) -> None:
    team = Team(cluster)
    team.start_worker()
    assert team.launch("--detach", team.script)[0] == 0
    until(lambda: team.control.status().state == "done", "the end of the job")
    os.truncate(*cluster.folder.glob("state/files/*.returned"), 10**6)
    status, line = team.launch(team.script)
    assert (status, (folder_in(cluster, line) / "model.pt").stat().st_size) == (0, 3_000_000)


def test_the_quota_limits_the_files_of_a_named_key(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    team = Team(cluster, "--quota", "0.002")
    team.start_worker()
    key = KeyServiceStub(team.control.channel).AddKey(pb.AddKeyRequest(name="alice", role="member")).key
    monkeypatch.setenv("PARAMSERVER_KEY", key)
    status, line = team.launch(team.script)
    assert (status, "the key alice has room for at most 2.0 MB" in line) == (1, True), line


def test_export_writes_only_to_an_empty_folder_and_says_if_the_files_were_deleted(cluster: Cluster) -> None:
    team = Team(cluster, "--keep-jobs", "1")
    team.start_worker()

    def run(name: str) -> None:
        assert team.launch("--detach", "--name", name, team.script)[0] == 0
        with Client(team.control.address) as client:
            until(lambda: client.status(name).state == "done", "the end of the job")

    def export(folder: str) -> tuple[int, str]:
        return cluster.run("cli", "export", "first", "--server", team.control.address, "--out", folder)

    run("first")
    status, text = export("project")
    assert (status, "project is not empty" in text) == (2, True)
    assert export("new")[0] == 0
    assert "model.pt" in names(cluster.folder / "new")
    run("second")
    run("third")
    status, text = export("late")
    assert (status, "has deleted the files of job first" in text) == (2, True), text


def test_a_run_with_hosts_keeps_its_files_for_the_same_command(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(project := cluster.folder / "project", {"train.py": SCRIPT})
    monkeypatch.setattr(cluster, "folder", project)
    words = "launch", "--hosts", "localhost", "--processes", "1", "train.py"
    status, text = cluster.run("cli", *words)
    assert status == 0, text
    folder = folder_in(cluster, text.splitlines()[-1])
    model = (folder / "model.pt").read_bytes()
    assert not (project / "runs/train/state/files").exists()
    assert cluster.run("cli", *words)[0] == 0
    assert (folder / "model.pt").read_bytes() == model
    assert (project / "train.py").read_text() == SCRIPT
    assert not (project / "model.pt").exists()


def test_a_run_with_hosts_keeps_the_files_that_could_not_be_written(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(project := cluster.folder / "project", {"train.py": SCRIPT})
    monkeypatch.setattr(cluster, "folder", project)
    words = "launch", "--hosts", "localhost", "--processes", "1", "train.py"
    folder = folder_in(cluster, cluster.run("cli", *words)[1].splitlines()[-1])
    shutil.rmtree(folder)
    folder.touch()
    assert cluster.run("cli", *words)[0] == 2
    folder.unlink()
    for file in project.glob("runs/train/state/files/*"):
        # The server removes files of unknown jobs after some minutes.
        os.utime(file, (0, 0))
    assert cluster.run("cli", *words)[0] == 0
    assert (folder / "results.log").read_text() == "experiment\n" * 2


def test_a_worker_without_accept_code_runs_no_script(cluster: Cluster) -> None:
    team = Team(cluster)
    cluster.start("worker", "--server", team.control.address, "--base", ".")
    status, line = team.launch(team.script)
    assert (status, "only a worker that was started with --accept-code runs scripts" in line) == (1, True), line
    assert not [*cluster.folder.rglob("model.pt")]


def test_a_failed_version_leaves_the_link_at_the_earlier_files(cluster: Cluster) -> None:
    pytest.importorskip("torch")
    team = Team(cluster)
    team.start_worker()
    first = folder_in(cluster, team.launch(team.script)[1])
    joins = "import torch, paramserver.torch\nparamserver.torch.join(torch.nn.Linear(1, 1))\n"
    write(team.project, {"train.py": joins + "open('model.pt', 'w')\nraise SystemExit(3)"})
    status, line = team.launch(team.script)
    assert status == 3
    assert "the script's files (model.pt)" in line
    assert line.endswith("runs/train/files still holds the files of an earlier run")
    assert first.with_name("files").samefile(first)
