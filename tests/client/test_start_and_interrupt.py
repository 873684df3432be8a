"""Commands wait for the very first server, and Ctrl-C ends them even if their server is frozen."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.wire.errors import Unreachable
from paramserver.wire.security.keys import FILE_VARIABLE, KEY_VARIABLE, ensure_key
from paramserver.wire.transport.address import addresses_of
from tests.support.processes.cluster import DEADLINE_S, Cluster, subprocess_env, until

EXAMPLES = Path(__file__).parents[2] / "examples"

#: Without a deadline of its own, a call to a frozen server fails only after more than 20 s.
INTERRUPT_DEADLINE_S = 15

PROGRAM = """
import sys
import paramserver as ps

with ps.connect(sys.argv[1], "endless", init={"w": 0.0}, workers=1, rank=0) as server:
    for _ in server.steps():
        server.push(server.pull())
"""


@pytest.fixture
def address(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> str:
    """An address without a server, for a user who has no key yet."""
    monkeypatch.delenv(KEY_VARIABLE)
    monkeypatch.setenv(FILE_VARIABLE, str(cluster.folder / "key"))
    return f"127.0.0.1:{cluster.port()}"


def test_a_missing_key_counts_as_a_missing_server(address: str) -> None:
    with pytest.raises(Unreachable, match="no server answers"):
        addresses_of(address)
    ensure_key()
    assert addresses_of(address) == [address]


@pytest.mark.long
def test_a_worker_and_clients_start_before_the_first_server(cluster: Cluster, address: str) -> None:
    cluster.start("cli", "work", "--server", address, "--base", str(EXAMPLES))
    until(lambda: "no server answers" in cluster.logs(), "the worker to wait")
    commands = ["train", str(EXAMPLES / "line.toml")], ["jobs"], ["key", "list"]
    clients = [cluster.start("cli", *words, "--server", address) for words in commands]
    cluster.server(address)
    assert [each.wait(DEADLINE_S) for each in clients] == [0, 0, 0], cluster.logs()


@pytest.mark.long
def test_ctrl_c_ends_train_while_its_server_is_frozen(cluster: Cluster) -> None:
    control = cluster.server()
    cluster.start("cli", "work", "--server", control.address, "--base", str(EXAMPLES))
    client = cluster.start("cli", "train", str(EXAMPLES / "endless.toml"), "--server", control.address)
    until(lambda: control.status().version, "the first step")
    control.process.send_signal(signal.SIGSTOP)
    client.send_signal(signal.SIGINT)
    assert client.wait(INTERRUPT_DEADLINE_S) == 130
    assert "the server does not answer" in cluster.logs()


@pytest.mark.long
def test_ctrl_c_ends_a_program_while_its_server_is_frozen(cluster: Cluster) -> None:
    control = cluster.server()
    command = [sys.executable, "-c", PROGRAM, control.address]
    with subprocess.Popen(command, env=subprocess_env(), stderr=subprocess.DEVNULL) as program:
        try:
            until(lambda: control.status().version, "the first step")
            control.process.send_signal(signal.SIGSTOP)
            program.send_signal(signal.SIGINT)
            assert program.wait(INTERRUPT_DEADLINE_S) == -signal.SIGINT
        finally:
            program.kill()
