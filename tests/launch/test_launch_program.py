"""`paramserver launch` with a program on one machine, alone and under other launchers."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import numpy as np
import psutil
import pytest
from safetensors.numpy import load_file

import paramserver as ps
from tests.support.processes.cluster import DEADLINE_S, has_ended, subprocess_env, until
from tests.support.workloads.launched_regression import PROGRAM, held_processes, plain_loop, saved_bits

LAUNCH = [sys.executable, "-m", "paramserver.cli", "launch"]

#: θ is the number of pushes, times `UNIT`.
COUNTING = """
import sys
import paramserver as ps

UNIT = 1.0
with ps.connect(init={"w": 0.0}, steps=5, learning_rate=1) as server:
    for step in server.steps():
        server.push({"w": -UNIT})
"""

Start = Callable[..., "subprocess.Popen[bytes]"]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start the command in the test's folder. The output of all commands goes to the file `output` there."""
    processes = []

    def start(*words: str, under: Sequence[str] = (), **variables: str) -> subprocess.Popen[bytes]:
        with (tmp_path / "output").open("ab") as output:
            command = [*under, *LAUNCH, *words]
            environment = subprocess_env() | variables
            processes.append(subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=output, stderr=output))
        return processes[-1]

    (tmp_path / "fit.py").write_text(PROGRAM, encoding="utf-8")
    yield start
    for process in processes:
        process.kill()
        process.wait()


def launch(folder: Path, code: str, *options: str) -> subprocess.CompletedProcess[str]:
    (folder / "count.py").write_text(code, encoding="utf-8")
    command = [*LAUNCH, *options, "count.py"]
    return subprocess.run(
        command, cwd=folder, env=subprocess_env(), capture_output=True, encoding="utf-8", timeout=DEADLINE_S
    )


def total(folder: Path) -> float:
    return float(np.frombuffer(saved_bits(folder / "runs/count"))[0])


@pytest.mark.ci
def test_the_bits_are_those_of_numpy_after_a_worker_the_server_and_the_launcher_were_killed(
    start: Start, tmp_path: Path
) -> None:
    words = "--processes", "4", "--run", "run", "fit.py", str(tmp_path)
    for step in (10, 20, 30):
        (tmp_path / f"hold-{step}").touch()
    launcher = start(*words)
    until(lambda: len(held_processes(tmp_path, 10)) == 4, "step 10")
    with ps.Client(f"@{tmp_path}/run/logs/server.address") as client:
        assert client.checkpoint().version == 10
    os.kill(held_processes(tmp_path, 10, rank=2)[0], signal.SIGKILL)
    (tmp_path / "hold-10").unlink()

    until(lambda: len(held_processes(tmp_path, 20)) == 4, "step 20")
    [server] = [each for each in psutil.Process(launcher.pid).children() if "paramserver.server" in each.cmdline()]
    server.kill()
    (tmp_path / "hold-20").unlink()

    until(lambda: len(held_processes(tmp_path, 30)) == 4, "step 30")
    children = psutil.Process(launcher.pid).children()
    launcher.kill()
    until(lambda: all(map(has_ended, children)), "the end of all processes")
    (tmp_path / "hold-30").unlink()
    status = start(*words).wait(DEADLINE_S)

    output = (tmp_path / "output").read_text(encoding="utf-8")
    assert status == 0, output
    assert saved_bits(tmp_path / "run") == plain_loop(4)
    for rank in range(4):
        assert f"rank {rank} of 4 has {plain_loop(4).hex()}\n" in output
    assert "rank 2 was killed by signal 9; it is restarted" in output
    assert "from version 20 to the saved version 10, so the next step is step 10" in output
    assert "continuing at step 10" in output
    assert output.count("To start a new run") == 1, "the second command says so, and no restarted rank"


