"""The commands work on a console or a pipe that is not UTF-8."""

from __future__ import annotations

import io
import os
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.cli.app import COMMANDS, create_app
from paramserver.cli.output import print_status
from paramserver.client.connection.status import Status
from paramserver.system.streams import tolerate_any_encoding
from paramserver.system.supervisor import LocalProcess
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job


def output(encoding: str, *arguments: object, status: int = 0) -> bytes:
    """Return stdout and stderr of `python -m …`, whose streams have this encoding."""
    command = [sys.executable, "-m", *map(str, arguments)]
    environment = os.environ | {"PYTHONIOENCODING": encoding}
    found = subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert found.returncode == status, found.stdout
    return found.stdout.replace(b"\r\n", b"\n")


def redirect(monkeypatch: pytest.MonkeyPatch, encoding: str) -> io.BytesIO:
    written = io.BytesIO()
    stream = io.TextIOWrapper(written, encoding, write_through=True)
    monkeypatch.setattr(sys, "stdout", stream)
    monkeypatch.setattr(sys, "stderr", stream)
    tolerate_any_encoding()
    return written


@pytest.mark.parametrize(
    ("encoding", "expected"),
    [
        ("ascii", r"theta - \xe9 \u2588 \u732b"),
        ("cp1252", r"theta – é \u2588 \u732b"),
        ("cp437", r"theta - é █ \u732b"),
        ("utf-8", "θ – é █ 猫"),
    ],
)
def test_only_characters_that_the_encoding_lacks_are_replaced(
    monkeypatch: pytest.MonkeyPatch, encoding: str, expected: str
) -> None:
    written = redirect(monkeypatch, encoding)
    print("θ – é █ 猫", end="")
    assert written.getvalue().decode(encoding) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize("encoding", ["ascii", "cp1252", "cp437"])
def test_every_help_can_be_printed(monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    written = redirect(monkeypatch, encoding)
    for name in COMMANDS:
        create_app()([name, "--help"], prog_name="paramserver", standalone_mode=False)
        assert f"paramserver {name}" in written.getvalue().decode(encoding)
    assert b"\\u" not in written.getvalue()


@pytest.mark.long
@pytest.mark.parametrize("module", ["paramserver.server", "paramserver.worker"])
def test_servers_and_workers_spell_out_symbols_too(module: str) -> None:
    assert b"--theta" in output("ascii", module, "--θ", status=2)


@pytest.mark.parametrize("encoding", ["ascii", "cp1252", "cp437"])
def test_a_status_can_be_printed(monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    written = redirect(monkeypatch, encoding)
    worker = pb.WorkerStatus(name="猫", state=pb.WORKER_STATE_READY, shards=[0, 1, 2])
    job = Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "a.csv"}})
    print_status(
        Status(pb.StatusResponse(job_id="j", job_json=job.to_json(), state=pb.JOB_STATE_TRAIN, workers=[worker]))
    )
    assert written.getvalue().count(b"\\u") == written.getvalue().count(b"\\u732b") > 0


def test_the_log_of_a_local_process_is_utf8(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONIOENCODING", "cp1252")
    member = LocalProcess("printer", tmp_path, "timeit", "-n1", "-r1", "print('é θ')")
    assert member.process.wait() == 0
    assert "  é θ\n" in member.exit_report()


@pytest.mark.long
def test_training_predictions_and_errors_in_cp1252(tmp_path: Path) -> None:
    rows = "".join(f"{number},{'θ猫'[number >= 8]}\n" for number in range(16))
    (tmp_path / "a.csv").write_text(f"x,y\n{rows}", encoding="utf-8")
    job = '[task]\nuse = "logistic_regression"\n[data]\nsource = "a.csv"\nlabel = "y"\n[train]\nsteps = 20\n'
    (tmp_path / "job.toml").write_text(job, encoding="utf-8")
    cli, run = ("cp1252", "paramserver.cli"), tmp_path / "run"
    assert b"\ntheta sha256 " in output(*cli, "train", tmp_path / "job.toml", "--run", run, "--workers", 1)
    # Predictions are data, so nothing is replaced.
    assert {*output(*cli, "predict", run, tmp_path / "a.csv").decode().split()} == {"θ", "猫"}
    assert b"theta.toml: no such job file" in output(*cli, "train", "θ.toml", status=2)
