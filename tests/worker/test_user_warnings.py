"""What a worker passes on of the warnings that a job's code causes."""

from __future__ import annotations

import warnings
from contextvars import copy_context

import pytest

from paramserver.models.loading.error_text import withheld
from paramserver.worker import user_warnings

pytestmark = pytest.mark.filterwarnings("default")


def found(*texts: str) -> list[str]:
    """Return what is passed on if a job causes these warnings."""

    def run() -> list[str]:
        user_warnings.collect(is_shown=False)
        for text in texts:
            warnings.warn(text, stacklevel=1)
        return user_warnings.take()

    return copy_context().run(run)


def test_warnings_are_few_short_lines_of_different_kinds() -> None:
    several = found("3 rows", "4 rows", "two\n  lines \x1b[31m", "x" * 1000)
    texts = [each.partition("): ")[2] for each in several]
    assert texts[:2] == ["3 rows", "two lines \\x1b[31m"]
    assert all(each.startswith("UserWarning (test_user_warnings.py, line ") for each in several)
    assert max(map(len, several)) == 500
    assert len(found(*("x" * length for length in range(100)))) == 10


def test_every_job_has_its_own_warnings_and_others_are_shown_as_before() -> None:
    assert found("once") == found("once") != []
    with pytest.warns(UserWarning, match="not of a job"):
        warnings.warn("not of a job", stacklevel=1)
    assert user_warnings.take() == []


def test_a_restricted_worker_keeps_the_text() -> None:
    with withheld():
        (note,) = found("a secret")
    assert note.startswith("UserWarning (test_user_warnings.py, line ")
    assert note.endswith("which the worker's log explains")
