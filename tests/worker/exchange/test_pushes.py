"""The buffers know which of them holds the last gradient of a shard."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.wire.layout import Layout
from paramserver.worker.exchange.pushes import SendBuffers

LAYOUT = Layout.of({"w": np.zeros(5)}, "float64")


@pytest.mark.parametrize("shares_memory", [False, True])
def test_the_last_gradient_of_a_shard_is_found(shares_memory: bool) -> None:
    buffers = SendBuffers(LAYOUT, shares_memory)
    buffers.rows(2)
    assert buffers.last(0) is None
    first, second = buffers.get(7, 0)[0], buffers.get(0, 1)[0]
    assert buffers.last(7) is first
    assert buffers.last(0) is second


def test_what_was_overwritten_is_nobodys_and_the_newest_place_counts() -> None:
    buffers = SendBuffers(LAYOUT, False)
    buffers.rows(2)
    buffers.get(3, 0)
    buffers.get(4, 1)
    newest = buffers.get(4, 0)[0]
    assert buffers.last(3) is None
    assert buffers.last(4) is newest
    buffers.get(5, 0)
    # It lies in the other row too, but not as it was pushed last.
    assert buffers.last(4) is None


def test_more_rows_are_other_places() -> None:
    buffers = SendBuffers(LAYOUT, False)
    buffers.get(0, 0)
    buffers.rows(3)
    assert buffers.last(0) is None
