"""Each call of the public client concerns the job that is its first argument."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from paramserver.wire.errors import NotReady
from tests.support.workloads.counting import ONE, connect

ROOT = Path(__file__).parents[3]

METHODS = {name: each for name, each in inspect.getmembers(ps.Client, inspect.isfunction) if not name.startswith("_")}


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ps.LocalCluster]:
    folder = tmp_path_factory.mktemp("cluster")
    with ps.LocalCluster(workers=1, base=folder, state=folder / "state") as cluster:
        yield cluster


@pytest.fixture
def client(shared: ps.LocalCluster) -> Iterator[ps.Client]:
    with ps.Client(shared.address) as client:
        yield client
        for job in reversed(client.jobs()):
            with suppress(NotReady, ps.JobFailed):
                client.stop(job.job_id)


def test_only_the_calls_of_users_are_public() -> None:
    assert sorted(METHODS) == [
        *("checkpoint", "close", "delete", "evaluate", "follow", "jobs", "prioritize", "pull", "result", "resume"),
        *("set", "status", "stop", "submit", "timeline", "watch"),
    ]


@pytest.mark.parametrize("name", sorted(METHODS.keys() - {"close", "jobs"}))
def test_the_job_comes_first_and_options_need_keywords(name: str) -> None:
    _, job, *options = inspect.signature(METHODS[name]).parameters.values()
    assert job.name == "job"
    assert all(each.kind in (each.KEYWORD_ONLY, each.VAR_KEYWORD) for each in options)


def test_calls_concern_the_named_job_and_not_the_last_submitted_one(client: ps.Client) -> None:
    first = client.submit(ROOT / "examples/endless.toml", name="first")
    second = client.submit(str(ROOT / "examples/endless.toml"), name="second")
    assert next(each for each in client.watch("first") if each.step).status.job_id == first
    assert client.checkpoint(first).version > 0
    assert client.timeline(first)[0]
    with pytest.raises(ps.RequestError, match="no test data"):
        client.evaluate(first)

    version = client.stop(first, reason="enough")
    assert client.pull(first)[1] == version
    assert (client.status(first).state, client.status(first).reason) == ("stopped", "enough")
    assert client.status(second).state != "stopped"


@pytest.mark.ci
def test_calls_about_a_failed_job_say_why_it_has_failed(client: ps.Client, tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text("x,y\n" + "1,2\n" * 20)
    (tmp_path / "job.toml").write_text('task.use = "linear_regression"\ndata = { source = "rows.csv", label = "z" }')
    job = client.submit(tmp_path / "job.toml")
    *_, last = client.watch(job)
    assert "'z'" in repr(last)
    for call in (client.pull, client.stop):
        with pytest.raises(NotReady, match=r"failed.*'z'"):
            call(job)


def test_another_value_in_place_of_the_job_is_refused(client: ps.Client) -> None:
    with pytest.raises(ps.RequestError, match="job is True, but must be a name"):
        client.pull(True)  # type: ignore[arg-type]
    with pytest.raises(ps.RequestError, match="must be the path of a job file"):
        client.submit({"task": {}})  # type: ignore[arg-type]


@pytest.mark.ci
def test_read_returns_a_job_in_the_units_of_the_data(
    shared: ps.LocalCluster, client: ps.Client, tmp_path: Path
) -> None:
    x = np.linspace(100, 900, 50)
    np.savetxt(tmp_path / "rows.csv", np.c_[x, 3 * x + 40], delimiter=",", header="x,y", comments="")
    (tmp_path / "job.toml").write_text('task.use = "linear_regression"\ndata = { source = "rows.csv", label = "y" }')
    *_, last = client.watch(client.submit(tmp_path / "job.toml", name="units"))
    assert last.state == "done"
    theta = ps.read(shared.address, "units")
    np.testing.assert_allclose([*theta["w"], *theta["b"]], [3, 40], rtol=0.01)
    with pytest.raises(ps.RequestError, match="has no table 'w'"):
        ps.read(shared.address, "units", rows={"w": [1]})


@pytest.mark.ci
def test_rows_of_a_job_are_those_of_its_whole_table(client: ps.Client) -> None:
    job = client.submit(ROOT / "examples/clicks.toml")
    *_, last = client.watch(job)
    theta, version = client.pull(job)
    table = next(iter(last.status.table_rows))
    rows, same_version = client.pull(job, rows={table: theta[f"{table}.keys"][[7, 2, 7]]})
    np.testing.assert_array_equal(rows[table], theta[f"{table}.rows"][[7, 2, 7]])
    assert same_version == version
    with pytest.raises(ps.RequestError, match="rows cannot be combined with best"):
        client.pull(job, rows={table: [1]}, best=True)


@pytest.mark.ci
def test_an_open_client_follows_the_versions_of_a_program(shared: ps.LocalCluster, client: ps.Client) -> None:
    with connect(shared.address, "program", tables={"t": ps.Table(1)}) as server:
        for step in server.steps():
            theta, version = client.pull("program")
            assert (theta["w"][0], version) == (step, step)
            rows, version = client.pull("program", rows={"t": [[2**63 + 1], [4]]})
            assert (rows["t"].tolist(), version) == ([[[step]], [[0]]], step)
            server.push(ONE | {"t": ([2**63 + 1], [[-1.0]])})
