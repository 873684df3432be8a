"""An interrupted run waits until its server has saved, and says so if that fails."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from paramserver.launch.local.processes import STOP_GRACE_S
from paramserver.server.jobs.durability.clean_stop import STOP_TIMEOUT_S
from paramserver.snapshots.files import newest_snapshots
from tests.support.processes.cluster import DEADLINE_S, subprocess_env, until
from tests.support.workloads.launched_kinds import STEPS, Project

PROGRAM = "-m paramserver.cli launch --processes 2 fit.py"
JOB_FILE = "-m paramserver.cli launch job.toml"
PYTORCH = "-m paramserver.cli launch --processes 2 train.py"
TWO_SERVERS = "-m paramserver.cli train job.toml --servers 2 --workers 1"

LOCAL_CLUSTER = """
import paramserver as ps
from pace import note_step

with ps.LocalCluster(workers=0, state="state") as cluster:
    server = ps.connect(cluster.address, "a", init={"w": 0.0}, workers=1, rank=0, steps=2000, learning_rate=1)
    with server:
        for step in server.steps():
            note_step()
            server.push({"w": 1.0})
"""


class Commands(Project):
    """A project, and the commands that run in it."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        (folder / "local.py").write_text(LOCAL_CLUSTER, encoding="utf-8")
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, command: str, **variables: str) -> subprocess.Popen[bytes]:
        environment = subprocess_env(str(self.disk)) | variables
        with (self.folder / "logs/output").open("ab") as output:
            words = [sys.executable, *command.split()]
            self.processes.append(subprocess.Popen(words, cwd=self.folder, env=environment, stderr=output))
        return self.processes[-1]

    def train_a_little(self, command: str, **variables: str) -> subprocess.Popen[bytes]:
        if command == PYTORCH:
            pytest.importorskip("torch")
        self.slow.touch()
        process = self.start(command, **variables)
        until(lambda: self.steps() > 8, "some steps")
        return process

    def output(self) -> str:
        return (self.folder / "logs/output").read_text(encoding="utf-8")


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Commands]:
    project = Commands(tmp_path)
    yield project
    for process in project.processes:
        process.kill()
        process.wait()
    print(project.output())


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(PROGRAM, marks=pytest.mark.ci),
        *(pytest.param(each, marks=pytest.mark.long) for each in (JOB_FILE, PYTORCH, TWO_SERVERS, "local.py")),
    ],
)
def test_a_slow_save_outlasts_a_repeated_sigterm_and_loses_no_step(project: Commands, command: str) -> None:
    process = project.train_a_little(command)
    project.hold.touch()
    reached = project.steps()
    process.send_signal(signal.SIGINT if command == "local.py" else signal.SIGTERM)
    until(lambda: "second Ctrl-C" in project.output(), "the notice")
    process.terminate()
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(STOP_GRACE_S)
    assert not [*project.folder.glob("runs/*/theta.*")]
    project.hold.unlink()
    assert process.wait(DEADLINE_S) != 0

    project.slow.unlink()
    before = project.steps()
    process = project.start(command)
    # Wait for the start separately: on a busy machine, importing PyTorch takes most of a deadline.
    until(lambda: project.steps() > before, "the run to continue")
    assert process.wait(DEADLINE_S) == 0
    # The step that was interrupted is computed again, and a job may try its model first.
    assert project.steps() - before <= STEPS - reached + 3


@pytest.mark.long
def test_a_second_ctrl_c_ends_the_wait_and_names_the_saved_step(project: Commands) -> None:
    process = project.train_a_little(PROGRAM)
    project.hold.touch()
    process.send_signal(signal.SIGINT)
    until(lambda: "second Ctrl-C" in project.output(), "the notice")
    process.send_signal(signal.SIGINT)
    assert process.wait(DEADLINE_S) == 130
    assert "The last saved step is 0" in project.output()
    assert "continues from the saved state" not in project.output()


@pytest.mark.long
@pytest.mark.parametrize("command", [PROGRAM, JOB_FILE, TWO_SERVERS])
def test_a_failed_save_is_reported_with_the_saved_step(project: Commands, command: str) -> None:
    process = project.train_a_little(command)
    project.full.touch()
    process.terminate()
    assert process.wait(DEADLINE_S) == 143
    assert "No space left on device" in project.output()
    assert "The last saved step is 0" in project.output()


@pytest.mark.long
def test_the_other_ranks_stay_until_rank_0_has_saved(project: Commands) -> None:
    other = project.start(JOB_FILE, RANK="1", WORLD_SIZE="2")
    first = project.train_a_little(JOB_FILE, RANK="0", WORLD_SIZE="2")
    project.hold.touch()
    for process in (other, first):
        process.terminate()
    with pytest.raises(subprocess.TimeoutExpired):
        other.wait(2 * STOP_GRACE_S)
    project.hold.unlink()
    assert first.wait(DEADLINE_S) == other.wait(DEADLINE_S) == 143


@pytest.mark.long
@pytest.mark.parametrize("to_all", [False, True])
def test_two_servers_wait_for_a_disk_that_stalls(project: Commands, to_all: bool) -> None:
    process = project.train_a_little(TWO_SERVERS)
    project.hold.touch()
    servers = [child for child in psutil.Process(process.pid).children() if "--state" in child.cmdline()]
    process.terminate()
    for server in servers if to_all else ():
        server.terminate()
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(STOP_TIMEOUT_S + 7)
    project.hold.unlink()
    assert process.wait(DEADLINE_S) == 143
    [state] = project.folder.glob("runs/*/state")
    assert newest_snapshots(state)[0].version >= 7
