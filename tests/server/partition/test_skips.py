"""A tensor or table is trained as if the steps without a gradient for it had never happened."""

from __future__ import annotations

from itertools import count

import numpy as np
import pytest

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition import update
from paramserver.server.partition.embeddings.row_sums import RowChunk
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.server.partition.round_sum import GradientValues
from paramserver.server.partition.store import Store
from paramserver.server.storage.snapshot import brief_parameters, restore_store
from paramserver.snapshots.parameters import Skips
from paramserver.snapshots.snapshot import Snapshot, parse
from paramserver.wire.errors import StateError
from paramserver.wire.job.methods import BUILT_IN, Methods
from paramserver.wire.job.program import layout_of, program_job, tables_of
from paramserver.wire.tensors.embeddings import Table
from tests.support.oracles.scalar_optimizers import CASES

RANKS, STEPS = 3, 20
SHAPES = {"a": (3,), "b": (0,), "c": (11,), "d": (1,), "e": (9,)}
KEYS = np.arange(4)
NAMES = [*SHAPES, "t"]
OPTIMIZERS = {
    case: {"optimizer" if key == "name" else key: value for key, value in settings.items()}
    for case, settings in CASES.items()
}
GROUPS = [{"tensors": ["c", "d"], "learning_rate": 0.3}]


class Server:
    """A store whose blocks of eight values cut through the tensors. A push maps names to gradients."""

    def __init__(self, mode, methods=BUILT_IN, **settings):
        settings = {"mode": mode, "steps": STEPS, "learning_rate": 0.1, "dtype": "float64", **settings}
        self.methods = methods
        self.job = program_job(SHAPES, {} if methods.optimizer else {"t": Table(2, 0.5)}, RANKS, True, settings)
        tables = None if methods.optimizer else TableStore(self.job, tables_of(self.job), STEPS)
        self.store = Store(self.job, methods, layout_of(self.job), [np.linspace(-1, 1, 24)], STEPS, tables)

    def apply(self, pushes, first_rank=0):
        store, headers = self.store, []
        for rank, push in enumerate(pushes, first_rank):
            flat = np.concatenate([push.get(name, np.zeros(shape)) for name, shape in SHAPES.items()])
            rows = [RowChunk({0: slice(0, 4)}, KEYS, push["t"].copy())] if "t" in push else []
            store.hold((rank, 1), GradientValues(store.cut(flat)), [rows])
            skipped = tuple(number for number, name in enumerate(NAMES) if name not in push)
            skipped = skipped[:-1] if store.tables is None and "t" not in push else skipped
            headers.append(GradientHeader("w", rank, 1, 0, store.version, 1, 1.0, None, skipped))
        store.apply(store.version + 1, 1, headers)

    def file(self):
        snapshot = Snapshot("id", self.job, parameters=brief_parameters(self.store))
        return b"".join(snapshot.pieces(""))

    def restart(self):
        version = self.store.version
        self.store = restore_store(parse(self.file()), self.job, self.methods, 0, STEPS)
        self.store.version = version

    def values(self, name):
        if name == "t":
            return np.empty(0) if self.store.tables is None else self.store.tables.rows_of(0, KEYS)
        return self.store.layout.views(self.store.theta)[name].copy()


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr("paramserver.server.partition.store.BLOCK_BYTES", 64)
    # The snapshots here have no engine, which would state the version.
    monkeypatch.setattr(Snapshot, "version", STEPS * RANKS)


def draw_steps():
    rng = np.random.default_rng(0)
    shapes = SHAPES | {"t": (4, 2)}
    for step in range(STEPS):
        # "e" is unfrozen later, and in one step no rank has anything.
        used = [name for name in NAMES if rng.random() < 0.7 and step != 7 and (name != "e" or step > 10)]
        yield [{name: rng.normal(size=shapes[name]) for name in used if rng.random() < 0.6} for _ in range(RANKS)]


def with_zeros(push):
    return {name: np.zeros(shape) for name, shape in SHAPES.items()} | {"t": np.zeros((4, 2))} | push


def check_against_jobs_that_skip_nothing(mode, methods=BUILT_IN, **settings):
    server = Server(mode, methods, **settings)
    references = {name: Server("sync", methods, **settings) for name in NAMES}
    for pushes in draw_steps():
        before = {name: server.values(name) for name in NAMES}
        if mode == "sync":
            server.apply(pushes)
        for rank, push in zip(count(), pushes if mode != "sync" else ()):
            server.apply([push], rank)
            server.restart()
            for name in {*NAMES} - {name for each in pushes[: rank + 1] for name in each}:
                assert server.values(name).tobytes() == before[name].tobytes()
        server.restart()
        for name, reference in references.items():
            if any(name in push for push in pushes):
                reference.apply([*map(with_zeros, pushes)])
            np.testing.assert_allclose(server.values(name), reference.values(name), rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_a_step_without_a_gradient_leaves_a_tensor_and_its_state_alone(mode, optimizer):
    check_against_jobs_that_skip_nothing(mode, **OPTIMIZERS[optimizer])


@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("optimizer", ["nesterov", "adam"])
@pytest.mark.parametrize("groups", [[], GROUPS], ids=["plain", "groups"])
def test_groups_and_compiled_updates_skip_too(mode, optimizer, groups, monkeypatch):
    monkeypatch.setattr(update, "MIN_COMPILED_SIZE", 0)
    check_against_jobs_that_skip_nothing(mode, groups=groups, **OPTIMIZERS[optimizer])


class DecayingMomentum:
    state = ("velocity",)

    def update(self, theta, gradient, state, step, _rng):
        state["velocity"] = 0.9 * state["velocity"] + gradient
        return 0.99 * theta - step.learning_rate * state["velocity"]


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_users_optimizer_cannot_move_a_skipped_tensor(mode):
    check_against_jobs_that_skip_nothing(mode, Methods(optimizer=DecayingMomentum()), optimizer="own.py:Momentum")


def test_the_norm_of_a_round_has_nothing_of_an_earlier_round():
    sync, other = (Server(mode, momentum=0.5, clip_norm=0.5) for mode in ("sync", "async"))
    for pushes in draw_steps():
        sync.apply(pushes)
        for rank, push in enumerate(pushes):
            other.apply([push], rank)
        for name in NAMES:
            np.testing.assert_allclose(other.values(name), sync.values(name), rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("skips", [Skips((1, 2)), Skips((999,) * 6), Skips((), (6,)), Skips((-1,) * 6)], ids=str)
def test_a_snapshot_with_impossible_counts_is_refused(skips):
    server = Server("sync")
    server.store.skips = skips
    with pytest.raises(StateError, match="skipped tensors"):
        parse(server.file())
