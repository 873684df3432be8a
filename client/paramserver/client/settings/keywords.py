"""The settings of `train`, for editors, type checkers and `help(train)`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypeAlias, TypedDict

from paramserver.client.results.result import Result
from paramserver.client.results.trained_model import TrainedModel
from paramserver.wire.methods import Aggregation, Compressor, Consistency, Optimizer

#: Columns by name or number.
Columns: TypeAlias = Sequence[str | int]


class Settings(TypedDict, total=False):
    """The settings of `train`, described in docs/job-file.md.

    Length: epochs, steps, target_loss, tolerance, patience, max_seconds, early_stopping, watch, validate_every.
    Columns: label, features, ignore, categories, max_categories, numbers, hash, weight, missing, standardize.
    Batches: batch_size, batch_of, shards, shard_weights, sites, seed, dtype.
    Built-in models: hidden, activation, output, alpha, l2, classes, rank, scale, loss, quantile.
    Optimizer: optimizer, learning_rate, momentum, nesterov, weight_decay, beta1, beta2, epsilon, rho,
        initial_accumulator, l1, l2, beta, curvature, clip_norm, groups.
    Learning rate: schedule, warmup_steps, decay_steps, decay_rate, final_learning_rate.
    Workers: mode, backup_workers, staleness, max_delay, staleness_scaling, reduce, aggregate, trim, byzantine,
        clip_shard_norm, refuse_norm, local_steps, local_update, local_learning_rate.
    Messages: push, pull, exact_every.
    Servers: partitions, durability, snapshot_every_s, hash_every, lease_s, stuck_s, absent_s, max_bad_pushes,
        table_max_rows, table_max_age.
    Differential privacy, as a dict with noise, clip, delta and classes: privacy.
    An earlier model to start from: start.
    Whole sections of a job file, as dicts: task, train, stop, wire.
    """

    task: Mapping[str, Any]
    start: str | Path | Result | TrainedModel
    hidden: Sequence[int]
    activation: Literal["relu", "tanh"]
    output: Literal["auto", "classes", "value"]
    alpha: float
    classes: int
    rank: int
    scale: float
    loss: Literal["auto", "logistic", "squared", "huber", "absolute", "quantile", "poisson"]
    quantile: float

    validate_every: float
    label: str | int
    shards: int
    shard_weights: Sequence[float]
    sites: bool
    batch_size: int
    batch_of: Literal["shard", "step"]
    standardize: bool
    hash: Columns
    features: Columns
    ignore: Columns
    categories: Columns
    max_categories: int
    numbers: Columns
    weight: str | int
    missing: Literal["error", "drop", "mean"]

    train: Mapping[str, Any]
    mode: Literal["sync", "async", "ssp"] | str | Consistency | type[Consistency]
    backup_workers: int
    staleness: int
    max_delay: int
    staleness_scaling: bool
    reduce: Literal["mean", "sum"]
    aggregate: Literal["mean", "median", "trimmed_mean", "krum", "multi_krum"] | str | Aggregation | type[Aggregation]
    trim: int
    byzantine: int
    clip_shard_norm: float
    refuse_norm: float
    local_steps: int
    local_update: Literal["gradient", "difference"]
    local_learning_rate: float | None
    epochs: float | None
    steps: int | None
    seed: int
    dtype: Literal["float32", "float64"]

    optimizer: (
        Literal["sgd", "adam", "adamw", "adagrad", "rmsprop", "ftrl", "lbfgs"]
        | str
        | Optimizer
        | type[Optimizer]
        | Mapping[str, Any]
    )
    learning_rate: float
    momentum: float
    nesterov: bool
    weight_decay: float
    beta1: float
    beta2: float
    epsilon: float
    rho: float
    initial_accumulator: float
    l1: float
    l2: float
    beta: float
    curvature: bool
    clip_norm: float
    schedule: Literal["constant", "step", "cosine"]
    warmup_steps: int
    decay_steps: int
    decay_rate: float
    final_learning_rate: float
    groups: Sequence[Mapping[str, Any]]

    stop: Mapping[str, Any]
    target_loss: float | None
    tolerance: float
    patience: int
    max_seconds: float
    early_stopping: int
    watch: str

    partitions: int
    durability: Literal["none", "snapshot", "log"]
    snapshot_every_s: float
    hash_every: int
    lease_s: float
    stuck_s: float
    absent_s: float
    max_bad_pushes: int
    table_max_rows: int
    table_max_age: int

    wire: Mapping[str, Any]
    push: Literal["full", "bf16", "fp16", "int8"] | str | Compressor | type[Compressor]
    pull: Literal["full", "bf16", "fp16"]
    exact_every: int

    privacy: Mapping[str, Any] | None
