"""Buffers are reused, but not while a server may read them."""

from __future__ import annotations

from weakref import ref

import numpy as np

from paramserver.wire.tensors.layout import Layout
from paramserver.worker.exchange.buffers import MAX_IDLE_TURNS, SendBuffers

LAYOUT = Layout.of({"w": np.zeros(5)}, "float64")


def test_a_sent_gradient_is_found_until_its_buffer_is_used_again() -> None:
    buffers = SendBuffers(LAYOUT)
    buffer = buffers.acquire(is_shared=False)
    buffers.record_push(buffer, shard=7, version=0, is_lent=False)
    assert (buffers.last(7), buffers.last(0)) == (buffer, None)
    assert buffers.acquire(is_shared=False) is buffer
    assert buffers.last(7) is None


def test_a_lent_buffer_is_free_only_at_a_later_version() -> None:
    """A worker that takes over a shard within a round gets work again before its first gradient is applied."""
    buffers = SendBuffers(LAYOUT)
    lent = buffers.acquire(is_shared=True)
    buffers.record_push(lent, shard=0, version=3, is_lent=True)
    buffers.begin(version=3)
    assert buffers.acquire(is_shared=True) is not lent
    buffers.begin(version=4)
    assert buffers.acquire(is_shared=True) is lent


def test_buffers_of_abandoned_work_are_free_again() -> None:
    buffers = SendBuffers(LAYOUT)
    taken = [buffers.acquire(is_shared=False) for _ in range(3)]
    buffers.begin(version=0)
    assert [buffers.acquire(is_shared=False) for _ in range(3)] == taken


def test_a_buffer_that_is_no_longer_needed_is_freed() -> None:
    buffers = SendBuffers(LAYOUT)
    first, second = buffers.acquire(is_shared=False), ref(buffers.acquire(is_shared=False))
    for version in range(MAX_IDLE_TURNS + 1):
        assert second() is not None
        buffers.begin(version)
        assert buffers.acquire(is_shared=False) is first
    assert second() is None
