"""Local processes that die are restarted a limited number of times, and every restart is reported."""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

import pytest

from paramserver.system.supervisor import STABLE_UPTIME_S, LocalProcess, Supervisor

DEADLINE_S = 30.0


@pytest.fixture
def sleeper(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalProcess:
    """Return a process that prints a line and waits to be killed."""
    (tmp_path / "sleeper.py").write_text("import time\nprint('hello', flush=True)\ntime.sleep(1000)\n")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), *(path for path in sys.path if path)]))
    return LocalProcess("sleeper", tmp_path, "sleeper")


def kill(member: LocalProcess) -> None:
    member.process.kill()
    member.process.wait(DEADLINE_S)


def wait_for_restart(supervisor: Supervisor, member: LocalProcess) -> bool:
    """Poll until the process runs again. Return False if the supervisor gives up."""
    end = time.monotonic() + DEADLINE_S
    while supervisor.keep_running(member):
        if member.alive:
            return True
        assert time.monotonic() < end
    return False


def test_a_dead_process_is_restarted_a_bounded_number_of_times(
    tmp_path: Path, sleeper: LocalProcess, caplog: pytest.LogCaptureFixture
) -> None:
    supervisor = Supervisor(tmp_path / "supervisor.log", restarts=2)
    pids = {sleeper.process.pid}
    for number in (1, 2):
        kill(sleeper)
        assert wait_for_restart(supervisor, sleeper)
        pids.add(sleeper.process.pid)
        assert f"sleeper was killed by signal {signal.SIGKILL:d}; it is restarted ({number} of 2)" in (caplog.text)
    assert len(pids) == 3
    kill(sleeper)
    assert not wait_for_restart(supervisor, sleeper)
    assert not sleeper.alive
    log = (tmp_path / "supervisor.log").read_text()
    assert log.count("it is restarted") == 2


def test_a_process_that_has_run_for_long_gets_its_restarts_back(sleeper: LocalProcess) -> None:
    supervisor = Supervisor(restarts=1)
    for _ in range(3):
        sleeper.started_at -= STABLE_UPTIME_S
        kill(sleeper)
        assert wait_for_restart(supervisor, sleeper)
    kill(sleeper)
    assert not wait_for_restart(supervisor, sleeper)


def test_a_live_process_is_not_restarted(tmp_path: Path, sleeper: LocalProcess) -> None:
    supervisor = Supervisor(tmp_path / "supervisor.log")
    pid = sleeper.process.pid
    assert supervisor.keep_running(sleeper)
    assert sleeper.process.pid == pid
    assert not (tmp_path / "supervisor.log").exists()
    kill(sleeper)
