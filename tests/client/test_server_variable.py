"""PARAMSERVER_SERVER replaces `--server`, but only for commands that need a server."""

from __future__ import annotations

import pytest

from tests.support.command_line import job_process_options, run_cli
from tests.support.processes.cluster import Cluster

VARIABLE = "PARAMSERVER_SERVER"

NEED_A_SERVER = (
    *("work", "status", "watch", "jobs", "logs", "stop", "resume a", "delete a", "prioritize a", "set", "checkpoint"),
    *("backup a", "dashboard", "export --out a.npz", "evaluate", "key add a --role member", "key list", "key revoke a"),
)


@pytest.mark.parametrize("command", NEED_A_SERVER)
def test_a_malformed_address_names_the_variable(
    command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(VARIABLE, "trainer")
    assert run_cli(*command.split()) == 2
    said = capsys.readouterr().err
    assert f"{VARIABLE} has the address 'trainer'" in said
    assert "the port is missing" in said


def test_the_option_wins_and_an_empty_variable_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, "a:1,b:2")
    assert job_process_options().server == "a:1,b:2"
    monkeypatch.setenv(VARIABLE, "malformed")
    assert job_process_options("--server", "c:3").server == "c:3"
    monkeypatch.setenv(VARIABLE, "")
    assert job_process_options().server == "127.0.0.1:50051"


def test_an_unreachable_server_names_the_variable_only_if_it_was_used(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    address = f"127.0.0.1:{cluster.port()}"
    monkeypatch.setenv(VARIABLE, address)
    assert run_cli("status", "--timeout", "0") == 3
    assert f"the address {address} comes from {VARIABLE}" in capsys.readouterr().err
    assert run_cli("status", "--timeout", "0", "--server", address) == 3
    assert VARIABLE not in capsys.readouterr().err


@pytest.mark.ci
def test_a_worker_and_a_client_find_the_server_but_train_and_launch_stay_local(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = cluster.server()
    monkeypatch.setenv(VARIABLE, server.address)
    cluster.start("worker", "--name", "from-variable")
    server.joined("from-variable")
    assert "from-variable" in cluster.run("cli", "status")[1]
    job = 'task.use = "linear_regression"\ndata.source = "builtin:linear"\ntrain.steps = 3\n'
    (cluster.folder / "job.toml").write_text(job)
    (cluster.folder / "fit.py").write_text("import paramserver as ps\nps.connect(init={'w': 0.0}).stop()")
    for command in ("train job.toml --workers 1", "launch --processes 1 fit.py"):
        status, said = cluster.run("cli", *command.split())
        assert status == 0, said
    assert cluster.run("cli", "jobs") == (0, "no job was submitted\n")
