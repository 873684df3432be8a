"""Long reading is displayed, and a process that waits for the cache shares the progress of the one that fills it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextvars import Context
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from paramserver.models.files import cache_lock
from paramserver.wire.progress import ProgressLines, ReadProgress, observing, reading


@pytest.mark.parametrize(
    ("block_s", "expected"), [(0.1, []), (2.0, ["reading data: 10% of 10 MB", "reading data: 60% of 10 MB"])]
)
def test_only_long_reading_is_displayed(block_s: float, expected: list[str]) -> None:
    lines: list[str] = []
    now = 0.0
    with observing(ProgressLines(lines.append, lambda: now)), reading(10**7) as report:
        for block in range(1, 11):
            now += block_s
            report(block * 10**6)
    assert lines == expected


def test_waiting_for_the_lock_is_progress_only_while_its_holder_advances(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fill() -> Iterator[None]:
        with cache_lock.locked(tmp_path / "lock"), reading(100) as report:
            yield
            report(30)
            yield
            yield
            report(60)
            yield

    holder = partial(Context().run, next, fill(), None)
    holder()
    monkeypatch.setattr(cache_lock, "time", SimpleNamespace(sleep=lambda _: holder(), time_ns=time.time_ns))
    seen: list[ReadProgress] = []
    with observing(seen.append), cache_lock.locked(tmp_path / "lock"):
        assert [each.done_bytes for each in seen[:3]] == [30, 60, 100]
