"""A launched script has a defined end, and continues a saved run only if it is the same run."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.scripts.runner import launch_env

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

# Each test starts PyTorch several times.
pytestmark = pytest.mark.timeout(600)


class Project:
    """A folder with the script, and the outcome of the last command in it."""

    def __init__(self, folder: Path, folds: int = 1) -> None:
        self.folder, self._folds = folder, folds
        folder.mkdir(exist_ok=True)
        shutil.copy(Path(__file__).with_name("folds.py"), folder)
        self.set_scale(1)

    def set_scale(self, scale: int) -> None:
        (self.folder / "settings.json").write_text(json.dumps({"folds": self._folds, "scale": scale}), encoding="utf-8")

    def launch(self, *options: str, processes: int = 1, status: int = 0, **variables: str) -> list[str]:
        command = "-m", "paramserver.cli", "launch", "--processes", str(processes), *options
        return self.run(*command, status=status, **variables)

    def run(self, *command: str, status: int = 0, **variables: str) -> list[str]:
        """Return the results that the script has printed."""
        environment = launch_env() | {"OMP_NUM_THREADS": "1"} | variables
        done = subprocess.run(
            [sys.executable, *command, "folds.py"], cwd=self.folder, env=environment, capture_output=True, timeout=280
        )
        lines, self.errors = done.stdout.decode().splitlines(), done.stderr.decode()
        assert done.returncode == status, self.errors
        self.steps = [line.removeprefix("step ") for line in lines if line.startswith("step ")]
        return [line for line in lines if line.startswith("result ")]


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    results = Project(tmp_path_factory.mktemp("alone"), folds=2).run()
    assert len({line.split(maxsplit=2)[2] for line in results}) == 2
    return results


@pytest.mark.ci
def test_another_process_saves_if_the_main_one_dies_in_the_last_validation_or_after_the_loop(
    tmp_path: Path, alone: list[str]
) -> None:
    project = Project(tmp_path, folds=2)
    results = project.launch(processes=2, DISTURB="die@validation 0 2,die@after 1")
    assert project.errors.count("killed by signal 9") == 2
    assert [*dict.fromkeys(results)] == alone
    assert [(tmp_path / f"fold-{fold}.txt").read_text(encoding="utf-8") for fold in (0, 1)] == [
        line.split(maxsplit=2)[2] for line in alone
    ]


@pytest.mark.ci
def test_ctrl_c_in_a_later_fold_saves_and_the_same_command_continues(tmp_path: Path, alone: list[str]) -> None:
    project = Project(tmp_path, folds=2)
    project.launch(status=130, DISTURB="interrupt@step 1 1", PAUSE_S="0.3", KEEPS_BEST="1")
    assert project.launch() == alone
    assert "1 1" not in project.steps
    assert all(each.startswith("1 ") for each in project.steps)


@pytest.mark.long
def test_a_typo_after_a_break_costs_no_training(tmp_path: Path) -> None:
    project = Project(tmp_path)
    expected = project.run(BREAK_AT="1")
    project.launch(status=1, BREAK_AT="1", DISTURB="raise@after 0")
    assert "ValueError: planted" in project.errors
    with (tmp_path / "folds.py").open("a", encoding="utf-8") as file:
        file.write("# mended\n")
    project.launch(status=1, DISTURB="raise@step 0 0")
    [earlier] = re.findall(r"a new run begins, because folds.py has changed.*--continue-from (\w+)", project.errors)
    assert (project.launch("--continue-from", earlier), project.steps) == (expected, [])


@pytest.mark.long
def test_an_exception_in_the_loop_does_not_finish_the_run(tmp_path: Path, alone: list[str]) -> None:
    project = Project(tmp_path)
    project.launch(status=1, DISTURB="raise@validation 0 1")
    assert project.launch() == alone[:1]


@pytest.mark.long
def test_a_finished_run_is_reused_only_for_the_same_settings_data_and_length(tmp_path: Path, alone: list[str]) -> None:
    project = Project(tmp_path)
    assert project.launch() == alone[:1]
    assert (project.launch(), project.steps) == (alone[:1], [])
    assert "nothing is trained" in project.errors
    assert project.launch(EPOCHS="4") == Project(tmp_path / "longer").run(EPOCHS="4")
    assert project.steps == [f"0 {step}" for step in range(12, 16)]
    for variables, cause in (({"EPOCHS": "2"}, "the number of epochs is 2"), ({"SHIFT": "1"}, "the data has changed")):
        project.launch(**variables)
        assert (project.steps[0], cause in project.errors) == ("0 0", True), project.errors
    project.set_scale(2)
    assert project.launch() != alone[:1]
    assert "settings.json has changed" in project.errors
    (tmp_path / "other.json").write_text('{"folds": 1, "scale": 1}', encoding="utf-8")
    assert project.launch(SETTINGS="other.json") == alone[:1]
    assert "the script now reads other.json" in project.errors


@pytest.mark.long
def test_a_killed_loader_a_hang_and_sigterm_only_restart_the_process(tmp_path: Path, alone: list[str]) -> None:
    project, faults = Project(tmp_path), "die@loader,hang@step 0 5,term@step 0 8"
    assert project.launch("--hang-limit", "30", LOADERS="1", DISTURB=faults) == alone[:1]
    assert "no progress at step 6" in project.errors
    assert project.steps[-4:] == [f"0 {step}" for step in range(8, 12)]
    assert project.steps[-5] == "0 7"
    assert project.steps.count("0 8") == 1


@pytest.mark.long
def test_a_worker_without_the_project_runs_it_and_the_files_come_back(tmp_path: Path, alone: list[str]) -> None:
    project, cluster = Project(tmp_path / "project", folds=2), Cluster(tmp_path)
    (tmp_path / "empty").mkdir()
    try:
        control = cluster.server()
        cluster.start("worker", "--server", control.address, "--base", "empty", "--accept-code")
        assert project.run("-m", "paramserver.cli", "launch", "--server", control.address) == alone
    finally:
        cluster.end()
    (returned,) = project.folder.rglob("fold-1.txt")
    assert returned == (project.folder / "runs/folds/files/fold-1.txt").resolve()
    assert returned.read_text(encoding="utf-8") == alone[1].split(maxsplit=2)[2]


@pytest.mark.long
def test_settings_that_are_edited_while_a_job_waits_make_another_job(tmp_path: Path, alone: list[str]) -> None:
    project, cluster = Project(tmp_path / "project"), Cluster(tmp_path)
    try:
        launch = "-m", "paramserver.cli", "launch", "--server", (address := cluster.server().address)
        project.set_scale(2)
        project.run(*launch, "--detach")
        (project.folder / "train.log").touch()
        project.run(*launch, "--detach")
        assert "another job" not in project.errors
        project.set_scale(1)
        project.run(*launch, "--detach")
        assert "another job, because settings.json has changed" in project.errors
        cluster.start("worker", "--server", address, "--accept-code", "--processes", "1")
        assert project.run(*launch) == alone[:1]
        # The first job has ended too, and its files are fetched before the same id runs again.
        project.set_scale(3)
        project.run(*launch, "--detach")
        assert "another job" not in project.errors
        results = {file.read_text(encoding="utf-8") for file in project.folder.glob("runs/folds/files-*/fold-0.txt")}
        assert sorted(result in alone[0] for result in results) == [False, True]
    finally:
        cluster.end()


@pytest.mark.long
def test_the_files_of_a_failed_script_come_back_and_never_replace_newer_ones(tmp_path: Path) -> None:
    project, cluster = Project(tmp_path / "project", folds=2), Cluster(tmp_path)
    script, result = project.folder / "folds.py", project.folder / "runs/folds/files/fold-0.txt"
    script.write_text(
        script.read_text(encoding="utf-8").replace('disturb(f"after {fold}")', "assert not fold"), "utf-8"
    )
    try:
        launch = "-m", "paramserver.cli", "launch", "--server", (address := cluster.server().address)
        cluster.start("worker", "--server", address, "--accept-code", "--processes", "1")
        [line] = project.run(*launch, status=1)
        assert line.endswith(result.read_text(encoding="utf-8"))
        result.write_text("newer", encoding="utf-8")
        # Now the script fails before `join`, so it returns nothing.
        (project.folder / "settings.json").write_text("{", encoding="utf-8")
        project.run(*launch, status=1)
        assert result.read_text(encoding="utf-8") == "newer"
    finally:
        cluster.end()
