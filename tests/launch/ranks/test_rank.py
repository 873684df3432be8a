"""A rank leaves no thread behind, which could abort the process at its exit."""

from __future__ import annotations

import threading
import time
from pathlib import Path

from paramserver.launch.ranks.rank import Rank, describe


def test_a_rank_waits_for_the_report_that_it_has_begun(tmp_path: Path) -> None:
    reported = threading.Event()

    def locate() -> tuple[list[str], str]:
        time.sleep(0.2)
        reported.set()
        return [], ""

    with Rank(describe(1), locate, tmp_path, tmp_path, 2):
        pass
    assert reported.is_set()