@pytest.mark.ci
def test_the_command_shows_the_progress_and_ends_with_the_loss(start: Start, tmp_path: Path) -> None:
    waiting = "while step == 3 and not os.path.exists('go'): time.sleep(0.01)\n        server.push"
    code = COUNTING.replace("import sys", "import os, time").replace("server.push", waiting)
    (tmp_path / "count.py").write_text(code.replace("-UNIT}", "-UNIT}, loss=2.0**-step"), encoding="utf-8")
    launcher = start("count.py")
    until(lambda: "step 3/5  recent loss 0.25" in (tmp_path / "output").read_text(encoding="utf-8"), "the progress")
    (tmp_path / "go").touch()
    assert launcher.wait(DEADLINE_S) == 0
    last = (tmp_path / "output").read_text(encoding="utf-8").splitlines()[-1]
    assert last.startswith("paramserver: done       step 5/5  recent loss 0.0625")


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("orterun") and not shutil.which("prterun"), reason="needs Open MPI")
def test_the_bits_are_those_of_numpy_under_mpirun(start: Start, tmp_path: Path) -> None:
    mpirun = ["mpirun", "--allow-run-as-root", "--oversubscribe", "-n", "2"]
    words = "--processes", "2", "--run", "run", "fit.py", str(tmp_path)
    (tmp_path / "hold-10").touch()
    launcher = start(*words, under=mpirun)
    until(lambda: len(held_processes(tmp_path, 10)) == 4, "step 10")
    os.kill(held_processes(tmp_path, 10, rank=3)[0], signal.SIGKILL)
    (tmp_path / "hold-10").unlink()
    assert launcher.wait(DEADLINE_S) == 0, (tmp_path / "output").read_text(encoding="utf-8")
    assert saved_bits(tmp_path / "run") == plain_loop(4)


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("orterun") and not shutil.which("prterun"), reason="needs Open MPI")
def test_ctrl_c_under_mpirun_saves_the_parameters(start: Start, tmp_path: Path) -> None:
    # By default, mpirun leaves only one second for that, which a busy machine may miss.
    mpirun = ["mpirun", "--allow-run-as-root", "--oversubscribe", "--mca", "odls_base_sigkill_timeout", "4", "-n", "3"]
    (tmp_path / "hold-10").touch()
    launcher = start("--run", "run", "fit.py", str(tmp_path), under=mpirun)
    until(lambda: len(held_processes(tmp_path, 10)) == 3, "step 10")
    launcher.send_signal(signal.SIGINT)
    launcher.wait(DEADLINE_S)
    assert json.loads((tmp_path / "run/result.json").read_bytes())["version"] == 10


@pytest.mark.long
def test_a_run_that_was_stopped_from_outside_continues(start: Start, tmp_path: Path) -> None:
    words = "--processes", "3", "--run", "run", "fit.py", str(tmp_path)
    (tmp_path / "hold-10").touch()
    launcher = start(*words)
    until(lambda: len(held_processes(tmp_path, 10)) == 3, "step 10")
    with ps.Client(f"@{tmp_path}/run/logs/server.address") as client:
        assert client.stop() == 10
    (tmp_path / "hold-10").unlink()
    assert launcher.wait(DEADLINE_S) == start(*words).wait(DEADLINE_S) == 0
    assert saved_bits(tmp_path / "run") == plain_loop(3)


@pytest.mark.long
def test_a_run_that_has_stopped_itself_stays_as_it_is(tmp_path: Path) -> None:
    code = COUNTING + "        if step == 2:\n            server.stop()\n"
    first_words = [line.split()[1] for line in launch(tmp_path, code).stderr.splitlines()[1:]]
    assert [word for word in first_words if word != "train"] == ["θ", "done"]
    assert "this run has already ended" in launch(tmp_path, code, "--keep-finished").stderr
    assert total(tmp_path) == 3
    [kept] = tmp_path.glob("runs/count/programs/*/result/result.json")
    assert json.loads(kept.read_bytes())["status"] == "done"


@pytest.mark.long
def test_a_rank_is_not_restarted_with_edited_code(start: Start, tmp_path: Path) -> None:
    (tmp_path / "hold-10").touch()
    launcher = start("--processes", "3", "fit.py", str(tmp_path))
    until(lambda: len(held_processes(tmp_path, 10)) == 3, "step 10")
    (tmp_path / "fit.py").write_text(PROGRAM.replace("[1, 2, 3]", "[4, 5, 6]"), encoding="utf-8")
    os.kill(held_processes(tmp_path, 10, rank=1)[0], signal.SIGKILL)
    assert launcher.wait(DEADLINE_S) == 1
    assert "fit.py has changed" in (tmp_path / "output").read_text(encoding="utf-8")


@pytest.mark.long
def test_an_edited_module_on_a_changed_path_does_not_get_the_old_result(tmp_path: Path) -> None:
    code = COUNTING.replace("UNIT = 1.0", "sys.path.insert(0, 'lib'); from units import UNIT")
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib/units.py").write_text("UNIT = 1.0", encoding="utf-8")
    assert launch(tmp_path, code).returncode == 0
    (tmp_path / "lib/units.py").write_text("UNIT = 20.0", encoding="utf-8")
    edited = launch(tmp_path, code, "--keep-finished")
    assert (edited.returncode, "the module units has changed" in edited.stderr) == (1, True)
    assert (launch(tmp_path, code).returncode, total(tmp_path)) == (0, 100)


