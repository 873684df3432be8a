"""The machines of the tests are separate, and leave nothing behind."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from benchmarks.machines import BURST_BYTES, Machine, Network
from benchmarks.page import ROOT
from tests.support.processes.cluster import has_ended, until


def output(machine: Machine, script: str) -> str:
    return str(machine.start(["sh", "-c", script], stdout=subprocess.PIPE, text=True).communicate()[0]).strip()


def test_machines_share_no_processes_memory_name_or_home(network: Network) -> None:
    first, second = network.add(), network.add()
    sleeper = first.start(["sh", "-c", "touch /dev/shm/mark ~/mark; echo; exec sleep 600"], stdout=subprocess.PIPE)
    assert sleeper.stdout is not None
    sleeper.stdout.readline()
    look = "hostname; ls /dev/shm; ls ~; cat /proc/[0-9]*/cmdline | grep -ac 'slee[p].600'"
    assert output(first, look).split() == ["machine0", "mark", "mark", "1"]
    assert output(second, look).split() == ["machine1", "0"]
    sleeper.send_signal(signal.SIGSTOP)
    first.kill()
    assert sleeper.returncode == -signal.SIGKILL
    first.boot()
    assert output(first, look).split() == ["machine0", "mark", "0"]


@pytest.mark.parametrize(("kind", "slow"), [("network", 0), ("network6", 1)])
def test_a_link_is_limited_and_counted_in_each_direction(request: pytest.FixtureRequest, kind: str, slow: int) -> None:
    network = request.getfixturevalue(kind)
    sender, receiver = (network.add(40 if number == slow else None) for number in range(2))
    size = 1_000_000
    receive = (
        "import socket; family, *_, address = socket.getaddrinfo('machine1', 9)[0];"
        "s = socket.create_server(address, family=family);"
        "print(flush=True); print(len(s.accept()[0].makefile('rb').read()))"
    )
    listening = receiver.start([sys.executable, "-ISc", receive], stdout=subprocess.PIPE)
    listening.stdout.readline()
    began = time.monotonic()
    send = f"import socket; socket.create_connection(('machine1', 9)).sendall(bytes({size}))"
    sender.start([sys.executable, "-ISc", send])
    assert int(listening.stdout.readline()) == size
    assert time.monotonic() - began > (size - BURST_BYTES) * 8 / 40e6
    assert sender.traffic().received < size <= sender.traffic().sent
    assert receiver.traffic().sent < size <= receiver.traffic().received


@pytest.mark.usefixtures("network")
def test_machines_end_if_their_owner_is_killed(tmp_path: Path) -> None:
    script = (
        "import pathlib, sys; from benchmarks.machines import Network\n"
        "machine = Network(pathlib.Path(sys.argv[1])).add()\n"
        "machine.start(['sh', '-c', 'echo; exec sleep 600'], stdout=-1).stdout.readline()\n"
        "print(*(each.pid for each in machine.processes()), flush=True); input()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script, tmp_path], cwd=ROOT, **pipes) as owner:
        watched = [psutil.Process(int(pid)) for pid in owner.stdout.readline().split()]
        owner.kill()
    assert len(watched) >= 2
    until(lambda: all(map(has_ended, watched)), "the end of the machine's processes")
