"""`logs --follow` prints each line once, as it appears, and leaves the job alone."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from paramserver.cli.logs_command import _lines
from paramserver.v1 import paramserver_pb2 as pb
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.processes.forked import Process
from tests.support.workloads.held_line import HeldLine


def follow(line: HeldLine, job: str) -> tuple[Process, Path]:
    """Start the command, and return it with the file of its output."""
    file = line.folder / f"{len(line.cluster.processes)}-cli.log"
    return line.cluster.start("cli", "logs", "-f", job, "--server", line.address), file


def calls(text: str) -> list[str]:
    return re.findall(r"^\w+ call \d+$", text, re.MULTILINE)


@pytest.mark.long
def test_a_waiting_job_is_followed_across_a_restart_until_it_ends(cluster: Cluster) -> None:
    line = HeldLine(cluster)
    line.hold.touch()
    line.submit("first", "one")
    line.submit("second", "two")
    process, file = follow(line, "second")
    until(lambda: "job second waits for its turn" in file.read_text(), "the command to connect")
    line.run("stop", "first")
    until(lambda: "two call 5" in file.read_text(), "the output of the running job")
    line.kill_servers()
    line.hold.unlink()
    assert process.wait(DEADLINE_S) == 0
    assert calls(file.read_text()) == calls(line.run("logs", "second"))
    assert "two call 12" in calls(file.read_text())
    assert "job second has ended (done: " in file.read_text()
    assert line.run("logs", "-f", "second") == line.run("logs", "second")


def test_ctrl_c_ends_the_command_but_not_the_job(cluster: Cluster) -> None:
    line = HeldLine(cluster)
    line.hold.touch()
    line.submit("job")
    process, file = follow(line, "job")
    until(lambda: "w call 5" in file.read_text(), "the output")
    process.send_signal(signal.SIGINT)
    assert process.wait(DEADLINE_S) == 130
    assert file.read_text().endswith("w call 5\ninterrupted\n")
    assert line.states() == {"job": "train"}
    line.hold.unlink()


def test_a_piece_may_end_anywhere() -> None:
    data = "θ = 1\r\n\n10%\r20%\nend".encode()
    for cut in range(len(data)):
        pieces = [pb.Output(stream=pb.Output.STREAM_STDOUT, data=part) for part in (data[:cut], data[cut:])]
        assert list(_lines(pieces)) == ["θ = 1", "", "10%", "20%", "end"]