@pytest.mark.long
def test_tasks_of_srun_continue_after_the_first_was_killed(start: Start, tmp_path: Path) -> None:
    def task(number: int) -> subprocess.Popen[bytes]:
        words = "--run", "run", "fit.py", str(tmp_path)
        return start(*words, SLURM_PROCID=str(number), SLURM_STEP_NUM_TASKS="3")

    (tmp_path / "hold-10").touch()
    first, *others = map(task, range(3))
    until(lambda: len(held_processes(tmp_path, 10)) == 3, "step 10")
    first.kill()
    (tmp_path / "hold-10").unlink()
    statuses = [each.wait(DEADLINE_S) for each in (task(0), *others)]
    assert statuses == [0, 0, 0], (tmp_path / "output").read_text(encoding="utf-8")
    assert saved_bits(tmp_path / "run") == plain_loop(3)


@pytest.mark.long
def test_tasks_with_different_arguments_are_refused(start: Start, tmp_path: Path) -> None:
    (tmp_path / "hold-10").touch()
    words = "--run", "run", "fit.py", str(tmp_path)
    tasks = [start(*words, RANK="0", WORLD_SIZE="2"), start(*words, "more", RANK="1", WORLD_SIZE="2")]
    assert [each.wait(DEADLINE_S) for each in tasks] == [2, 1]
    assert "task 1 of the launcher differs from task 0" in (tmp_path / "output").read_text(encoding="utf-8")


@pytest.mark.long
def test_ctrl_c_saves_the_parameters_and_the_same_command_loses_no_step(start: Start, tmp_path: Path) -> None:
    words = "--processes", "3", "--run", "run", "fit.py", str(tmp_path)
    (tmp_path / "hold-10").touch()
    launcher = start(*words)
    until(lambda: len(held_processes(tmp_path, 10)) == 3, "step 10")
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait(DEADLINE_S) == 130
    result = json.loads((tmp_path / "run/result.json").read_bytes())
    assert (result["status"], result["version"]) == ("interrupted", 10)
    assert saved_bits(tmp_path / "run") != plain_loop(3)
    (tmp_path / "hold-10").unlink()
    assert start(*words).wait(DEADLINE_S) == 0
    assert "continuing at step 10" in (tmp_path / "output").read_text(encoding="utf-8")
    assert saved_bits(tmp_path / "run") == plain_loop(3)


@pytest.mark.ci
def test_an_edited_program_is_a_new_run_and_undoing_the_edit_brings_the_old_one_back(tmp_path: Path) -> None:
    first = launch(tmp_path, COUNTING)
    lines = [line for line in first.stderr.splitlines()[1:] if not line.startswith("paramserver: train ")]
    assert lines[0] == "paramserver: θ after 5 updates is in runs/count/theta.npz"
    assert [line.split()[1:4] for line in lines[1:]] == [["done", "step", "5/5"]]
    assert "loss" not in first.stderr
    assert total(tmp_path) == 5

    edited = launch(tmp_path, COUNTING.replace("UNIT = 1.0", "UNIT = 2.0"))
    assert "a new run begins, because count.py has changed" in edited.stderr
    assert total(tmp_path) == 10

    failed = launch(tmp_path, "raise ValueError")
    assert (failed.returncode, total(tmp_path)) == (1, 10)
    assert "still hold the result of an earlier run" in failed.stderr

    (tmp_path / "data.csv").touch()
    undone = launch(tmp_path, COUNTING, "--keep-finished")
    assert "this run has already ended" in undone.stderr
    assert "modified since this program last ran: data.csv. " in undone.stderr
    assert total(tmp_path) == 5


@pytest.mark.ci
@pytest.mark.parametrize("last_line", ["", "typo"], ids=["from the server", "from a snapshot"])
def test_the_result_has_the_order_of_init(tmp_path: Path, last_line: str) -> None:
    launch(tmp_path, COUNTING.replace('{"w"', '{"z": 1.0, "a": 2.0, "w"') + last_line)
    [file] = tmp_path.glob("runs/count/programs/*/result/theta.npz")
    with np.load(file) as theta:
        assert list(theta.items()) == [("z", -4), ("a", -8), ("w", 5)]


WITH_TABLE = COUNTING.replace("steps=5", 'tables={"t": ps.Table(1)}, steps=5').replace(
    "-UNIT", '-UNIT, "t": ([7], [[-1.0]])'
)


