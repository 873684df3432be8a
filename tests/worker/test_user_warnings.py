"""Which warnings of a job's code a worker forwards."""

from __future__ import annotations

import warnings
from contextvars import copy_context

import pytest

from paramserver.models.loading.error_text import redact_errors
from paramserver.worker import user_warnings

pytestmark = pytest.mark.filterwarnings("default")


def forwarded(*texts: str) -> list[str]:
    """Return the notes that are forwarded if a job causes these warnings."""

    def run() -> list[str]:
        user_warnings.collect(is_shown=False)
        for text in texts:
            warnings.warn(text, stacklevel=1)
        return user_warnings.pop_new()

    return copy_context().run(run)


def test_warnings_are_shortened_deduplicated_and_limited() -> None:
    several = forwarded("3 rows", "4 rows", "two\n  lines \x1b[31m", "x" * 1000)
    texts = [each.partition("): ")[2] for each in several]
    assert texts[:2] == ["3 rows", "two lines \\x1b[31m"]
    assert all(each.startswith("UserWarning (test_user_warnings.py, line ") for each in several)
    assert max(map(len, several)) == 500
    assert len(forwarded(*("x" * length for length in range(100)))) == 10


def test_every_job_has_its_own_warnings_and_others_are_shown_as_before() -> None:
    assert forwarded("once") == forwarded("once") != []
    with pytest.warns(UserWarning, match="not of a job"):
        warnings.warn("not of a job", stacklevel=1)
    assert user_warnings.pop_new() == []


def test_a_restricted_worker_does_not_forward_the_text_of_a_warning() -> None:
    with redact_errors():
        (note,) = forwarded("a secret")
    assert note.startswith("UserWarning (test_user_warnings.py, line ")
    assert note.endswith("which the worker's log explains")
