"""The identity of a job, and the phrases that describe how two identities differ."""

from __future__ import annotations

from typing import Any

from paramserver.wire.job.identity import why_cannot_continue
from paramserver.wire.job.schema import Job


def _job(**sections: Any) -> Job:
    return Job.from_dict({"task": {"use": "a.py:Net"}, "data": {"source": "rows.csv"}} | sections)


def test_a_setting_is_shown_with_both_values() -> None:
    task = {"use": "a.py:Net", "options": {"hidden": 8}}
    assert why_cannot_continue(_job(train={"seed": 1}), _job(task=task, train={"seed": 2})) == [
        "task.options.hidden is 8, not none",
        "train.seed is 2, not 1",
    ]


def test_a_default_that_is_spelled_out_is_no_difference() -> None:
    assert why_cannot_continue(_job(), _job(train={"mode": "sync"}, optimizer={"l2": 0})) == []


def test_a_file_counts_only_if_both_have_it() -> None:
    before, now = _job(versions={"a.py": "1", "old.py": "2"}), _job(versions={"a.py": "3", "new.py": "4"})
    assert why_cannot_continue(before, now) == ["a.py has changed"]


def test_first_values_are_compared_but_not_shown() -> None:
    before, now = (_job(task={"use": "a.py:Net", "start": {"w": [value]}}) for value in (1.0, 2.0))
    assert why_cannot_continue(before, now) == ["task.start has changed"]
