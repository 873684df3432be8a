"""What a worker logs while no server answers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.worker import reconnect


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
    asyncio.run(reconnect.work(lambda: ["127.0.0.1:1"], session, patience_s=60))
    assert [record.message for record in caplog.records] == ["no server answers: refused; trying again"] * 2
