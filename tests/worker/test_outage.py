"""What a worker logs while no server answers."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.wire.errors import Busy, Unreachable
from paramserver.worker import job_process as command
from paramserver.worker import reconnect
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.session import WorkerSession
from tests.support.command_line import job_process_options
from tests.support.processes.cluster import Cluster


def test_the_same_reason_is_logged_once_for_each_outage(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    session: Any = SimpleNamespace(joined=False)
    attempts = 0

    async def follow(_addresses: Sequence[str], _session: object) -> tuple[str, None]:
        nonlocal attempts
        attempts += 1
        if attempts > 20:
            raise asyncio.CancelledError
        session.joined = attempts == 10
        return "no server answers: refused", None

    async def unknown(_addresses: Sequence[str]) -> str:
        return ""

    monkeypatch.setattr(reconnect, "_follow", follow)
    monkeypatch.setattr(reconnect, "_likely_cause", unknown)
    monkeypatch.setattr(reconnect, "check_key", lambda _address: None)
    monkeypatch.setattr(reconnect, "FIRST_BACKOFF_S", 0.0)
    monkeypatch.setattr(reconnect, "OUTAGE_LOG_DELAY_S", 0.0)
    asyncio.run(reconnect.work(lambda: ["127.0.0.1:1"], session, patience_s=60))
    assert [record.message for record in caplog.records] == [
        "no server answers: refused; trying again for up to 60 s"
    ] * 2


def pass_time(monkeypatch: pytest.MonkeyPatch, outcomes: list[tuple[str, Busy | None]], each_s: float = 10) -> None:
    """Let every attempt to connect take `each_s` seconds and have the next outcome. After the last, stop the worker."""
    count = len(outcomes)

    async def follow(_addresses: Sequence[str], _session: object) -> tuple[str, Busy | None]:
        if not outcomes:
            raise asyncio.CancelledError
        return outcomes.pop(0)

    monkeypatch.setattr(reconnect, "_follow", follow)
    monkeypatch.setattr(reconnect, "likely_cause", lambda _address: "")
    monkeypatch.setattr(reconnect, "check_key", lambda _address: None)
    monkeypatch.setattr(reconnect, "FIRST_BACKOFF_S", 0.0)
    monkeypatch.setattr(reconnect, "time", SimpleNamespace(monotonic=lambda: each_s * (count - len(outcomes))))


@pytest.mark.parametrize(
    ("seconds", "lines"), [(4, []), (20, ["no server answers at a:1: nobody listens; trying again for up to 60 s"])]
)
def test_a_worker_that_starts_before_its_server_warns_only_if_the_wait_lasts(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, seconds: int, lines: list[str]
) -> None:
    pass_time(monkeypatch, [("refused", None)] * seconds, each_s=1)
    monkeypatch.setattr(reconnect, "likely_cause", lambda _address: "nobody listens")
    session: Any = SimpleNamespace(joined=False)
    asyncio.run(reconnect.work(lambda: ["a:1"], session, 60))
    assert caplog.messages == lines


def test_a_server_that_refuses_the_worker_is_not_said_to_be_silent(cluster: Cluster) -> None:
    follower = cluster.server("127.0.0.1:0", "--partition", "1/2")
    coordinator = cluster.server("127.0.0.1:0", "--partition", "0/2", "--peers", f"127.0.0.1:{cluster.port()}")
    session = WorkerSession(WorkerIdentity("w"))
    with pytest.raises(Unreachable, match=r"^gave up after 0 s: cannot join the server at "):
        asyncio.run(reconnect.work(lambda: [coordinator.address, follower.address], session, 0))


def test_a_worker_without_a_timeout_waits_over_an_hour_and_logs_three_lines(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pass_time(monkeypatch, [("refused", None)] * 400)
    session: Any = SimpleNamespace(joined=False)
    asyncio.run(reconnect.work(lambda: ["a:1"], session, math.inf))
    assert caplog.messages == [
        "refused; trying again without a time limit",
        "still waiting for a server at a:1 after 30 minutes",
        "still waiting for a server at a:1 after 60 minutes",
    ]


def test_a_worker_without_a_timeout_gives_up_a_minute_after_its_name_was_first_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    outcomes: list[tuple[str, Busy | None]] = [*[("refused", None)] * 20, *[("taken", Busy("taken"))] * 10]
    pass_time(monkeypatch, outcomes)
    session: Any = SimpleNamespace(joined=False)
    with pytest.raises(Busy):
        asyncio.run(reconnect.work(lambda: ["a:1"], session, math.inf))
    assert len(outcomes) == 3


@pytest.mark.parametrize(
    ("options", "patience_s"), [([], math.inf), (["--once"], 600), (["--once", "--connect-timeout", "5"], 5)]
)
def test_only_the_once_and_timeout_options_limit_the_wait(
    monkeypatch: pytest.MonkeyPatch, options: list[str], patience_s: float
) -> None:
    given = []

    async def work(_locate: object, _session: object, patience_s: float) -> None:
        given.append(patience_s)

    monkeypatch.setattr(command, "work_until_signalled", work)
    monkeypatch.setattr("paramserver.worker.options.log_to_stderr", lambda _format: None)
    monkeypatch.setattr(command, "keep_freed_memory", lambda: None)
    command.main(job_process_options("--unrestricted", *options))
    assert given == [patience_s]
