"""The table of round times has a column for each program, installed or not, and a place in the docs."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import __main__ as bench
from benchmarks.apply import time_updates
from benchmarks.page import number, write_between


def test_a_program_that_is_not_installed_has_an_empty_column(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PEERS_PYTHON", str(tmp_path / "python"))
    times = iter([3.0, 0.5, 1.0])
    for name in ("shared memory", "TCP", "bare sockets"):
        monkeypatch.setitem(bench.PROGRAMS, name, lambda *_: None)
    monkeypatch.setitem(bench.PROGRAMS, "TCP", lambda *_: next(times))
    lines = bench.measure({1_000: 5}, repeats=3)
    assert lines[0] == "| parameters | shared memory, ms | TCP, ms | bare sockets, ms | gloo, ms | Ray, ms |"
    assert lines[2:] == ["| 1,000 | – | 1.00 | – | – | – |"]


def test_the_page_has_a_place_for_the_table(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    text = bench.PAGE.read_text(encoding="utf-8")
    page.write_text(text, encoding="utf-8")
    write_between(page, "rounds", ["new \\1", "lines"])
    (before, _), (_, after) = text.split("<!-- rounds -->"), text.split("<!-- /rounds -->")
    assert page.read_text(encoding="utf-8") == f"{before}<!-- rounds -->\nnew \\1\nlines\n<!-- /rounds -->{after}"
    with pytest.raises(ValueError, match="0 places marked <!-- z -->"):
        write_between(page, "z", [])


@pytest.mark.parametrize(
    ("value", "text"), [(0.01234, "0.0123"), (1.2345, "1.23"), (99.99, "100.0"), (1234.5, "1,234")]
)
def test_numbers_have_three_digits(value: float, text: str) -> None:
    assert number(value) == text


@pytest.mark.parametrize(("optimizer", "momentum"), [("sgd", 0.9), ("adam", 0.0)])
def test_updates_are_timed(optimizer: str, momentum: float) -> None:
    assert len(time_updates(1_000, 3, 5, optimizer, momentum, numba=False)) == 5
