"""An embedding table, compared with a dict of rows that are updated one at a time."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.server.partition.embeddings import rows as rows_module
from paramserver.server.partition.embeddings.eviction import SWEEPS, EvictionLimits
from paramserver.server.partition.embeddings.rows import EmbeddingTable
from paramserver.server.partition.embeddings.undo_log import UndoFile
from paramserver.server.partition.optimizers import StepInfo, make_optimizer
from paramserver.server.partition.optimizers.optimizer import Array
from paramserver.snapshots.parameters import TableVersion
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.tensors.embeddings import Table, initial_rows
from tests.support.oracles.scalar_optimizers import CASES, SCALAR
from tests.support.storage.tables import contents_of

OPTIMIZERS: list[dict[str, Any]] = [
    {"name": "sgd"},
    {"name": "sgd", "momentum": 0.9, "nesterov": True, "weight_decay": 0.01},
    {"name": "adam"},
    {"name": "adamw", "weight_decay": 0.01},
    {"name": "adagrad", "initial_accumulator": 0.1},
    {"name": "rmsprop", "momentum": 0.5},
    {"name": "ftrl", "l1": 0.05, "l2": 0.1},
]
DTYPE = np.dtype(np.float32)
TABLE = Table(3, 0.5)


def make(section: dict[str, Any], bounds: EvictionLimits = EvictionLimits()) -> EmbeddingTable:  # noqa: B008
    return EmbeddingTable("t", TABLE, 7, DTYPE, make_optimizer(OptimizerSection(**section)), bounds)


def view_of(table: EmbeddingTable) -> TableVersion:
    return table.view(UndoFile(None, table.nbytes, min_free_bytes=0))


class Naive:
    """Rows in a dict; an update is one call of the optimizer for each row."""

    def __init__(self, section: dict[str, Any], bounds: EvictionLimits = EvictionLimits()) -> None:  # noqa: B008
        self.optimizer = make_optimizer(OptimizerSection(**section), fuse=False)
        self.bounds = bounds
        self.rows: dict[int, tuple[Array, Any]] = {}
        self.touched: dict[int, int] = {}
        self.removed = 0

    def read(self, key: int) -> Array:
        if key in self.rows:
            return self.rows[key][0]
        return initial_rows(7, "t", TABLE, np.array([key]), DTYPE)[0]

    def update(self, keys: list[int], gradient: Array, info: StepInfo) -> None:
        scratch = np.empty((self.optimizer.scratch_rows, 3), DTYPE)
        for key, values in zip(keys, gradient.copy(), strict=True):
            theta, state = self.rows.get(key, (self.read(key), self.optimizer.init(3, DTYPE)))
            self.optimizer.update(theta, values, state, info, scratch)
            self.rows[key] = theta, state
            self.touched[key] = info.number
        self.forget(info.number)

    def change(self, key: int) -> float:
        first = initial_rows(7, "t", TABLE, np.array([key]), DTYPE)[0]
        return sum(abs(float(now) - float(then)) for now, then in zip(self.read(key), first, strict=True))

    def forget(self, version: int) -> None:
        kept = set(self.rows)
        age, most = self.bounds.max_age, self.bounds.max_rows
        too_full = most and len(kept) > most
        if age and version % -(-age // SWEEPS) == 0:
            kept = {key for key in kept if version - self.touched[key] <= age}
        if too_full and len(kept) > most:
            by_age = sorted(kept, key=lambda key: (self.touched[key], self.change(key), key))
            kept = set(by_age[-(most - most // SWEEPS) :])
        self.removed += len(self.rows) - len(kept)
        self.rows = {key: self.rows[key] for key in kept}


UPDATES = st.lists(
    st.tuples(st.sets(st.integers(-20, 40), min_size=1, max_size=25), st.integers(0, 1000)), min_size=1, max_size=12
)


def run(table: EmbeddingTable, naive: Naive, updates: list[tuple[set[int], int]]) -> None:
    for number, (chosen, seed) in enumerate(updates, start=1):
        keys = sorted(chosen)
        gradient = np.random.default_rng(seed).standard_normal((len(keys), 3)).astype(DTYPE)
        naive.update(keys, gradient, StepInfo(number, 0.1))
        table.update(np.array(keys), gradient, StepInfo(number, 0.1))
        asked = np.arange(-25, 45)
        np.testing.assert_array_equal(table.read(asked), [naive.read(key) for key in asked.tolist()])
        assert (table.count, table.removed) == (len(naive.rows), naive.removed)


@pytest.mark.long
@pytest.mark.parametrize("section", OPTIMIZERS, ids=lambda section: "-".join(map(str, section.values())))
@given(updates=UPDATES)
@settings(max_examples=20)
def test_updates_give_the_bits_of_rows_updated_one_at_a_time(
    section: dict[str, Any], updates: list[tuple[set[int], int]]
) -> None:
    run(make(section), Naive(section), updates)


@pytest.mark.parametrize("case", [case for case, section in CASES.items() if section["name"] in SCALAR])
def test_a_row_follows_the_scalar_formulas_over_the_updates_that_include_it(case: str) -> None:
    """Each of 100 updates includes about half of the rows. Adam's step count includes the other updates too."""
    section, table = OptimizerSection(**CASES[case]), Table(2, 0.5)
    rows = EmbeddingTable("t", table, 7, np.dtype(np.float64), make_optimizer(section))
    keys, rng = np.arange(-3, 9), np.random.default_rng(4)
    first = rows.read(keys)
    gradients = rng.normal(size=(100, keys.size, 2))
    named = rng.random((100, keys.size)) < 0.5
    rates = section.learning_rate / (1 + (0.0 if section.name == "ftrl" else 0.01) * np.arange(100))
    for number, (own, gradient, rate) in enumerate(zip(named, gradients, rates.tolist(), strict=True), start=1):
        rows.update(keys[own], gradient[own], StepInfo(number, rate))
    found = rows.read(keys)
    for place, column in np.ndindex(found.shape):
        own = named[:, place]
        numbers = {"numbers": (np.flatnonzero(own) + 1).tolist()} if section.name in ("adam", "adamw") else {}
        start, own_gradients = float(first[place, column]), gradients[own, place, column].tolist()
        expected = SCALAR[section.name](start, section, own_gradients, rates[own].tolist(), **numbers)
        assert found[place, column] == pytest.approx(expected, rel=1e-10, abs=1e-13)


