"""Which warnings count as the same."""

from __future__ import annotations

from paramserver.wire.statistics.notes import site_note, warning_pattern


def test_numbers_are_ignored_except_in_the_name_of_a_site() -> None:
    pattern = warning_pattern(site_note("b1", "7 rows"))
    assert pattern == warning_pattern(site_note("b1", "80 rows"))
    assert pattern != warning_pattern(site_note("b2", "7 rows"))
