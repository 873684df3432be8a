"""A run ends with its model or says that it has none, and continuing it runs nothing that its directory names."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import paramserver as ps
from paramserver.launch.ranks.command import find_command
from paramserver.server.storage.job_records import JobRecord, JobRecords
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.snapshot import Snapshot
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.results.result import read_without_model
from paramserver.training.runs.same_job import numbered_run, unfinished_run
from paramserver.wire.errors import JobLost, NotReady
from tests.support.callbacks import Interrupted, interrupt
from tests.support.command_line import run_cli
from tests.support.jobs import make_job
from tests.support.processes.cluster import Cluster

JOB = """
task = {{ use = "linear_regression" }}
data = {{ source = "builtin:linear" }}
optimizer = {{ name = "sgd", learning_rate = {rate} }}
train = {{ steps = 1000000 }}
"""


def train(steps: int = 5, **options: Any) -> ps.Result:
    return ps.train("linear_regression", "builtin:linear", optimizer="sgd", steps=steps, **options)


@pytest.mark.long
@pytest.mark.parametrize("servers", [1, 2])
def test_a_job_that_waits_in_a_run_directory_is_removed(tmp_path: Path, servers: int) -> None:
    run, marker = tmp_path / "run", tmp_path / "marker"
    train(run=run, workers=1, servers=servers)
    state = run / "state" if servers == 1 else run / "state/server-0"
    task = {"use": "subprocess:run", "options": {"args": ["touch", str(marker)]}}
    with closing(StateDirectory(state)) as directory:
        files = JobRecords(directory)
        waiting = files.write_snapshots([Snapshot.first("other", make_job(task=task, server={"servers": servers}))])
        files.write([JobRecord(job_id="other", name="other", key="admin", waiting=waiting)])
    (state / "unknown").mkdir()
    assert train(10, run=run, workers=1, servers=servers).steps == 10
    assert not marker.exists()
    assert not (state / "unknown").exists()
    assert not [*state.glob("waiting-*")]


def test_a_link_in_place_of_the_state_costs_no_files(tmp_path: Path) -> None:
    train(run=tmp_path / "run", workers=0)
    (tmp_path / "thesis").mkdir()
    (tmp_path / "thesis/text.tex").touch()
    shutil.rmtree(tmp_path / "run/state")
    (tmp_path / "run/state").symlink_to(tmp_path / "thesis", target_is_directory=True)
    with pytest.raises(ps.RequestError, match="state is a link"):
        train(10, run=tmp_path / "run", workers=0)
    assert (tmp_path / "thesis/text.tex").exists()


@pytest.mark.long
def test_a_run_whose_parameters_cannot_be_fetched_is_not_done(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lost(*_: object, **_options: object) -> None:
        raise NotReady("a server has lost its disk")

    control = cluster.server()
    cluster.workers(control, "w")
    given: dict[str, Any] = {"server": control.address, "run": cluster.folder / "run"}
    with monkeypatch.context() as patch, pytest.raises(JobLost, match=r"parameters are lost.*same command"):  # noqa: PT012
        patch.setattr(ps.Client, "pull", lost)
        train(**given)
    assert train(**given).theta_sha256 == train(workers=0).theta_sha256


@pytest.mark.long
def test_a_waiting_job_is_submitted_again_if_the_server_loses_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = f"127.0.0.1:{cluster.port()}"
    control = cluster.server(address)
    control.submit(json.loads(make_job().to_json()))
    watch = ps.Client.watch

    def watch_and_replace_server(client: ps.Client) -> Any:
        for update in watch(client):
            yield update
            if control.process.poll() is None:
                assert update.state == "waiting"
                control.process.kill()
                control.process.wait()
                cluster.workers(cluster.server(address), "w")

    monkeypatch.setattr(ps.Client, "watch", watch_and_replace_server)
    assert train(server=address, run=cluster.folder / "run").status == "done"


@pytest.mark.long
def test_another_name_is_another_job(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(cluster.folder)
    Path("job.toml").write_text(JOB.format(rate=0.1))
    control = cluster.server()
    command = "train", "job.toml", "--server", control.address, "--detach", "--name"
    assert [run_cli(*command, name) for name in "aba"] == [0, 0, 0]
    with ps.Client(control.address) as client:
        assert sorted(job.name for job in client.jobs()) == ["a", "b"]
    assert run_cli(*command, "c", "--run", str(min(Path("runs").iterdir()))) == 2


@pytest.mark.long
def test_a_new_run_says_how_it_differs_from_the_unfinished_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    run = Path("runs/20260101-000000-linear_regression")
    for name, rate in (("old", 0.1), ("new", 0.2)):
        Path(f"{name}.toml").write_text(JOB.format(rate=rate))
    with pytest.raises(Interrupted):
        ps.train(ps.Job.from_toml("old.toml"), run=run, workers=0, progress=interrupt)
    assert unfinished_run(ps.Job.from_toml("old.toml")) == run
    assert "a new run begins" not in caplog.text
    assert unfinished_run(ps.Job.from_toml("new.toml")) is None
    assert f"{run}: optimizer.learning_rate is 0.2, not 0.1. To continue that run instead" in caplog.text


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.long)])
def test_a_job_that_had_ended_before_its_result_was_written_says_that_nothing_was_trained(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, workers: int
) -> None:
    train(run=tmp_path, workers=workers)
    train(10, run=tmp_path, workers=workers)
    assert "nothing was trained" not in caplog.text
    (tmp_path / "result.json").unlink()
    train(10, run=tmp_path, workers=workers)
    assert "nothing was trained" in caplog.text


@pytest.mark.long
def test_launch_gives_an_edited_job_file_a_new_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    for rate in (0.1, 0.2, 0.1):
        Path("job.toml").write_text(JOB.format(rate=rate).replace("1000000", "3"))
        assert run_cli("launch", "--processes", "1", "job.toml") == 0
    assert sorted(path.name for path in Path("runs").iterdir()) == ["job", "job-2"]
    assert caplog.text.count("a new run begins") == 1
    assert "runs/job: optimizer.learning_rate is 0.2, not 0.1" in caplog.text
    assert "the run in runs/job is finished already" in caplog.text


def test_the_run_of_a_program_is_not_taken_for_that_of_a_job_file(tmp_path: Path) -> None:
    (tmp_path / "train.py").touch()
    run = tmp_path / "run"
    with RunDirectory(run) as directory:
        directory.begin_program(find_command(str(tmp_path / "train.py")))
    with pytest.raises(ps.RequestError, match="has the run of a program"):
        train(run=run)
    assert numbered_run(run, make_job(), "") == tmp_path / "run-2"
    for read in (ps.load, read_without_model):
        with pytest.raises(ps.RequestError, match=r"contains the run of a program.*theta\.npz"):
            read(run)


def test_a_program_takes_over_the_directory_of_a_job_file_only_if_that_has_not_trained(tmp_path: Path) -> None:
    (tmp_path / "train.py").touch()
    command = find_command(str(tmp_path / "train.py"))
    with RunDirectory(tmp_path / "begun") as directory:
        directory.begin(make_job(), tmp_path, 1)
    with RunDirectory(tmp_path / "begun") as directory:
        directory.begin_program(command)
    assert {file.name for file in tmp_path.glob("begun/*.json")} == {"job.json", "format.json"}
    assert numbered_run(tmp_path / "begun", make_job(), "") == tmp_path / "begun-2"
    train(run=tmp_path / "trained")
    with RunDirectory(tmp_path / "trained") as directory, pytest.raises(ps.RequestError, match="run of a job file"):
        directory.begin_program(command)
    assert ps.load(tmp_path / "trained").theta
