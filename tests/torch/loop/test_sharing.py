"""Launched processes share more than gradients, also if one dies, and a run keeps its number of parts."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from tests.support.processes.cluster import Cluster, until
from tests.support.scripts.runner import launch_env

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

# Each test starts PyTorch several times.
pytestmark = pytest.mark.timeout(600)

SCRIPT = Path(__file__).with_name("sharing.py")


def launch(folder: Path, *options: str, status: int = 0, script: Path = SCRIPT, **variables: str) -> str:
    command = [sys.executable, "-m", "paramserver.cli", "launch", *options, script]
    done = subprocess.run(command, cwd=folder, env=launch_env() | variables, capture_output=True, timeout=500)
    assert done.returncode == status, done.stderr.decode()
    return done.stderr.decode()


def notes(folder: Path, word: str) -> list[str]:
    lines = (folder / "notes").read_text(encoding="utf-8").splitlines()
    return [line.removeprefix(word).strip() for line in lines if line.startswith(word)]


def check_results(folder: Path, shards: int, count: int) -> None:
    """Check that `count` processes have ended with the bias of a plain loop."""
    torch.manual_seed(0)
    data, model = torch.arange(120.0).reshape(40, 3).sin(), torch.nn.Linear(3, 3)
    steps = [(0.5, x, x + epoch / 10) for epoch in range(3) for x in data.split(8)] + [(1, data, 0)] * 4
    for scale, x, target in steps:
        model.zero_grad()
        (scale * (model(x) - target).square().mean()).backward()
        torch.optim.SGD(model.parameters(), 0.1).step()
    results = notes(folder, "result")
    assert results == [results[0]] * count
    assert results[0].split()[:3] == ["True", "True", str(shards)]
    assert [*map(float, results[0].split()[3:])] == pytest.approx(model.bias.tolist(), abs=1e-6)


@pytest.mark.ci
def test_two_processes_get_two_parts_and_share_the_work(tmp_path: Path) -> None:
    assert "each batch has 2 parts" in launch(tmp_path, "--processes", "2")
    check_results(tmp_path, shards=2, count=2)
    validated = notes(tmp_path, "validation 2")
    assert (len(notes(tmp_path, "download")), len(validated), len({*validated})) == (1, 5, 2)


@pytest.mark.exhaustive
@pytest.mark.parametrize("place", ["decision 2", "download", "validation 1 3", "save"])
@pytest.mark.ci
def test_a_death_changes_nothing_that_is_shared(tmp_path: Path, place: str) -> None:
    assert "killed by signal 9" in launch(tmp_path, "--processes", "2", DISTURB=f"die@{place}")
    # The job does not wait for a process that is still starting.
    check_results(tmp_path, shards=2, count=len(notes(tmp_path, "result")))
    assert len(notes(tmp_path, "download")) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(("first", "then"), [(2, 1), (1, 2)])
@pytest.mark.ci
def test_a_run_keeps_its_parts_on_another_number_of_processes(tmp_path: Path, first: int, then: int) -> None:
    launch(tmp_path, "--processes", str(first), status=130, DISTURB="interrupt@step 1", PAUSE_S="0.5")
    errors = launch(tmp_path, "--processes", str(then), PAUSE_S=str(0.5 * (then > 1)))
    check_results(tmp_path, shards=first, count=then)
    assert "continuing from the saved state" in errors
    assert "does not include `plain_count`" in errors
    assert ("begin a new run with --shards 2" in errors) == (then > first)


@pytest.mark.long
def test_with_shards_the_bits_are_the_same_on_any_number_of_processes(tmp_path: Path) -> None:
    for count in "12":
        launch(tmp_path, "--processes", count, "--shards", "3", "--name", count)
    check_results(tmp_path, shards=3, count=3)
    assert "a new run begins, because shards is 2, not 3" in launch(tmp_path, "--shards", "2", "--name", "1")


@pytest.mark.long
def test_a_standing_server_counts_the_workers_that_accept_the_script(tmp_path: Path) -> None:
    cluster, project = Cluster(tmp_path), tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_bytes(SCRIPT.read_bytes())
    try:
        control = cluster.server()
        for options in (["--accept-code", "--processes", "2"], ["--accept-code", "--processes", "1"], []):
            cluster.start("worker", "--server", control.address, *options)
        until(lambda: len(control.status().workers) == 3, "the workers")
        assert "each batch has 3 parts" in launch(project, "--server", control.address, script=Path("train.py"))
    finally:
        cluster.end()


@pytest.mark.long
def test_a_call_that_only_the_main_process_makes_is_named(tmp_path: Path) -> None:
    assert "taken different paths" in launch(tmp_path, "--processes", "2", status=1, DIVERGES="yes")


@pytest.mark.long
def test_a_compiled_model_trains_on_two_processes(tmp_path: Path) -> None:
    launch(tmp_path, "--processes", "2", COMPILES="yes", TORCHINDUCTOR_CACHE_DIR=str(tmp_path / "cache"))
    check_results(tmp_path, shards=2, count=2)
    assert [*(tmp_path / "cache").rglob("*.py")]
    assert len({*notes(tmp_path, "validation 2")}) == 2


@pytest.mark.ci
def test_what_a_restart_would_lose_is_named(tmp_path: Path) -> None:
    start = partial(launch, tmp_path, "--processes", "1", script=SCRIPT.with_name("forgetful.py"))
    before = start(status=130, EPOCHS="50", DISTURB="interrupt@step 3", PAUSE_S="0.5")
    assert "changes `best_weights['weight']`, `options.seen`, `saver.best`, which" in before
    after = start(EPOCHS="48")
    for words in (
        "`model.features` is not the same",
        "does not have its moments",
        "run.epochs got 48, but 50",
    ):
        assert (words in before, words in after) == (False, True), after
