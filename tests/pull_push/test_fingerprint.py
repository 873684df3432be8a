"""A job refuses a worker whose fingerprint differs from its own."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import paramserver as ps
from tests.support.workloads.counting import connect, count


@pytest.mark.parametrize(
    ("own", "other", "message"),
    [
        ("abc", "abd", "the fingerprint is 'abd', not 'abc'"),
        (
            {"seed": np.int64(0), "rows": 5},
            {"rows": 5, "seed": 1},
            "In your call, seed in the fingerprint is 1, not 0. ",
        ),
        (7, None, "the fingerprint is none, not 7"),
    ],
)
def test_another_fingerprint_neither_joins_nor_extends_a_job(address: str, own: Any, other: Any, message: str) -> None:
    name = f"job-{len(message)}"
    assert count(address, name, fingerprint=own) == ([0, 1, 2, 3, 4], 5)
    with pytest.raises(ps.RequestError, match=message):
        connect(address, name, fingerprint=other, steps=9)
    assert count(address, name, fingerprint=own, steps=6) == ([5], 6)


def test_a_worker_without_init_needs_no_fingerprint_but_may_not_have_another(address: str) -> None:
    connect(address, "sites", fingerprint="abc").close()
    with pytest.raises(ps.RequestError, match="the fingerprint is 'x'"):
        ps.connect(address, "sites", rank=0, fingerprint="x")
    ps.connect(address, "sites", rank=0).close()


@pytest.mark.parametrize("fingerprint", [np.arange(2000), object(), {1: 2}, "x" * 300])
def test_a_fingerprint_that_has_no_short_exact_text_is_refused(fingerprint: Any) -> None:
    with pytest.raises(ps.RequestError, match="hexdigest"):
        connect("127.0.0.1:1", "a", fingerprint=fingerprint)
