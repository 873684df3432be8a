"""The thread with which a rank reports, and the port to which it reports."""

from __future__ import annotations

import secrets
import socket
import threading
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from paramserver.launch.ranks import roster
from paramserver.launch.ranks.rank import Rank, describe
from paramserver.launch.ranks.rendezvous import serve


def test_a_rank_waits_for_the_report_that_it_has_begun(tmp_path: Path) -> None:
    reported = threading.Event()

    def locate() -> tuple[list[str], str]:
        time.sleep(0.2)
        reported.set()
        return [], ""

    with Rank(describe(1), locate, tmp_path, tmp_path, 2):
        pass
    assert reported.is_set()


@pytest.mark.ci
def test_the_port_for_ranks_closes_a_connection_without_a_key() -> None:
    with (
        serve(Mock(), "127.0.0.1:0", secrets.token_urlsafe(32)) as port,
        socket.create_connection(("127.0.0.1", port), timeout=30) as idle,
    ):
        assert not idle.recv(1)


def test_a_rank_is_replaced_only_by_a_process_of_its_launch_after_it_fell_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = Mock(monotonic=lambda: 0.0)
    monkeypatch.setattr(roster, "time", clock)
    ranks = roster.Roster("a")
    first, second, stranger = (describe(1, launch_id=name) for name in "aab")
    assert [bool(ranks.report(each).refusal) for each in (stranger, first, second, first)] == [True, False, True, False]
    clock.monotonic = lambda: 3.0
    assert [bool(ranks.report(each).refusal) for each in (stranger, second, first)] == [True, False, True]
    assert ranks.members() == {1: second}
