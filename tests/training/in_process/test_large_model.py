"""A large model shares memory with the controller in its process, and its gradients are added in place."""

from __future__ import annotations

import gc
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.worker.exchange import buffers
from paramserver.worker.exchange.exchange import LARGE_VECTOR_BYTES

X = np.random.default_rng(0).normal(size=(70, 1))
#: The shapes of θ. The largest tensor ends in the middle of a block.
SHAPES = {"scalar": (), "matrix": (LARGE_VECTOR_BYTES // 4 // 3 + 1, 3), "empty": (0,)}


class OwnMemory:
    """Returns gradients in new arrays, as PyTorch and JAX do."""

    def __init__(self, order: str = "C", fails_at: int | None = None) -> None:
        self.order, self.fails_at, self.calls = order, fails_at, 0

    def init(self, rng: Any, _batch: ps.Batch) -> dict[str, Any]:
        return {name: rng.standard_normal(shape, np.float32) for name, shape in SHAPES.items()}

    def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch) -> Any:
        gradient = {name: np.multiply(each, batch.y.mean(), order=self.order) for name, each in params.items()}
        if self.calls == self.fails_at:
            gradient["matrix"][-1, -1] = np.inf
        self.calls += 1
        return 1.0, gradient


class InBuffer(OwnMemory):
    def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch, out: Any = None) -> Any:
        return 1.0, {name: np.multiply(each, batch.y.mean(), out=out[name]) for name, each in params.items()}


def train(model: OwnMemory, shards: int) -> ps.Result:
    return ps.train(model, (X, X[:, 0]), workers=0, shards=shards, steps=2, batch_size=21, optimizer="sgd")


@pytest.fixture(autouse=True)
def _without_numba(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compiling would take longer than these tests."""
    monkeypatch.setattr("paramserver.wire.tensors.kernels.AVAILABLE", False)


@pytest.mark.parametrize(("shards", "order", "needed"), [(4, "C", 2), (7, "F", 2)])
def test_gradients_in_model_memory_save_one_buffer_and_give_the_same_result(
    shards: int, order: str, needed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    made, new = list[int](), buffers.Buffer
    monkeypatch.setattr(buffers, "Buffer", lambda *arguments: (made.append(1), new(*arguments))[1])
    expected = train(InBuffer(), shards).theta_sha256
    assert len(made) == needed + 1
    made.clear()
    assert train(OwnMemory(order), shards).theta_sha256 == expected
    assert len(made) == needed


def test_a_step_allocates_only_one_gradient_outside_shared_memory() -> None:
    class Traced(OwnMemory):
        def init(self, rng: Any, batch: ps.Batch) -> dict[str, Any]:
            tracemalloc.start()
            return super().init(rng, batch)

        def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch) -> Any:
            held.append(tracemalloc.get_traced_memory()[0])
            return super().loss_and_grad(params, batch)

    held = list[int]()
    try:
        train(Traced(), 4)
    finally:
        tracemalloc.stop()
    # Each of up to two threads of the optimizer has two blocks.
    scratch = 2 * 2 * (1 << 20)
    assert len(held) == (2 + 1) * 4, "two steps and the final loss"
    assert max(held) < scratch + LARGE_VECTOR_BYTES / 2


def test_memory_is_freed_after_training_without_the_garbage_collector() -> None:
    def mapped() -> int:
        return Path("/proc/self/maps").read_text().count("memfd:paramserver")

    gc.collect()
    gc.disable()
    try:
        before = mapped()
        train(OwnMemory(), 4)
        assert mapped() <= before
    finally:
        gc.enable()


@pytest.mark.parametrize("shard", [2, 3])
def test_a_value_that_is_not_finite_is_reported_with_its_shard(shard: int) -> None:
    with pytest.raises(ps.JobFailed, match=f"shard {shard}, step 1: gradient 'matrix' holds inf; 1 of"):
        train(OwnMemory(fails_at=4 + shard), 4)