@pytest.mark.long
@pytest.mark.parametrize("code", [COUNTING, WITH_TABLE], ids=["dense", "table"])
@pytest.mark.parametrize("last_line", ["", "typo"])
def test_the_advice_for_a_new_run_starts_it_from_the_old_result(tmp_path: Path, code: str, last_line: str) -> None:
    launch(tmp_path, code + last_line)
    [init] = re.findall(r"pass init=(\S+)", launch(tmp_path, code.replace("steps=5", "steps=1")).stderr)
    done = launch(tmp_path, "import numpy as np, safetensors.numpy" + code.replace('{"w": 0.0}', init))
    assert (done.returncode, total(tmp_path)) == (0, 10), done.stderr
    if code == WITH_TABLE:
        assert load_file(tmp_path / "runs/count/theta.safetensors")["t.rows"].tolist() == [[10]]


@pytest.mark.long
@pytest.mark.timeout(300)  # thirteen launches, each of which starts three processes
def test_every_trained_version_stays_and_failures_never_replace_the_result(tmp_path: Path) -> None:
    def versions() -> set[Path]:
        return {folder for folder in (tmp_path / "runs/count/programs").iterdir() if folder.is_dir()}

    launch(tmp_path, COUNTING + "# older")
    [older] = versions()
    launch(tmp_path, COUNTING)
    for number in range(5):
        assert "deleting" not in launch(tmp_path, COUNTING.replace("-UNIT", f"typo{number}")).stderr
    assert older in versions()
    assert len(versions()) == 3

    for number in range(5):
        launch(tmp_path, COUNTING + f"        assert step < 2, {number}")
    assert older in versions()
    assert (len(versions()), total(tmp_path)) == (7, 5)
    assert "this run has already ended" in launch(tmp_path, COUNTING, "--keep-finished").stderr


@pytest.mark.long
def test_modified_files_are_named_until_the_program_has_trained_with_them(tmp_path: Path) -> None:
    code = COUNTING.replace("server.push", "assert step < len(open('data').read()); server.push") + "open('own', 'w')"
    (tmp_path / "data").write_text("ab")
    assert "modified since" not in launch(tmp_path, code).stderr
    (tmp_path / "data").write_text("cd")
    for _ in range(2):
        assert "last ran: data. " in launch(tmp_path, code).stderr
    (tmp_path / "data").write_text("abcde")
    assert launch(tmp_path, code).returncode == 0
    assert "modified since" not in launch(tmp_path, code).stderr


@pytest.mark.long
@pytest.mark.parametrize("durability", ["snapshot", "none"])
def test_an_interruption_replaces_the_result_only_after_an_update(tmp_path: Path, durability: str) -> None:
    code = COUNTING.replace("steps=5", f"steps=5, durability={durability!r}").replace("sys", "os, time")
    launch(tmp_path, code)
    for step, expected in ((0, 5), (2, 2)):
        interrupt = f"if step == {step}: os.kill(os.getppid(), 15); time.sleep(99)\n        server.push"
        assert launch(tmp_path, code.replace("server.push", interrupt)).returncode == 143
        assert total(tmp_path) == expected


@pytest.mark.long
def test_a_rank_of_another_job_takes_no_part_and_does_not_claim_the_result(start: Start, tmp_path: Path) -> None:
    def task(job: int, number: int) -> subprocess.Popen[bytes]:
        words = "--processes", "2", "--run", "run", "fit.py", str(tmp_path)
        return start(*words, SLURM_JOB_ID=str(job), SLURM_PROCID=str(number), SLURM_STEP_NUM_TASKS="2")

    (tmp_path / "hold-0").touch()
    stranger, first = task(8, 1), task(7, 0)
    until(lambda: len(held_processes(tmp_path, 0)) >= 2, "the first task")
    second = task(7, 1)
    (tmp_path / "hold-0").unlink()
    assert [each.wait(DEADLINE_S) for each in (first, second, stranger)] == [0, 0, 2]
    assert "SLURM_JOB_ID=7, but this rank has SLURM_JOB_ID=8" in (tmp_path / "output").read_text(encoding="utf-8")
    assert saved_bits(tmp_path / "run") == plain_loop(4)


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ('steps=5, mode="async", reduce="sum"', 10),
        ('updates=7, mode="async", reduce="sum"', 7),
        ('steps=5, rank=None, workers=3, reduce="sum"', 15),
        ('steps=5, name="mine"', 5),
    ],
)
def test_other_modes_and_arguments(tmp_path: Path, settings: str, expected: int) -> None:
    done = launch(tmp_path, COUNTING.replace("steps=5", settings), "--processes", "2")
    assert done.returncode == 0, done.stderr
    assert total(tmp_path) == expected


