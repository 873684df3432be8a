"""Draws a program from a seed, and runs it with `ps.connect`."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np

import paramserver as ps

Theta = dict[str, np.ndarray]

STEPS = 12
#: The keys of the table `t`.
KEYS = np.array([-5, 0, 1, 7, 2**40, 2**62])

OPTIMIZER_OPTIONS: dict[str, list[dict[str, Any]]] = {
    "sgd": [{}, {"momentum": 0.9}, {"momentum": 0.9, "nesterov": True}],
    "adam": [{}, {"epsilon": 1e-3}],
    "adamw": [{}],
    "adagrad": [{}, {"initial_accumulator": 0.1}],
    "rmsprop": [{}, {"rho": 0.9, "momentum": 0.5}],
}
SETTINGS: list[dict[str, Any]] = [
    {"weight_decay": 0.1},
    {"clip_norm": 1.0},
    {"warmup_steps": 4},
    {"schedule": "cosine"},
    {"schedule": "cosine", "final_learning_rate": 0.005},
    {"schedule": "step", "decay_steps": 3, "decay_rate": 0.5},
    {"groups": [{"tensors": ["b"], "weight_decay": 0.0}]},
    {"groups": [{"tensors": ["[tw]"], "learning_rate": 0.01}]},
    {"groups": [{"tensors": ["w"], "learning_rate": 0.02}, {"tensors": ["*"], "weight_decay": 0.2}]},
    {"reduce": "sum"},
    {"mode": "async"},
    {"mode": "ssp"},
    {"aggregate": "median"},
    {"dtype": "float32"},
]
MISTAKES: list[dict[str, Any]] = [
    {"decay_rate": 0.5},
    {"groups": [{"tensors": ["w", "t.rows"], "learning_rate": 0.01}]},
    {"groups": [{"tensors": ["*"], "weight_decay": 0.2}, {"tensors": ["w"], "learning_rate": 0.02}]},
]


class Push(NamedTuple):
    """What one rank computes in one step."""

    gradient: Theta
    #: For each row of the table's gradient, its index in `KEYS`. An index may repeat.
    rows: np.ndarray
    samples: int


@dataclass(frozen=True)
class Program:
    """A program that minimises a noisy quadratic."""

    #: Keywords of `connect`.
    settings: dict[str, Any]
    workers: int
    servers: int
    has_table: bool
    has_unequal_samples: bool
    has_empty_steps: bool
    #: Whether a shorter job runs first, which the program then extends.
    is_extended: bool

    @property
    def is_sync(self) -> bool:
        return "mode" not in self.settings

    def first_theta(self) -> Theta:
        """Return the first θ. The table is one array, with a row for each of `KEYS`."""
        rng = np.random.default_rng(0)
        theta = {"w": rng.normal(size=(3, 2)), "b": rng.normal(size=2)}
        if self.has_table:
            theta["t"] = rng.normal(size=(len(KEYS), 2))
        return theta

    def compute(self, theta: Theta, step: int, rank: int) -> Push | None:
        """Return the push of a rank; None if it has no data in this step."""
        rng = np.random.default_rng([step, rank])
        if self.has_empty_steps and rank > 0 and rng.random() < 0.3:
            return None
        rows = rng.integers(len(KEYS), size=3)
        gradient = {}
        for name in sorted(theta):
            values = theta[name][rows] if name == "t" else theta[name]
            gradient[name] = values - rng.normal(size=values.shape).astype(values.dtype)
        return Push(gradient, rows, int(rng.integers(1, 5)) if self.has_unequal_samples else 1)


def draw(seed: int) -> Program:
    """Return the program of a seed. Its settings may contradict each other."""
    rng = Random(seed)
    optimizer = rng.choice([*OPTIMIZER_OPTIONS])
    settings = {"optimizer": optimizer, "learning_rate": 0.05, **rng.choice(OPTIMIZER_OPTIONS[optimizer])}
    for setting in rng.sample(SETTINGS, rng.randint(1, 4)):
        settings |= setting
    if rng.random() < 0.05:
        settings |= rng.choice(MISTAKES)
    return Program(
        settings,
        workers=rng.randint(1, 3),
        servers=rng.randint(1, 2),
        has_table=rng.random() < 0.4,
        has_unequal_samples=rng.random() < 0.4,
        # A median refuses an empty step only at the push, which would leave an unfinished job on the server.
        has_empty_steps=rng.random() < 0.4 and "aggregate" not in settings,
        # A cosine depends on the job's length.
        is_extended=rng.random() < 0.4 and settings.get("schedule") != "cosine",
    )


def run(program: Program, address: str, name: str) -> None:
    """Run a program to its end. The ranks take turns in one thread, so that every mode is repeatable."""
    # Otherwise a quick pull could miss the previous rank's update.
    with patch("paramserver.pull_push.connection.FRESH_S", 0):
        for steps in [range(5), range(5, STEPS)] if program.is_extended else [range(STEPS)]:
            _run_steps(program, address, name, steps)


def _run_steps(program: Program, address: str, name: str, steps: range) -> None:
    init = program.first_theta()
    # With repeat=False, a push waits for its update. In sync, that would block the other ranks.
    arguments = program.settings | {"workers": program.workers, "steps": steps.stop, "repeat": program.is_sync}
    if program.has_table:
        init |= {"t.keys": KEYS, "t.rows": init.pop("t")}
        arguments["tables"] = {"t": ps.Table(2)}
    with ExitStack() as stack:
        connections = [
            stack.enter_context(ps.connect(address, name, rank=rank, init=init, **arguments))
            for rank in range(program.workers)
        ]
        loops = [connection.steps() for connection in connections]
        for step in steps:
            for rank, connection in enumerate(connections):
                assert next(loops[rank]) == step
                _take_step(program, connection, step, rank)
        for loop in loops:
            assert list(loop) == []


def _take_step(program: Program, server: ps.Connection, step: int, rank: int) -> None:
    theta = dict(server.pull())
    if program.has_table:
        theta |= server.pull(rows={"t": KEYS})
    push = program.compute(theta, step, rank)
    if push is None:
        server.push(None)
    elif program.has_table:
        server.push(push.gradient | {"t": (KEYS[push.rows], push.gradient["t"])}, push.samples)
    else:
        server.push(push.gradient, push.samples)
