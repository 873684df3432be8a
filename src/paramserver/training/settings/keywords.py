"""The settings of `train` for editors, type checkers and `help(train)`, and what other libraries call them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypeAlias, TypedDict

from paramserver.training.results.result import Result
from paramserver.training.results.trained_model import TrainedModel
from paramserver.wire.job.methods import Aggregation, Compressor, Consistency, Optimizer

#: Columns by name or number.
Columns: TypeAlias = Sequence[str | int]

#: What to use instead of each name, in one sentence.
FAMILIAR_NAMES = {
    **dict.fromkeys(("lr", "eta", "learning_rate_init"), "use learning_rate"),
    **dict.fromkeys(("random_state", "random_seed"), "use seed"),
    **dict.fromkeys(("n_jobs", "num_workers"), "use workers, the number of worker processes"),
    "verbose": "use progress=True",
    **dict.fromkeys(("max_iter", "n_estimators", "num_steps"), "use epochs, the passes over the data, or steps"),
    "C": "use alpha=0.5 / C, so that C=1 is alpha=0.5",
    "penalty": "use alpha, the weight of the squared parameters",
    "betas": "use beta1 and beta2",
    "eps": "use epsilon",
    **dict.fromkeys(("scheduler", "lr_scheduler"), "use schedule, such as schedule='cosine'"),
    **dict.fromkeys(("solver", "optim"), "use optimizer, such as optimizer='adam'"),
    "tol": "use tolerance, or early_stopping with validation data",
    "hidden_layer_sizes": "use hidden, such as hidden=[128]",
    **dict.fromkeys(("validation_split", "validation_fraction"), "use validation=0.2 to hold out a fifth of the rows"),
    **dict.fromkeys(("validation_data", "eval_set"), "use validation, such as validation=(X, y)"),
    "test_size": "use test=0.2 to hold out a fifth of the rows",
    **dict.fromkeys(("X", "x", "y", "target"), "give the data as in train(model, X, y), or a table and label='price'"),
    **dict.fromkeys(
        ("sample_weight", "weights"),
        "give the weights of the rows as in train(model, (X, y, weights)), or weight='column'",
    ),
    "metrics": "the scores that suit the model are always computed, and your own model can have a method metrics",
    "callbacks": "use progress, a function or a list of functions that get every update",
    "device": "models compute with numpy on CPUs, and only a PyTorch module takes a device",
    "loss": "only linear_regression and mlp have several losses, such as loss='poisson', and only for values",
    "quantile": "a quantile loss needs a model of your own, see docs/own-model.md",
    "shuffle": "every epoch visits the rows in a new random order",
    **dict.fromkeys(
        ("noise", "noise_multiplier", "delta", "target_epsilon"), "use privacy={'noise': 1.1, 'delta': 1e-5}"
    ),
    **dict.fromkeys(
        ("clip", "max_grad_norm"), "use clip_norm, or privacy={'noise': 1.1, 'clip': 1.0} for each example"
    ),
    "warm_start": "use start, such as start=result",
}


class Settings(TypedDict, total=False):
    """The settings of `train`, described in docs/job-file.md.

    - Length: epochs, steps, target_loss, tolerance, patience, max_seconds, early_stopping, watch, validate_every.
    - Columns: label, features, ignore, categories, max_categories, numbers, hash, weight, class_weight, missing,
      standardize, standardize_label.
    - Batches: batch_size, batch_of, shards, shard_weights, sites, seed, dtype.
    - Built-in models: hidden, activation, output, alpha, l2, rank, scale, loss.
    - Optimizer: optimizer, learning_rate, momentum, nesterov, weight_decay, beta1, beta2, epsilon, rho,
      initial_accumulator, l1, l2, beta, curvature, clip_norm, groups.
    - Learning rate: schedule, warmup_steps, decay_steps, decay_rate, final_learning_rate.
    - Workers: mode, backup_workers, staleness, max_delay, staleness_scaling, reduce, aggregate, trim, byzantine,
      clip_shard_norm, refuse_norm, local_steps, local_update, local_learning_rate.
    - Messages: push, pull, exact_every.
    - Servers: partitions, durability, snapshot_every_s, lease_s, stuck_s, absent_s, balance, max_bad_pushes,
      table_max_rows, table_max_age.
    - Differential privacy, as a dict with noise, clip, delta and classes: privacy.
    - PyTorch modules: loss, metrics, device, amp.
    - An earlier model to start from: start.
    - Whole sections of a job file, as dicts: task, train, stop, wire.
    """

    task: Mapping[str, Any]
    start: str | Path | Result | TrainedModel
    hidden: Sequence[int]
    activation: Literal["relu", "tanh"]
    output: Literal["auto", "classes", "value"]
    alpha: float
    rank: int
    scale: float
    loss: Literal["auto", "logistic", "squared", "poisson"] | Callable[..., Any] | None
    metrics: Mapping[str, Callable[[Any, Any], Any]]
    device: str
    amp: bool

    validate_every: float
    label: str | int
    shards: int
    shard_weights: Sequence[float]
    sites: bool
    batch_size: int
    batch_of: Literal["shard", "step"]
    standardize: bool
    standardize_label: bool
    hash: Columns
    features: Columns
    ignore: Columns
    categories: Columns
    max_categories: int
    numbers: Columns
    weight: str | int
    class_weight: Literal["balanced"] | Mapping[Any, float] | None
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
    lease_s: float
    stuck_s: float
    absent_s: float
    balance: Literal["speed", "processes"]
    max_bad_pushes: int
    table_max_rows: int
    table_max_age: int

    wire: Mapping[str, Any]
    push: Literal["full", "bf16", "fp16", "int8", "int4"] | str | Compressor | type[Compressor]
    pull: Literal["full", "bf16", "fp16", "int8", "int4"]
    exact_every: int

    privacy: Mapping[str, Any] | None
