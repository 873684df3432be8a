"""The rules for a program's job that the client and the server share."""

from __future__ import annotations

import pytest

from paramserver.wire.job.program import program_job, ranks_may_leave


@pytest.mark.parametrize(
    ("settings", "expected"),
    [({"mode": "async"}, True), ({"mode": "async", "steps": 5}, False), ({"mode": "sync"}, False)],
)
def test_only_an_endless_async_job_needs_no_rank(settings: dict[str, object], expected: bool) -> None:
    assert ranks_may_leave(program_job({"w": (1,)}, {}, 2, True, settings)) == expected
