"""`paramserver train --server` as a process whose terminal closes and whose user reconnects later."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.interruptions import PACE
from tests.support.processes import forked
from tests.support.processes.cluster import DEADLINE_S, Cluster, subprocess_env, until

STEPS = 400

MODEL = f"""{PACE}
from paramserver.tabular.models.linear import LinearRegression

class Paced(LinearRegression):
    def loss_and_grad(self, params, batch):
        pace(None)
        return super().loss_and_grad(params, batch)
"""

JOB = """
task.use = "paced.py:Paced"
data = {{ source = "builtin:linear", shards = 2 }}
train.steps = {steps}
server.durability = "{durability}"
"""


def write_job(cluster: Cluster, durability: str = "snapshot") -> None:
    (cluster.folder / "paced.py").write_text(MODEL)
    (cluster.folder / "job.toml").write_text(JOB.format(steps=STEPS, durability=durability))


def other_job() -> dict[str, Any]:
    return {"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}, "train": {"steps": 3}}


def read_result(run: Path) -> dict[str, Any]:
    result: dict[str, Any] = json.loads((run / "result.json").read_text())
    return result


def has_begun(run: Path) -> bool:
    return (run / "history.jsonl").exists() and (run / "history.jsonl").stat().st_size > 0


@pytest.mark.long
def test_a_client_that_reconnects_after_other_jobs_gets_its_result_without_training_again(cluster: Cluster) -> None:
    write_job(cluster)
    state = ("--state", str(cluster.folder / "state"))
    control = cluster.server("127.0.0.1:0", *state)
    worker = cluster.worker(control, "w")
    control.joined("w")
    command = ("train", "job.toml", "--server", control.address)
    assert cluster.run("cli", *command, "--run", "undisturbed")[0] == 0
    run = cluster.folder / "run"

    (cluster.folder / "slow").touch()
    client = cluster.start("cli", *command, "--run", "run")
    until(lambda: has_begun(run), "the first steps")
    client.send_signal(signal.SIGHUP)
    assert client.wait(DEADLINE_S) == 128 + signal.SIGHUP
    (cluster.folder / "slow").unlink()
    assert read_result(run)["status"] == "interrupted"
    assert control.finish().state == "done"
    for _ in range(2):
        control.train(other_job())
    # No worker could train it again.
    worker.terminate()
    worker.wait(DEADLINE_S)
    before = control.status().job_id

    status, said = cluster.run("cli", *command, "--run", "run")
    assert status == 0, said
    assert read_result(run)["theta_sha256"] == read_result(cluster.folder / "undisturbed")["theta_sha256"]
    assert read_result(run)["steps"] == len((run / "history.jsonl").read_text().splitlines()) == STEPS
    assert control.status().job_id == before

    # The files of an earlier server process work too.
    control.process.terminate()
    assert control.process.wait(DEADLINE_S) == 0
    (run / "result.json").unlink()
    (run / "theta.npz").unlink()
    control = cluster.server(control.address, *state)
    assert cluster.run("cli", *command, "--run", "run")[0] == 0
    assert read_result(run)["theta_sha256"] == read_result(cluster.folder / "undisturbed")["theta_sha256"]
    assert control.status().job_id == before


@pytest.mark.long
def test_a_job_without_saved_state_starts_from_scratch_and_says_so(cluster: Cluster) -> None:
    write_job(cluster, durability="none")
    control = cluster.server()
    cluster.workers(control, "w")
    command = ("train", "job.toml", "--server", control.address)
    run = cluster.folder / "run"
    (cluster.folder / "slow").touch()
    client = cluster.start("cli", *command, "--run", "run")
    until(lambda: has_begun(run), "the first steps")
    client.terminate()
    assert client.wait(DEADLINE_S) == 128 + signal.SIGTERM
    (cluster.folder / "slow").unlink()
    control.finish()
    control.train(other_job())
    status, said = cluster.run("cli", *command, "--run", "run")
    assert status == 0, said
    assert "does not have the job, and run has no snapshot, so the run starts from the beginning" in said
    assert read_result(run)["steps"] == len((run / "history.jsonl").read_text().splitlines()) == STEPS


@pytest.mark.long
@pytest.mark.parametrize("is_local", [False, True])
def test_programs_started_with_nohup_survive_their_terminal(cluster: Cluster, is_local: bool) -> None:
    write_job(cluster)
    (cluster.folder / "slow").touch()

    def start(*command: str) -> subprocess.Popen[bytes]:
        # Ignore SIGHUP as `nohup` does, and SIGINT as a shell script does for background jobs.
        ignoring = ["sh", "-c", "trap '' HUP INT; exec \"$@\"", "sh", sys.executable, "-m", "paramserver.cli"]
        with (cluster.folder / f"{len(cluster.processes)}-{command[0]}.log").open("wb") as log:
            process = subprocess.Popen(
                [*ignoring, *command], cwd=cluster.folder, env=subprocess_env(), stdout=log, stderr=log
            )
        cluster.processes.append(process)
        return process

    stay = []
    if is_local:
        where = ["--workers", "1"]
    else:
        stay = [
            start("serve", "--listen", "127.0.0.1:0", "--address-file", "address"),
            start("work", "--server", "@address"),
        ]
        until((cluster.folder / "address").exists, "the server")
        where = ["--server", "@address"]
    client = start("train", "job.toml", *where, "--run", "run")
    until(lambda: has_begun(cluster.folder / "run"), "the first steps")
    for process in (*stay, client):
        for number in (signal.SIGHUP, signal.SIGINT):
            process.send_signal(number)
    (cluster.folder / "slow").unlink()
    assert client.wait(DEADLINE_S) == 0, cluster.logs()
    assert read_result(cluster.folder / "run")["status"] == "done"
    assert [process.poll() for process in stay] == [None] * len(stay)


#: Sends itself SIGHUP at the moment when gRPC has begun a call, but not yet started the thread that serves it.
SIGNAL_INSIDE_GRPC = """
import signal, sys
from paramserver.cli.app import main

def interrupt(frame, event, _function):
    if event == "call" and frame.f_code.co_name == "_run_channel_spin_thread":
        signal.raise_signal(signal.SIGHUP)

sys.setprofile(interrupt)
main()
"""


def test_a_client_exits_even_if_the_signal_arrives_inside_grpc(cluster: Cluster) -> None:
    write_job(cluster)
    command = [
        sys.executable,
        "-c",
        SIGNAL_INSIDE_GRPC,
        "train",
        "job.toml",
        "--server",
        cluster.server().address,
        "--run",
        "run",
    ]
    ended = forked.run(command, cwd=cluster.folder, env=subprocess_env(), capture_output=True, timeout=DEADLINE_S)
    assert ended.returncode == 128 + signal.SIGHUP, ended.stderr
    assert read_result(cluster.folder / "run")["status"] == "interrupted"
