"""Files from the day on which a format got its number still mean the same, and today's files still look like them."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from paramserver.training.client import RunClient
from paramserver.training.results.result import read_without_model
from paramserver.v1 import paramserver_pb2 as pb
from tests.formats import samples
from tests.formats.fixtures import ALL, MODELS, PROGRAM, RUNS, SERVER, Fixture, shape_of
from tests.support.processes.cluster import until
from tests.support.security.named_keys import key_service

pytestmark = pytest.mark.usefixtures("project")

#: The fields that the format has gained since it got its number. Each has a default, so the fixtures still open.
ADDED_FIELDS = "given", "has_result", "defect", "has_connected", "ruined_steps", "has_leapt", "has_jumped", "round"
ADDED_FIELDS += "position", "skips"
#: The same for files, which may be missing.
ADDED_FILES = ("run/programs/#/outcome.json",)


def assert_same(found: list[float], expected: list[float], fixture: Fixture) -> None:
    # Processors round differently.
    np.testing.assert_allclose(found, expected, rtol=1e-4, err_msg=fixture.advice)


@pytest.mark.parametrize("fixture", ALL, ids=lambda fixture: fixture.kind)
@pytest.mark.ci
def test_new_files_have_the_shape_of_the_fixture(fixture: Fixture, project: Path) -> None:
    assert fixture.folder.exists(), "run `make formats`"
    (folder := project / "stored").mkdir()
    fixture.write(folder)
    now, before = shape_of(folder), shape_of(fixture.folder)
    now = {line for line in now if not re.search(rf": ({'|'.join(ADDED_FIELDS)})\b", line)}
    now = {line for line in now if not line.startswith(ADDED_FILES)}
    assert now == before, f"{fixture.advice}\nnew: {sorted(now - before)}\ngone: {sorted(before - now)}"


@pytest.mark.parametrize("name", ["one-hot", "hashed", "own"])
def test_a_saved_model_predicts_the_same(name: str) -> None:
    expected = MODELS.copy()
    assert_same(samples.predictions(ps.load(f"stored/{name}", base=".")), expected[name], MODELS)


@pytest.mark.parametrize("name", ["finished", "unfinished"])
def test_a_run_predicts_the_same(name: str) -> None:
    expected = RUNS.copy()
    assert_same(samples.predictions(ps.load(f"stored/{name}")), expected[name], RUNS)


def test_a_finished_run_keeps_its_result() -> None:
    expected = RUNS.copy()
    stored = read_without_model(Path("stored/finished"))
    result = samples.train(Path("stored/finished"))
    assert (result.steps, result.seconds, len(result.history)) == (samples.STEPS, stored.seconds, samples.STEPS)
    assert_same(samples.predictions(result.model), expected["finished"], RUNS)


def test_an_unfinished_run_continues(caplog: pytest.LogCaptureFixture) -> None:
    expected = RUNS.copy()
    result = samples.train(Path("stored/unfinished"))
    assert f"continuing the run in stored/unfinished at step {samples.INTERRUPTED_STEP}" in caplog.text
    assert_same(samples.predictions(result.model), expected["finished"], RUNS)


@pytest.mark.ci
def test_a_launched_program_continues_from_its_saved_state() -> None:
    expected = PROGRAM.copy()
    assert_same(samples.launch_program(Path("stored/run"), samples.STEPS), expected["longer"], PROGRAM)
    computed = Path("program/computed.txt").read_text(encoding="utf-8").split()
    assert [*map(int, computed)] == [*range(samples.INTERRUPTED_STEP, samples.STEPS)], PROGRAM.advice


def test_a_server_keeps_its_finished_program() -> None:
    expected = PROGRAM.copy()
    (state,) = Path("stored/run").glob("programs/*/state")
    with samples.server_on(state) as (_, control), closing(RunClient(control.address)) as client:
        assert [(job.name, job.state) for job in client.jobs()] == [("fit.py", "done")]
        assert_same(ps.read(control.address, "fit.py")["w"].tolist(), expected["theta"], PROGRAM)


def test_a_server_keeps_its_keys_and_results_and_continues_its_jobs() -> None:
    expected = SERVER.copy()
    with samples.server_on(Path("stored/state")) as (cluster, control), closing(RunClient(control.address)) as client:
        until(lambda: [job.state for job in client.jobs()] == ["done"] * 4, "the end of all jobs")
        assert f"version {samples.INTERRUPTED_STEP}" in cluster.logs()
        for job in ("running", "waiting"):
            client.follow(job)
            assert_same([float(values[0]) for values in client.pull()[0].values()], expected["line"], SERVER)
        assert_same(samples.predictions(ps.load("finished", server=control.address)), expected["finished"], SERVER)
        keys = key_service(control).ListKeys(pb.ListKeysRequest()).keys
        assert ("alice", "member") in [(key.name, key.role) for key in keys]
        output = b"".join(piece.data for piece in client.output("running").output)
        assert output.count(b"the model is loaded") == 2
