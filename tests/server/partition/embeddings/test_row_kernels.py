"""The compiled loops of tables are bit-identical to numpy, and a server never waits for them."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from paramserver.server.partition.embeddings import row_kernels
from paramserver.server.partition.embeddings.eviction import EvictionLimits
from paramserver.server.partition.embeddings.row_sums import RowChunk, sum_by_key
from paramserver.server.partition.embeddings.rows import EmbeddingTable
from paramserver.server.partition.optimizers import StepInfo, make_optimizer
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.tensors import kernels
from paramserver.wire.tensors.embeddings import Table

needs_numba = pytest.mark.skipif(not kernels.AVAILABLE, reason="needs numba, the extra `fast`")


def use(monkeypatch: pytest.MonkeyPatch, *compiled: bool) -> None:
    """Use the compiled loops or numpy, as the arguments say in turn."""
    choices = itertools.cycle([row_kernels.compile_all() if each else None for each in compiled])
    monkeypatch.setattr(row_kernels, "loader", SimpleNamespace(if_loaded=lambda _keys: next(choices)))


def unaligned(values: Any) -> Any:
    """Return a read-only copy at an odd address, like the payload of a message."""
    return np.frombuffer(b"x" + values.tobytes(), values.dtype, offset=1).reshape(values.shape)


def train(table: Table, dtype: np.dtype[Any], limits: EvictionLimits) -> list[bytes]:
    """Return everything that is read from a table while it grows, with up to four shards in an update."""
    rng = np.random.default_rng(0)
    extremes = [0, -1, 2**63 - 1, -(2**63)]
    known = np.unique(np.concatenate([extremes, rng.integers(-(2**63), 2**63 - 1, size=6000)]))
    section = OptimizerSection(name="adagrad", weight_decay=0.01 * (table.dim > 4))
    rows = EmbeddingTable("t", table, 7, dtype, make_optimizer(section), limits)
    seen = []
    for version in range(1, 30):
        parts = []
        for _ in range(1 + version % 4):
            keys = np.unique(rng.choice(known, rng.integers(1, 1500)))
            values = rng.normal(size=(keys.size, table.dim)) * 10.0 ** rng.integers(-6, 6, size=(keys.size, 1))
            values[rng.random(values.shape) < 0.3] = -0.0
            parts.append(RowChunk({0: slice(0, keys.size)}, keys, unaligned(values.astype(dtype))))
        _, keys, total = sum_by_key(parts)
        seen += [keys.tobytes(), total.tobytes()]
        rows.update(keys, total, StepInfo(version, 0.1))
        seen.append(rows.read(known).tobytes())
    assert rows.removed if limits.is_set else rows.count > 5000
    return seen


@pytest.mark.ci
@needs_numba
@pytest.mark.parametrize("compiled", [(True,), (True, False, False, True, False)], ids=["always", "in turn"])
@pytest.mark.parametrize("limits", [EvictionLimits(), EvictionLimits(2000)], ids=["growing", "evicting"])
@pytest.mark.parametrize("table", [Table(1, 0.5), Table(19, 1e-3), Table(5, 3, memory=2), Table(4)], ids=str)
@pytest.mark.parametrize("dtype", ["<f4", "<f8"])
def test_the_compiled_loops_give_the_bits_of_numpy(
    monkeypatch: pytest.MonkeyPatch, dtype: str, table: Table, limits: EvictionLimits, compiled: tuple[bool, ...]
) -> None:
    use(monkeypatch, False)
    expected = train(table, np.dtype(dtype), limits)
    use(monkeypatch, *compiled)
    assert train(table, np.dtype(dtype), limits) == expected


@pytest.fixture
def loader(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr(kernels, "AVAILABLE", True)
    monkeypatch.setattr(row_kernels, "available_bytes", lambda: row_kernels.MIN_FREE_BYTES)
    loader = row_kernels._Loader()
    loader.allow()
    yield loader
    finish_loading()


def finish_loading() -> None:
    for thread in threading.enumerate():
        if thread.name == "row-kernels":
            thread.join()


def test_numpy_is_used_while_the_loops_are_compiled(loader: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    may_finish = threading.Event()
    monkeypatch.setattr(row_kernels, "compile_all", lambda: may_finish.wait(30) and "compiled")
    assert loader.if_loaded(row_kernels.MIN_KEYS) is None
    assert loader.if_loaded(1) is None
    may_finish.set()
    finish_loading()
    assert loader.if_loaded(1) == "compiled"


@pytest.mark.parametrize("lack", ["keys", "memory"])
def test_numba_is_not_loaded_for_few_keys_or_with_little_memory(
    loader: Any, monkeypatch: pytest.MonkeyPatch, lack: str
) -> None:
    monkeypatch.setattr(row_kernels, "compile_all", lambda: "compiled")
    monkeypatch.setattr(row_kernels, "available_bytes", lambda: row_kernels.MIN_FREE_BYTES - (lack == "memory"))
    loader.if_loaded(row_kernels.MIN_KEYS - (lack == "keys"))
    finish_loading()
    assert loader.if_loaded(0) is None


def test_a_server_that_cannot_start_a_thread_keeps_using_numpy(loader: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    assert loader.if_loaded(row_kernels.MIN_KEYS) is None


def test_a_broken_numba_is_reported_once_and_training_continues(
    loader: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> None:
        raise ImportError("Numba needs NumPy 1.0 or less")

    monkeypatch.setattr(row_kernels, "compile_all", fail)
    for _ in range(2):
        assert loader.if_loaded(row_kernels.MIN_KEYS) is None
        finish_loading()
    (message,) = caplog.messages
    assert "needs NumPy 1.0" in message
