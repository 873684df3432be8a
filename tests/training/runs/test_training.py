"""End-to-end training with real processes, through the API and the command line."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

from paramserver import (
    Client,
    DataError,
    Job,
    JobFailed,
    ModelError,
    RequestError,
    Unreachable,
    Update,
    train,
)
from paramserver.client.connection.updates import Point
from paramserver.launch.local.cluster import LocalCluster
from paramserver.system.signals import Terminated
from paramserver.training.client import RunClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.names import user_and_host
from paramserver.wire.job.states import to_enum
from paramserver.wire.tensors.layout import theta_sha256
from tests.support.command_line import run_cli
from tests.support.oracles.shard_rows import rows_of_shard

LINEAR: dict[str, Any] = {
    "task": {"use": "linear_regression", "options": {"alpha": 0}},
    "data": {"source": "builtin:linear", "test": "builtin:linear", "batch_size": 0, "standardize": False},
    "train": {"steps": 40, "dtype": "float64"},
    "optimizer": {"learning_rate": 0.5},
}


@pytest.fixture(autouse=True)
def _importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(path for path in sys.path if path))


def changed(**sections: dict[str, Any]) -> Job:
    return Job.from_dict({key: {**LINEAR.get(key, {}), **sections.get(key, {})} for key in {*LINEAR, *sections}})


def toml(tables: dict[str, dict[str, Any]]) -> str:
    def lines(prefix: str, table: dict[str, Any]) -> Iterator[str]:
        for key, value in table.items():
            yield from (
                lines(f"{prefix}{key}.", value) if isinstance(value, dict) else [f"{prefix}{key} = {json.dumps(value)}"]
            )

    return "\n".join(lines("", tables))


def gradient_descent(steps: int, rate: float) -> tuple[float, float]:
    """Return slope and intercept after plain gradient descent on the whole data in one process."""
    random = np.random.RandomState(20)
    x = random.uniform(size=1000)
    y = 2 * x + 1 + 0.1 * random.standard_normal(1000)
    # The mean label of the first shard.
    w, b = 0.0, y[rows_of_shard(len(y), 4, 0)].mean()
    for _ in range(steps):
        residual = w * x + b - y
        w, b = w - rate * 2 * np.mean(residual * x), b - rate * 2 * np.mean(residual)
    return w, b


@pytest.mark.long
def test_train_matches_gradient_descent_in_one_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    updates: list[Update] = []
    joined: list[int] = []
    submit = Client.submit

    def submit_and_note(self: Client, job: Any, **options: Any) -> Any:
        joined.append(len(self.status().workers))
        return submit(self, job, **options)

    monkeypatch.setattr(Client, "submit", submit_and_note)
    result = train(changed(), workers=2, run=tmp_path / "run", progress=updates.append)
    assert joined == [2], "a worker that begins alone reads all data"
    w, b = gradient_descent(40, 0.5)
    assert (result.theta["w"].item(), result.theta["b"].item()) == pytest.approx((w, b), rel=1e-10)
    assert (result.status, result.steps) == ("done", 40)
    assert [point.step for point in result.history] == list(range(1, 41))
    assert result.history == [point for update in updates for point in update.points]
    assert result.theta_sha256 == theta_sha256(result.theta)
    assert result.metrics["test_rmse"] == pytest.approx(0.2, abs=0.1)

    files = {str(path.relative_to(result.run)) for path in result.run.rglob("*") if path.is_file()}
    logs = {"logs/server.log", "logs/worker-0.log", "logs/worker-1.log"}
    kept = {name for name in files if name.startswith("state/")}
    assert "state/server.json" in kept
    assert files - kept == logs | {
        "trace.json",
        "format.json",
        "job.json",
        "data.json",
        "origin.json",
        "lock",
        "history.jsonl",
        "theta.npz",
        "theta.safetensors",
        "result.json",
    }
    with np.load(result.run / "theta.npz") as theta:
        assert theta_sha256(dict(theta)) == result.theta_sha256
    lines = (result.run / "history.jsonl").read_text().splitlines()
    assert [Point(**json.loads(line)) for line in lines] == result.history
    assert json.loads((result.run / "result.json").read_text()) == result.summary()


@pytest.mark.long
def test_killing_a_worker_does_not_change_the_result(tmp_path: Path) -> None:
    (tmp_path / "mortal.py").write_text(
        "import os, signal, time\n"
        "from pathlib import Path\n"
        "from paramserver.tabular.models.linear import LinearRegression\n"
        "class Mortal(LinearRegression):\n"
        "    computed = 0\n"
        "    def loss_and_grad(self, params, batch):\n"
        "        self.computed += 1\n"
        "        mark = Path(__file__).with_name('killed')\n"
        "        seen = Path(__file__).with_name('a') / 'logs' / 'supervisor.log'\n"
        "        if self.computed == 50 and not mark.exists():\n"
        "            mark.touch()\n"
        "            os.kill(os.getpid(), signal.SIGKILL)\n"
        "        while self.computed > 60 and mark.exists() and not seen.exists():\n"
        "            time.sleep(0.01)\n"
        "        return super().loss_and_grad(params, batch)\n"
    )
    job = changed(task={"use": "mortal.py:Mortal"}, train={"steps": 200})
    disturbed = train(job, workers=3, base=tmp_path, run=tmp_path / "a")
    assert (tmp_path / "killed").exists()
    assert "killed by signal 9" in (tmp_path / "a/logs/supervisor.log").read_text()
    calm = train(job, workers=2, base=tmp_path, run=tmp_path / "b")
    assert disturbed.theta_sha256 == calm.theta_sha256
    assert [point.loss for point in disturbed.history] == [point.loss for point in calm.history]


def test_a_custom_task_and_its_data_are_found_relative_to_the_job_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.chdir(tmp_path)
    (folder / "mean.py").write_text(
        "import numpy as np\n"
        "class Mean:\n"
        "    def init(self, rng, batch): return {'m': np.zeros(1, batch.y.dtype)}\n"
        "    def loss_and_grad(self, params, batch):\n"
        "        r = params['m'] - batch.y\n"
        "        return float(np.mean(r * r)), {'m': 2 * r.mean(keepdims=True)}\n"
    )
    # Modules of the standard library and installed ones come before the files in the working directory.
    for name in ("queue", "random", "types", "numpy"):
        (tmp_path / f"{name}.py").write_text("raise RuntimeError('a file of the user has hidden a module')\n")
    (folder / "data.csv").write_text("x,y\n" + "".join(f"0,{y}.0\n" for y in range(10)))
    tables: dict[str, dict[str, Any]] = {
        "task": {"use": "mean.py:Mean"},
        "data": {"source": "data.csv", "test": "data.csv", "label": "y", "shards": 3, "batch_size": 0},
        "train": {"steps": 100},
    }
    (folder / "job.toml").write_text(toml(tables))
    assert run_cli("train", "project/job.toml", "--json") == 0
    captured = capsys.readouterr()
    found = json.loads(captured.out)
    assert found.keys() >= {"status", "steps", "seconds", "loss", "metrics", "theta_sha256", "run"}
    assert (found["status"], found["steps"]) == ("done", 100)
    assert found["metrics"] == {"test_loss": pytest.approx(np.var(np.arange(10)))}
    assert (tmp_path / found["run"]).parent == tmp_path / "runs"
    with np.load(tmp_path / found["run"] / "theta.npz") as theta:
        assert theta["m"] == pytest.approx(4.5, rel=1e-5)
    assert captured.err.splitlines()[-1].startswith("done")
    assert "10 rows, 1 feature, numeric label 'y'" in captured.err.splitlines()


@pytest.mark.long
def test_one_server_serves_the_commands_one_after_the_other(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    job = changed(train={"steps": 25})
    with LocalCluster(1, tmp_path, tmp_path) as cluster:
        at = ("--server", cluster.address)
        assert run_cli("evaluate", *at) == 2
        assert "has no job" in capsys.readouterr().err
        assert run_cli("stop", *at) == 2
        assert run_cli("export", *at, "--out", str(tmp_path / "theta.npz")) == 2

        result = train(job, server=cluster.address, run=tmp_path / "run")
        capsys.readouterr()

        assert run_cli("status", *at, "--json") == 0
        status = json.loads(capsys.readouterr().out)
        assert (status["state"], status["version"], status["clock"]) == ("done", 25, [25] * 4)
        assert run_cli("status", *at) == 0
        assert "25/25 steps" in capsys.readouterr().out
        assert run_cli("watch", *at, "--json") == 0
        assert json.loads(capsys.readouterr().out)["state"] == "done"
        assert run_cli("evaluate", *at, "--json") == 0
        assert json.loads(capsys.readouterr().out)["metrics"] == result.metrics
        for name in ("theta.npz", "theta.safetensors"):
            assert run_cli("export", *at, "--out", str(tmp_path / name), "--json") == 0
            assert json.loads(capsys.readouterr().out)["theta_sha256"] == result.theta_sha256
            assert (tmp_path / name).read_bytes() == (result.run / name).read_bytes()

        long = train_until_stopped(cluster.address, tmp_path / "stopped")
        assert (long.status, long.reason) == ("stopped", "enough")
        assert theta_sha256(long.theta) == json.loads((long.run / "result.json").read_text())["theta_sha256"]


def train_until_stopped(address: str, run: Path) -> Any:
    with Client(address) as other:
        stopped: list[int] = []

        def stop_once(update: Update) -> None:
            if update.points and not stopped:
                stopped.append(other.stop(reason="enough"))

        return train(changed(train={"steps": 100_000_000}), server=address, run=run, progress=stop_once)


@pytest.mark.long
def test_the_demonstration_reaches_the_closed_form(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_cli("demo", "--workers", "2", "--json") == 0
    found = json.loads(capsys.readouterr().out)
    assert found.keys() == {"theta", "closed_form", "loss", "round_ms"}
    assert found["theta"] == pytest.approx(found["closed_form"], abs=1e-9)


# Nothing bounds how unevenly async workers progress. In ssp, the bound is 3 steps.
@pytest.mark.long
@pytest.mark.parametrize(("mode", "workers"), [("async", 1), ("ssp", 2)])
def test_the_demonstration_comes_close_in_other_modes(
    mode: str, workers: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_cli("demo", "--mode", mode, "--workers", str(workers)) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    differences = {row[0]: float(row[-1]) for row in rows if row[0] in ("slope", "intercept")}
    assert differences.keys() == {"slope", "intercept"}
    assert max(differences.values()) < 1e-2


def test_invalid_requests_exit_with_2_and_leave_no_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    cases = {
        "task.uze": ({"task": {"use": "linear_regression", "uze": 1}}, "did you mean 'use'"),
        "task.use": ({"task": {"use": "linear_regresion"}}, "did you mean 'linear_regression'"),
        "file": ({"task": {"use": "nowhere.py:Net"}}, "nowhere.py"),
        "missing": ({"data": {"source": "nowhere.csv"}}, "nowhere.csv"),
        "shards": ({"data": {"source": "builtin:linear", "shards": 2000}}, "2000 shards"),
        "test": ({"data": {"source": "builtin:linear", "test": "nowhere.csv"}}, "nowhere.csv"),
    }
    job = tmp_path / "job.toml"
    for name, (change, message) in cases.items():
        job.write_text(toml({**LINEAR, **change}))
        assert run_cli("train", "job.toml", "--json") == 2, name
        captured = capsys.readouterr()
        assert captured.out == "", name
        last = captured.err.splitlines()[-1]
        assert last.startswith("error: "), name
        assert message in last, name
        assert [path.name for path in tmp_path.iterdir()] == ["job.toml"], name
    assert run_cli("train", "nowhere.toml") == 2
    assert run_cli("train", "job.toml", "--workers", "-1") == 2
    assert run_cli("demo", "--mode", "sinc") == 2
    assert run_cli("train") == 2
    assert run_cli("status", "--server", "nonsense") == 2
    assert run_cli("export", "--out", "theta.pkl") == 2
    assert [path.name for path in tmp_path.iterdir()] == ["job.toml"]


def test_an_unreachable_server_exits_with_3(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.cli.server_commands.TIMEOUT_S", 0.1)
    for command in (["status", "--timeout", "0.1"], ["watch"], ["evaluate"], ["export", "--out", "x.npz"], ["stop"]):
        assert run_cli(*command, "--server", "127.0.0.1:1") == 3
        captured = capsys.readouterr()
        assert captured.out == ""
        assert captured.err.startswith("error: no server answers at 127.0.0.1:1 within 0.1 s")
        assert len(captured.err.splitlines()) == 1


def watched(*replies: pb.WatchResponse) -> Any:
    return lambda *_: iter(replies)


def ended(state: str, reason: str, kind: str = "") -> pb.WatchResponse:
    status = pb.StatusResponse(
        job_id="j1",
        state=to_enum(pb.JobState, state),
        reason=reason,
        clock=[3],
        seconds=1.5,
        failure=99 if kind == "New" else to_enum(pb.FailureKind, kind),
    )
    return pb.WatchResponse(status=status, points=[pb.Point(step=3, loss=0.5, seconds=1.5)])


def test_a_failed_job_exits_with_1_and_keeps_its_record(
    control: tuple[Any, str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    service, address = control
    service.script.update(
        Submit=[lambda request, _: pb.SubmitResponse(job_id=request.job_id)],
        Watch=[watched(ended("failed", "every worker is gone"))],
    )
    (tmp_path / "job.toml").write_text(toml({**LINEAR, "data": {"source": "builtin:linear"}}))
    run = tmp_path / "run"
    assert run_cli("train", str(tmp_path / "job.toml"), "--server", address, "--run", str(run), "--json") == 1
    captured = capsys.readouterr()
    found = json.loads(captured.out)
    assert (found["status"], found["reason"], found["steps"]) == ("failed", "every worker is gone", 3)
    assert captured.err.splitlines()[-1] == "error: every worker is gone"
    assert json.loads((run / "result.json").read_text()) == found
    assert len((run / "history.jsonl").read_text().splitlines()) == 1


@pytest.mark.parametrize(
    ("kind", "error"),
    [("model", ModelError), ("data", DataError), ("not_finite", JobFailed), ("New", JobFailed)],
)
def test_the_error_type_depends_on_the_failure_kind_and_not_on_the_message(
    control: tuple[Any, str], tmp_path: Path, kind: str, error: type[Exception]
) -> None:
    service, address = control
    reason = "worker w0: JobError: is what the model said"
    service.script.update(
        Submit=[lambda request, _: pb.SubmitResponse(job_id=request.job_id)],
        Watch=[watched(ended("failed", reason, kind))],
    )
    with pytest.raises(error) as caught:
        train(changed(data={"test": ""}), server=address, run=tmp_path / "run")
    assert (type(caught.value), str(caught.value)) == (error, reason)


def test_a_client_that_gives_up_stops_the_job_that_it_has_submitted(control: tuple[Any, str], tmp_path: Path) -> None:
    service, address = control

    def trains(_request: Any, _context: grpc.ServicerContext) -> Any:
        yield ended("train", "")
        service.over.wait()

    service.script.update(
        Submit=[lambda request, _: pb.SubmitResponse(job_id=request.job_id)],
        Watch=[trains],
        Status=[lambda *_: pb.StatusResponse(job_id=service.requests[0].job_id, state=pb.JOB_STATE_TRAIN)],
        Stop=[lambda *_: pb.StopResponse()],
    )

    def interrupt(_: Update) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) as caught:
        train(changed(data={"test": ""}), server=address, run=tmp_path / "run", progress=interrupt)
    note, how = caught.value.__notes__
    assert how.endswith("run the same command again")
    assert re.search(rf"was stopped; fetch its last parameters with: paramserver export \w+ --server {address}", note)
    assert service.requests[-1].reason == f"stopped by {user_and_host()} with Ctrl-C"
    assert json.loads((tmp_path / "run" / "result.json").read_text())["status"] == "interrupted"


@pytest.mark.long
def test_a_terminated_client_resumes_its_job(tmp_path: Path) -> None:
    run = tmp_path / "run"

    def terminate(update: Update) -> None:
        if update.points:
            raise Terminated(signal.SIGTERM)

    with LocalCluster(1, tmp_path, tmp_path) as cluster, Client(cluster.address) as other:
        wanted = changed(train={"steps": 2000})
        with pytest.raises(Terminated) as caught:
            train(wanted, server=cluster.address, run=run, progress=terminate)
        assert caught.value.__notes__ == [
            "the job continues",
            f"to continue the run in {run}, run the same command again",
        ]
        found = json.loads((run / "result.json").read_text())
        assert (found["status"], found["reason"]) == ("interrupted", "interrupted by SIGTERM")
        job_id = other.status().job_id
        for _ in range(2):
            # The second time, the job has ended meanwhile.
            result = train(wanted, server=cluster.address, run=run)
            assert (result.status, result.steps, len(result.history)) == ("done", 2000, 2000)
            assert other.status().job_id == job_id
        with pytest.raises(RequestError, match=r"another job: train.steps is 40, not 2000"):
            train(changed(), server=cluster.address, run=run)
        train(changed(), server=cluster.address, run=False)
    # The result needs no server.
    assert train(wanted, server=cluster.address, run=run).theta_sha256 == result.theta_sha256


def test_the_history_is_kept_if_the_server_never_returns(
    control: tuple[Any, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    service, address = control

    def breaks(_request: Any, context: grpc.ServicerContext) -> Any:
        yield ended("train", "")
        context.abort(grpc.StatusCode.UNAVAILABLE, "gone")

    def gone(_request: Any, context: grpc.ServicerContext) -> Any:
        context.abort(grpc.StatusCode.UNAVAILABLE, "gone")

    service.script.update(Submit=[lambda request, _: pb.SubmitResponse(job_id=request.job_id)], Watch=[breaks, gone])
    monkeypatch.setattr("paramserver.training.train_call.RunClient", lambda address: RunClient(address, timeout_s=20))
    monkeypatch.setattr(Client, "absent_s", 0.5)
    with pytest.raises(Unreachable, match=r"within 0\.5 s"):
        train(changed(data={"test": ""}), server=address, run=tmp_path / "run")
    assert (tmp_path / "run" / "history.jsonl").exists()
    with pytest.raises(RequestError):
        train(changed(data={"test": ""}), server="nonsense", run=tmp_path / "other")
    assert not (tmp_path / "other").exists()


@pytest.mark.usefixtures("new_interpreters")
def test_a_job_that_fails_before_its_first_step_keeps_its_logs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.exit('no fun today')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with pytest.raises(JobFailed, match="no fun today"):
        train(changed(), workers=1, run=tmp_path / "run")
    assert "no fun today" in (tmp_path / "run" / "logs" / "server.log").read_text()
    assert json.loads((tmp_path / "run" / "result.json").read_text())["status"] == "failed"


def test_a_diverging_run_exits_with_1_names_the_learning_rate_and_keeps_its_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data = {"source": "builtin:linear", "standardize": False}
    (tmp_path / "job.toml").write_text(toml({**LINEAR, "data": data, "optimizer": {"learning_rate": 1e30}}))
    run = tmp_path / "run"
    assert run_cli("train", str(tmp_path / "job.toml"), "--run", str(run), "--workers", "1", "--json") == 1
    captured = capsys.readouterr()
    assert json.loads(captured.out)["status"] == "failed"
    said = captured.err.splitlines()[-1]
    assert "the run diverged: lower learning_rate=1e+30, or set standardize=True" in said
    assert (run / "history.jsonl").read_text()
    assert (run / "theta.npz").exists()