@pytest.mark.long
def test_tables_are_saved_with_the_parameters(tmp_path: Path) -> None:
    code = COUNTING.replace('init={"w": 0.0}', 'tables={"t": ps.Table(1)}')
    code = code.replace('{"w": -UNIT}', '{"t": ([server.rank], [[-2.0]])}')
    done = launch(tmp_path, code, "--processes", "2")
    assert done.returncode == 0, done.stderr
    theta = load_file(tmp_path / "runs/count/theta.safetensors")
    assert (theta["t.keys"].tolist(), theta["t.rows"].tolist()) == ([0, 1], [[5], [5]])


def in_step_2(statement: str) -> str:
    return COUNTING + f"        if step == 2 and server.rank == 1:\n            {statement}\n"


@pytest.mark.long
@pytest.mark.parametrize(
    ("code", "status", "told"),
    [
        (in_step_2("1 / 0"), 1, "[rank 1] Traceback"),
        (in_step_2("sys.exit(7)"), 7, "rank 1 ended with exit status 7"),
        (in_step_2("sys.exit()"), 1, "rank 1 has exited before the end of the job"),
        (COUNTING.replace("init=", "rank=None, init=") + "        sys.exit()", 0, "but the job has not ended"),
        (in_step_2("break"), 0, "rank 1 left its loop"),
        ("import os; os.kill(os.getpid(), 9)", 137, "has had all its 2 restarts"),
        ("print()", 2, "without calling ps.connect"),
        (COUNTING * 2, 1, "ps.connect was called twice"),
        (COUNTING.replace("init=", '"127.0.0.1:1", init='), 1, "leave out the address"),
        (COUNTING.replace("init=", "rank=0, init="), 1, "has started this process as rank 1 of 2"),
    ],
    ids=["exception", "status", "exit", "no ranks", "break", "kills", "no connect", "twice", "address", "rank"],
)
def test_the_command_says_why_a_program_has_ended_early(tmp_path: Path, code: str, status: int, told: str) -> None:
    done = launch(tmp_path, code, "--processes", "2", "--restarts", "2")
    assert (done.returncode, told in done.stderr) == (status, True), done.stderr


@pytest.mark.long
@pytest.mark.parametrize("option", [["--json"], ["--processes", "auto"], ["--server", "127.0.0.1:1"], ["--detach"]])
def test_options_of_job_files_are_refused(tmp_path: Path, option: list[str]) -> None:
    done = launch(tmp_path, COUNTING, *option)
    assert done.returncode == 2
    assert f"{option[0]} " in done.stderr
    assert "is not for a program" in done.stderr


@pytest.mark.long
@pytest.mark.parametrize("option", [["--servers", "2"], ["--threads", "2"], ["--diverged-ok"]])
def test_options_of_programs_are_refused_for_a_job_file(start: Start, tmp_path: Path, option: list[str]) -> None:
    assert start(*option, "job.toml").wait(DEADLINE_S) == 2
    assert (tmp_path / "output").read_text(encoding="utf-8") == f"error: {option[0]} is not for a job file\n"


@pytest.mark.long
def test_options_after_the_file_are_its_own_and_its_output_stays_in_the_run_directory(
    start: Start, tmp_path: Path
) -> None:
    (tmp_path / "echo.py").write_text("import sys\nprint(ascii(sys.argv[1:]))\nsys.exit(7)", encoding="utf-8")
    # The last argument is not valid UTF-8.
    assert start("echo.py", "--insecure", "--help", "\udcfe").wait(DEADLINE_S) == 7
    (run,) = tmp_path.glob("runs/echo-*")
    assert (run / "logs/rank-0.log").read_text(encoding="utf-8") == "['--insecure', '--help', '\\udcfe']\n"
    assert json.loads((run / "result.json").read_bytes())["status"] == "failed"
    assert json.loads((run / "job.json").read_bytes())["command"]["arguments"] == ["--insecure", "--help", "\udcfe"]
    assert not (run / "origin.json").exists()


@pytest.mark.long
def test_a_run_has_its_own_key_on_loopback_and_ctrl_c_ends_everything(start: Start, tmp_path: Path) -> None:
    (tmp_path / "wait.py").write_text("import time\nopen('started', 'w')\ntime.sleep(600)", encoding="utf-8")
    launcher = start("wait.py")
    until((tmp_path / "started").exists, "the program")
    children = psutil.Process(launcher.pid).children(recursive=True)
    address = (tmp_path / "runs/wait/logs/server.address").read_text(encoding="utf-8")
    assert address.startswith("127.0.0.1:")
    with ps.Client(address) as colleague, pytest.raises(ps.RequestError, match="has a different key"):
        colleague.status()
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait(DEADLINE_S) == 130
    assert len(children) >= 2
    assert all(map(has_ended, children))