@pytest.mark.long
@given(updates=UPDATES, max_rows=st.integers(0, 30), max_age=st.integers(0, 12))
def test_eviction_removes_the_same_rows_as_the_reference(
    updates: list[tuple[set[int], int]], max_rows: int, max_age: int
) -> None:
    bounds = EvictionLimits(max_rows, max_age)
    table = make({"name": "adagrad"}, bounds)
    run(table, Naive({"name": "adagrad"}, bounds), updates)
    assert not max_rows or table.count <= max_rows


def test_reading_creates_no_row_and_the_first_update_starts_from_the_value_read() -> None:
    table = make({"name": "sgd"})
    keys = np.array([5, 9])
    before = table.read(keys)
    assert table.count == 0
    assert np.unique(before).size == 6
    table.update(keys, np.zeros((2, 3), DTYPE), StepInfo(1, 0.1))
    assert table.count == 2
    np.testing.assert_array_equal(table.read(keys), before)


def test_a_table_begins_with_given_rows_up_to_its_bound() -> None:
    keys = np.arange(100) * 3
    given = np.random.default_rng(1).standard_normal((100, 3)).astype(DTYPE)
    free, full = make({"name": "adam"}), make({"name": "adam"}, EvictionLimits(max_rows=40))
    for table in (free, full):
        for start in range(0, 100, 10):
            table.insert(keys[start : start + 10], given[start : start + 10])
    np.testing.assert_array_equal(free.read(keys), given)
    assert 35 <= full.count <= 40
    most_changed = np.argsort(np.abs(given - initial_rows(7, "t", TABLE, keys, DTYPE)).sum(axis=1))[-35:]
    np.testing.assert_array_equal(full.read(keys[most_changed]), given[most_changed])
    # An update starts from the given row and a fresh optimizer state.
    gradient = np.ones((1, 3), DTYPE)
    free.update(keys[:1], gradient, StepInfo(1, 0.1))
    np.testing.assert_allclose(free.read(keys[:1]), given[:1] - 0.1, rtol=1e-5)


def test_neither_arrival_order_nor_copying_changes_any_bit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The table is the same if rows arrive in another order, through a snapshot, or in other blocks."""
    rng = np.random.default_rng(3)
    keys = np.unique(rng.integers(-1000, 1000, 500))
    gradient = rng.standard_normal((keys.size, 3)).astype(DTYPE)
    bounds, section = EvictionLimits(max_rows=300), {"name": "adam"}
    at_once, one_by_one = make(section, bounds), make(section, bounds)
    at_once.update(keys[:250], gradient[:250].copy(), StepInfo(1, 0.1))
    for place in rng.permutation(250):
        one = slice(place, place + 1)
        one_by_one.update(keys[one], gradient[one].copy(), StepInfo(1, 0.1))
    copied = make(section, bounds)
    copied.restore(contents_of(view_of(one_by_one)))
    monkeypatch.setattr(rows_module, "BLOCK_VALUES", 8)
    blocks = make(section, bounds)
    # This one is loaded by its first update, when `at_once` has already changed.
    blocks.restore(view_of(at_once))
    tables = (at_once, one_by_one, copied, blocks)
    for table in tables:
        # Now some rows must be evicted.
        table.update(keys[100:450], gradient[100:450].copy(), StepInfo(2, 0.1))
    expected = contents_of(view_of(at_once)).as_rows()
    assert expected[0].size == 300 - 300 // SWEEPS
    for table in tables[1:]:
        for found, wanted in zip(contents_of(view_of(table)).as_rows(), expected, strict=True):
            np.testing.assert_array_equal(found, wanted)


def test_an_embedding_table_takes_at_most_1_6_times_the_memory_of_its_rows() -> None:
    table = EmbeddingTable(
        "t", Table(16, 0.1), 0, DTYPE, make_optimizer(OptimizerSection()), EvictionLimits(max_age=10**6)
    )
    for size in (10_000, 40_000, 47_000, 90_000):
        keys = np.arange(table.count, size)
        table.update(keys, np.zeros((keys.size, 16), DTYPE), StepInfo(1, 0.1))
        store = table._store
        nbytes = store.index._slots.nbytes + sum(each.values[: table.count].nbytes for each in store.columns.values())
        assert nbytes <= 1.6 * size * 16 * 4
