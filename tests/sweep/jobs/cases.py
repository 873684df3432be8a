"""Draws small jobs that a sensible user could write."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import Any, TypeAlias

from tests.sweep.jobs.data import CLASSES, CLICKS, RATINGS, SMALL_CLASSES, SPARSE, VALUES

Keywords: TypeAlias = dict[str, Any]

#: Stands for a value that depends on the data.
SUITABLE = "?"

DENSE_MODELS = {"logistic_regression": CLASSES, "linear_regression": VALUES, "mlp": SMALL_CLASSES + VALUES}
MODELS = DENSE_MODELS | {
    "sparse_logistic_regression": CLICKS,
    "factorization_machine": CLICKS,
    "matrix_factorization": RATINGS,
}
MODEL_WEIGHTS = [6, 6, 3, 2, 2, 1]


def each(key: str, *values: object, **others: object) -> list[Keywords]:
    return [{key: value, **others} for value in values]


#: Each entry is a setting with its usual values. Popular settings are repeated, so that they are drawn more often.
SETTINGS: list[list[Keywords]] = [
    *[each("mode", "async", "ssp")] * 3,
    *[each("optimizer", "sgd", "adam", "adamw", "adagrad", "rmsprop", "ftrl")] * 2,
    *2
    * [
        each("batch_size", 32, 128, 256, 0),
        each("epochs", 5, 20, 50),
        each("validation", SUITABLE),
        each("test", SUITABLE),
    ],
    [
        {"mode": "async", "weighted": True},
        {"mode": "async", "staleness_scaling": True},
        {"mode": "async", "max_delay": 4},
    ],
    each("steps", 200, 500),
    each("learning_rate", 0.01, 0.1),
    each("momentum", 0.9, optimizer="sgd"),
    each("weight_decay", 1e-4),
    each("clip_norm", 1.0, 5.0),
    each("warmup_steps", 20),
    each("local_steps", 4, 16),
    [{"schedule": "cosine"}, {"schedule": "step", "decay_steps": 100, "decay_rate": 0.5}],
    each("shards", 1, 2, 8, 16),
    each("contiguous_shards", True),
    each("shard_weights", [1, 1, 2, 4], shards=4),
    each("batch_of", "shard"),
    each("backup_workers", 1),
    each("aggregate", "median"),
    each("reduce", "sum"),
    each("standardize", False),
    each("push", "bf16", "int8") + each("pull", "bf16", "int8"),
    each("dtype", "float32", "float64"),
    each("start", SUITABLE),
    each("early_stopping", 3, 10, validation=SUITABLE),
    each("tolerance", 1e-3, 1e-4),
    each("target_loss", SUITABLE),
    each("weight", "w"),
]
OPTIONS = {
    "logistic_regression": [each("alpha", 0.1, 5.0), each("class_weight", "balanced")],
    "linear_regression": [each("alpha", 1.0), each("loss", "poisson")],
    "mlp": [
        each("hidden", [32], [64, 32]),
        each("activation", "tanh"),
        each("l2", 1e-4),
        each("optimizer", "lbfgs", steps=100),
    ],
    "factorization_machine": [each("rank", 4, 16)],
}

#: With these settings, the result depends on the speed of the workers.
TIMING_KEYS = {"mode", "backup_workers"}


@dataclass(frozen=True)
class Case:
    seed: int
    model: str
    data: str
    #: The order of the training rows: raw, sorted or shuffled.
    order: str
    #: The kind of file or object that holds the rows.
    form: str
    #: here: in this process; slow: simulated, with a slow worker; resume: also stopped and extended; servers: on two
    #: servers; cli: also from the command line.
    way: str
    drawn: list[Keywords]

    @property
    def settings(self) -> Keywords:
        return {key: value for setting in self.drawn for key, value in setting.items()}


def draw(seed: int) -> Case:
    """Return a model, its data, and one to three settings."""
    rng = Random(seed)
    [model] = rng.choices([*MODELS], MODEL_WEIGHTS)
    data = rng.choice(MODELS[model])
    settings = rng.sample(SETTINGS + OPTIONS.get(model, []), rng.randint(1, 3))
    drawn = [rng.choice(values) for values in settings]
    keys = {key for setting in drawn for key in setting}
    # Only a simulation gives stale gradients and a slow worker in one process.
    ways = {"slow": 15, "here": 81} if keys & TIMING_KEYS else {"here": 84, "resume": 12}
    ways |= {"servers": 3, "cli": 1}
    [way] = rng.choices([*ways], [*ways.values()])
    files = ["csv", "parquet", "folder"]
    objects = ["frame"]
    if data == SPARSE:
        files = ["svm"]
        objects = ["csr"]
        drawn = [setting for setting in drawn if "weight" not in setting] or [{"seed": 1}]
    elif model in DENSE_MODELS and "penguins" not in data and "weight" not in keys:
        objects += ["float64", "float32"]
    form = rng.choice(files if way in ("servers", "cli") else files + 2 * objects)
    return Case(seed, model, data, rng.choice(["raw", "sorted", "shuffled"]), form, way, drawn)
