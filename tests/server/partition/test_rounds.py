"""Outside `sync`, θ is always what the step of `sync` would give if the round's missing gradients were zero."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import pytest

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.embeddings.row_sums import RowChunk
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.server.partition.round_sum import GradientValues
from paramserver.server.partition.store import Store
from paramserver.server.storage.snapshot import brief_parameters, restore_store
from paramserver.snapshots.parameters import Round
from paramserver.snapshots.snapshot import Snapshot, parse
from paramserver.wire.job.methods import BUILT_IN, Methods
from paramserver.wire.job.program import layout_of, program_job, tables_of
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table
from paramserver.wire.tensors.layout import Array

N, STEPS = 3, 6
KEYS = np.arange(12)
TABLES = {"items": Table(2, 0.5), "users": Table(2, 0.5)}

OPTIMIZERS: dict[str, dict[str, Any]] = {
    "sgd": {},
    "decay": {"weight_decay": 0.1},
    "momentum": {"momentum": 0.9},
    "nesterov": {"momentum": 0.9, "nesterov": True, "weight_decay": 0.1},
    "adam": {"optimizer": "adam", "weight_decay": 0.1},
    "adamw": {"optimizer": "adamw"},
    "adagrad": {"optimizer": "adagrad"},
    "rmsprop": {"optimizer": "rmsprop", "momentum": 0.5},
    "ftrl": {"optimizer": "ftrl", "l1": 0.05},
}
VARIANTS: dict[str, dict[str, Any]] = {
    "plain": {},
    "clipped": {"clip_norm": 0.7},
    "summed": {"reduce": "sum"},
    "scheduled": {"schedule": "cosine", "warmup_steps": 2},
    "groups": {"groups": [{"tensors": ["a"], "learning_rate": 0.3}, {"tensors": ["users"], "name": "adagrad"}]},
    "decayed group": {"groups": [{"tensors": ["b", "items"], "weight_decay": 0.2}]},
    "few rows": {"table_max_rows": 5},
    "young rows": {"table_max_age": 1},
}


class Push(NamedTuple):
    """Sums over the examples, as a worker sends them."""

    samples: int
    dense: Array
    rows: list[RowChunk]


class Server:
    """A store that takes the pushes of a step together in `sync`, and otherwise one at a time."""

    def __init__(self, mode: str, size: int = 5, methods: Methods = BUILT_IN, **settings: Any) -> None:
        tables = settings.pop("tables", TABLES)
        settings = {"mode": mode, "steps": STEPS, "learning_rate": 0.1, "dtype": "float64", **settings}
        self.job: Job = program_job({"a": (2,), "b": (size - 2,)}, tables, N, True, settings)
        rows = TableStore(self.job, tables_of(self.job), STEPS) if tables else None
        self.store = Store(self.job, methods, layout_of(self.job), [np.linspace(-1, 1, size)], STEPS, rows)

    def step(self, pushes: list[Push]) -> None:
        if self.job.train.mode == "sync":
            headers = [self._hold(shard, push, self.store.version) for shard, push in enumerate(pushes)]
            self.store.apply(self.store.version + 1, self.store.version + 1, headers)
        else:
            pulled = self.store.version
            for push in pushes:
                self.push(push, pulled)

    def push(
        self, push: Push, pulled: int | None = None, weight: float = 1.0, shard: int | None = None
    ) -> float | None:
        version = self.store.version
        header = self._hold(version % N if shard is None else shard, push, version if pulled is None else pulled)
        return self.store.apply(version + 1, 1 + version // N, [header], weight=weight)

    def _hold(self, shard: int, push: Push, version: int) -> GradientHeader:
        self.store.hold((shard, 1), GradientValues(self.store.cut(push.dense)), [push.rows])
        return GradientHeader("w", shard, 1, 0, version, push.samples, 1.0)

    def restart(self) -> None:
        """Continue from the file of a snapshot."""
        snapshot = parse(b"".join(Snapshot("id", self.job, parameters=brief_parameters(self.store)).pieces("")))
        version = self.store.version
        self.store = restore_store(snapshot, self.job, BUILT_IN, 0, STEPS)
        self.store.version = version

    @property
    def values(self) -> Array:
        tables = self.store.tables
        rows = [] if tables is None else [tables.rows_of(number, KEYS).ravel() for number in range(len(TABLES))]
        return np.concatenate([self.store.theta, *rows])


def draw(rng: np.random.Generator, samples: int, size: int = 5) -> Push:
    rows = []
    for number in np.flatnonzero(rng.random(len(TABLES)) < 0.8 * bool(samples)).tolist():
        keys = np.sort(rng.choice(KEYS, 3, replace=False))
        rows.append(RowChunk({number: slice(0, 3)}, keys, samples * rng.normal(size=(3, 2))))
    return Push(samples, samples * rng.normal(size=size), rows)


def dense(*values: float, samples: int = 1) -> Push:
    return Push(samples, samples * np.resize(np.array(values, float), 5), [])


@pytest.mark.parametrize(
    ("optimizer", "variant"),
    [
        (optimizer, variant)
        for optimizer in OPTIMIZERS
        for variant in VARIANTS
        if optimizer != "ftrl" or variant not in ("scheduled", "groups", "decayed group")
    ],
)
def test_the_pushes_of_a_round_give_the_step_of_sync(optimizer: str, variant: str) -> None:
    settings = OPTIMIZERS[optimizer] | VARIANTS[variant]
    sync, other, restarted = (Server(mode, **settings) for mode in ("sync", "async", "async"))
    rng = np.random.default_rng(0)
    for step in range(STEPS):
        # Equal numbers of examples, unequal ones, and ranks without data.
        pushes = [draw(rng, samples) for samples in [(4, 4, 4), (1, 30, 5), (0, 3, 7), (2, 6, 0)][step % 4]]
        sync.step(pushes)
        other.step(pushes)
        np.testing.assert_allclose(other.values, sync.values, rtol=1e-9, atol=1e-12)
        for push in pushes:
            restarted.push(push, N * step)
            restarted.restart()
        assert restarted.values.tobytes() == other.values.tobytes()


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("arrived", [1, 2])
def test_in_the_middle_of_a_round_the_missing_gradients_count_as_zero(optimizer: str, arrived: int) -> None:
    sync, other = (Server(mode, **OPTIMIZERS[optimizer]) for mode in ("sync", "ssp"))
    rng = np.random.default_rng(1)
    first, second = ([draw(rng, 4) for _ in range(N)] for _ in range(2))
    for server in (sync, other):
        server.step(first)
    sync.step(second[:arrived] + [dense(0, samples=4)] * (N - arrived))
    other.step(second[:arrived])
    np.testing.assert_allclose(other.values, sync.values, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("optimizer", ["sgd", "nesterov", "adamw"])
def test_a_large_theta_with_compiled_updates_gets_the_step_of_sync(optimizer: str) -> None:
    size = 1_100_000
    sync, other = (Server(mode, size, tables={}, **OPTIMIZERS[optimizer]) for mode in ("sync", "async"))
    rng = np.random.default_rng(2)
    for _ in range(2):
        pushes = [draw(rng, samples, size) for samples in (2, 3, 4)]
        sync.step(pushes)
        other.step(pushes)
    np.testing.assert_allclose(other.values, sync.values, rtol=1e-7, atol=1e-9)
    pushes = [draw(rng, 4, size) for _ in range(2)]
    sync.step([*pushes, Push(4, np.zeros(size), [])])
    other.step(pushes)
    np.testing.assert_allclose(other.values, sync.values, rtol=1e-7, atol=1e-9)


@pytest.mark.parametrize("samples", [(4, 4, 4), (1, 30, 5)])
def test_pushes_of_several_blocks_of_rows_give_the_step_of_sync(samples, monkeypatch) -> None:
    monkeypatch.setattr("paramserver.server.partition.embeddings.rows.BLOCK_VALUES", 4)
    sync, other = (Server(mode, optimizer="adam") for mode in ("sync", "async"))
    rng = np.random.default_rng(3)
    for _ in range(STEPS):
        pushes = [draw(rng, count) for count in samples]
        sync.step(pushes)
        other.step(pushes)
    np.testing.assert_allclose(other.values, sync.values, rtol=1e-9, atol=1e-12)


def test_a_snapshot_that_is_written_after_its_round_has_ended_keeps_the_state_of_its_rows() -> None:
    first, second = (Server("async", optimizer="adam") for _ in range(2))
    rng = np.random.default_rng(4)
    pushes = [draw(rng, 4) for _ in range(2 * N)]
    first.step(pushes[: N + 1])
    second.step(pushes[: N + 1])
    views = first.store.table_views()
    for push in pushes[N + 1 :]:
        first.push(push)
    for name, expected in second.store.table_views().items():
        (got,), (wanted,) = views[name].sorted_blocks(), expected.sorted_blocks()
        np.testing.assert_equal(dict(got.columns), dict(wanted.columns))


def test_plain_sgd_adds_each_push_of_a_sum_exactly_and_needs_no_memory() -> None:
    server = Server("async", tables={}, reduce="sum")
    for push in (dense(0.3, samples=3), dense(-7.1), dense(0.9, samples=2), dense(1e-3)):
        expected = server.values - 0.1 * push.dense
        server.push(push)
        assert server.values.tobytes() == expected.tobytes()
    assert not server.store.optimizer_state


def test_a_users_optimizer_sees_each_step_several_times_and_keeps_only_the_last_state() -> None:
    calls = []

    class Heavy:
        state = ("velocity",)

        def update(self, theta: Array, gradient: Array, state: dict[str, Array], step: Any, rng: Any) -> Array:
            calls.append((step.number, step.delay))
            state["velocity"] += gradient / np.linalg.norm(gradient) + rng.normal(size=theta.size)
            return theta - step.learning_rate * state["velocity"]

    size, methods = 100_000, BUILT_IN._replace(optimizer=Heavy())
    sync, other = (Server(mode, size, methods, tables={}, optimizer="heavy.py:Heavy") for mode in ("sync", "async"))
    rng = np.random.default_rng(3)
    steps = [[draw(rng, samples, size) for samples in (2, 3, 4)] for _ in range(2)]
    for server in (sync, other):
        calls.clear()
        for pushes in steps:
            server.step(pushes)
    np.testing.assert_allclose(other.values, sync.values, rtol=1e-9, atol=1e-12)
    for pulled in (6, 0, 8):
        other.push(steps[0][0], pulled)
    assert calls == [(1, 0)] * N + [(2, 0)] * N + [(3, 0), (3, 2), (3, 2)]


@pytest.mark.parametrize("optimizer", ["sgd", "adam", "ftrl"])
def test_staleness_scaling_shrinks_only_gradients_that_have_missed_a_whole_round(optimizer: str) -> None:
    sync = Server("sync", tables={}, **OPTIMIZERS[optimizer])
    other = Server("async", tables={}, staleness_scaling=True, **OPTIMIZERS[optimizer])
    for server in (sync, other):
        server.step([dense(1, 2), dense(3), dense(-1, 4)])
    sync.step([dense(3 / 4 * 8), dense(2), dense(3 / 6 * 5)])
    for value, pulled in ((8, 0), (2, 2), (5, 0)):
        other.push(dense(value), pulled)
    np.testing.assert_allclose(other.values, sync.values, rtol=1e-12)


def test_a_weighted_push_counts_by_its_weight_alone() -> None:
    sync = Server("sync", tables={}, momentum=0.9)
    other = Server("async", tables={}, momentum=0.9, weighted=True, steps=None, updates=N)
    sync.step([dense(2 * 1), dense(0.5 * 3), dense(0.25 * 5)])
    for value, samples, weight in ((1, 10, 2.0), (3, 1, 0.5), (5, 4, 0.25)):
        other.push(dense(value, samples=samples), weight=weight)
    np.testing.assert_allclose(other.values, sync.values, rtol=1e-12)


def test_a_small_shard_keeps_its_share_if_it_makes_all_pushes_of_a_round() -> None:
    server = Server("async", tables={})
    server.step([dense(0, samples=samples) for samples in (70, 20, 10)])
    expected = server.values - 0.1 * (1 + 2 + 3) * 10 / 100
    for value in (1, 2, 3):
        server.push(dense(value, samples=10), shard=2)
    np.testing.assert_allclose(server.values, expected)


def test_an_empty_push_does_not_enlarge_an_earlier_push_of_its_shard() -> None:
    server = Server("async", tables={})
    expected = server.values - 0.1 * 900 / (900 + 50) * 2 / 3
    for shard, push in ((0, dense(1, samples=900)), (1, dense(0, samples=50)), (0, dense(0, samples=0))):
        server.push(push, shard=shard)
    np.testing.assert_allclose(server.values, expected)


def test_a_tiny_batch_after_huge_ones_is_not_lost_to_rounding() -> None:
    sync, other = (Server(mode, tables={}) for mode in ("sync", "async"))
    for server in (sync, other):
        server.step([dense(1, samples=10**14)] * N)
        server.step([dense(0.37), dense(0, samples=0), dense(0, samples=0)])
    np.testing.assert_allclose(other.values, sync.values, rtol=1e-9)


def test_only_a_whole_round_has_a_norm_for_the_stop_rule() -> None:
    server = Server("async", tables={}, tolerance=1e-3)
    norms = [server.push(dense(value)) for value in (1, 2, 6)]
    assert norms == [None, None, pytest.approx(3 * 5**0.5)]


def test_a_rank_without_data_leaves_averaged_tensors_alone() -> None:
    server = Server("async", tables={}, momentum=0.9, groups=[{"tensors": ["a"], "average": True}])
    server.push(dense(7, samples=2))
    server.push(dense(0, samples=0))
    np.testing.assert_allclose(server.values[:2], 7)


def test_a_new_rate_applies_to_the_open_round_as_in_sync() -> None:
    sync, other = (Server(mode, optimizer="adam") for mode in ("sync", "async"))
    pushes = [draw(np.random.default_rng(seed), 4) for seed in range(N)]
    other.push(pushes[0])
    for server in (sync, other):
        server.store.change_settings(server.job.with_changes({"learning_rate": 0.02}))
    sync.step(pushes)
    other.step(pushes[1:])
    np.testing.assert_allclose(other.values, sync.values, rtol=1e-9)


def test_a_job_that_began_with_rounds_of_one_push_keeps_them() -> None:
    server = Server("async", tables={})
    parameters = replace(brief_parameters(server.store), optimizer_state={}, round=Round(1))
    server.store = restore_store(Snapshot("id", server.job, parameters=parameters), server.job, BUILT_IN, 0, STEPS)
    expected = server.values - 0.1 * 2 - 0.1 * 3
    server.push(dense(2))
    server.restart()
    server.push(dense(3))
    np.testing.assert_allclose(server.values, expected)
