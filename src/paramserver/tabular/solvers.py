"""The default training settings of each built-in model: optimizer, epochs and local steps.

`recipes` defines the problem that is solved.
`training.settings.defaults` adds what all models need, such as shards and batches.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from paramserver.models.built_in import BUILT_IN
from paramserver.tabular.linear_units import LINEAR_MODELS
from paramserver.tabular.readers.data_profile import DataProfile
from paramserver.tabular.recipes import DENSE_MODELS, Sections, apply_recipe
from paramserver.tabular.warm_start import open_start_at
from paramserver.wire.errors import JobError, ParamserverError
from paramserver.wire.job.file_names import is_url
from paramserver.wire.job.length import CLICK_MODELS
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.job.schema import LENGTH_KEYS, NEEDED_BY_SEARCH, Job, TrainSection
from paramserver.wire.job.section import is_custom

#: The learning rate of each optimizer for linear models and for networks. Both assume standardised features, and labels
#: that are either classes or standardised too.
LINEAR_RATES = {"sgd": 0.1, "adam": 0.01, "adamw": 0.01, "adagrad": 0.5, "rmsprop": 0.01, "ftrl": 0.1}
NETWORK_RATES = {"sgd": 0.1, "adam": 0.003, "adamw": 0.003, "adagrad": 0.03, "rmsprop": 0.003, "ftrl": 0.1}

#: Number of rounds that L-BFGS needs to come close to the minimum. Each round is an epoch.
MIN_LBFGS_ROUNDS = 10
#: Logistic regression switches to its sparse variant for svmlight files that are larger than this in all.
_MAX_SPARSE_BYTES = 1 << 31

#: Without early stopping, a network takes about this many steps.
NETWORK_STEPS = 3000
#: The minimum and the maximum number of default epochs without early stopping.
DEFAULT_EPOCH_RANGE = (10, 100)
#: In its default epochs, a wide network would memorise this many rows at the usual learning rate.
FEW_ROWS = 600
#: The learning rate of a wide network with at most `FEW_ROWS` rows.
FEW_ROWS_RATE = 0.001
#: A wide network has a layer of at least this size.
WIDE_LAYER_SIZE = 256
#: The approximate minimum number of steps for a linear model that trains on mini-batches.
LINEAR_STEPS = 500
#: Maximum number of epochs for a network with early stopping.
MAX_EPOCHS = 1000

#: The built-in models with embedding tables. The server chooses their epochs, see `wire.job.length`.
_SPARSE_MODELS = CLICK_MODELS | {"matrix_factorization"}
#: The learning rate of a matrix factorization for one shard. With n shards, their changes are averaged, so the rate can
#: be √n times as large.
_FACTORIZATION_RATE = 0.07
#: With `ftrl`, a model for click data takes about this many steps. Fewer steps learn less; more take longer.
_FTRL_STEPS = 128
#: The smallest and the largest default batch of such a step.
_FTRL_BATCH_RANGE = (64, 16_384)
#: The batch of such a step if nothing is known about the size of the data.
_FTRL_BATCH = 1024
#: A typical size of a row in a file, for data whose rows were not counted.
_ROW_BYTES = 100
#: Keys of the section `train` that can be set without turning off local SGD.
_LOCAL_SGD_COMPATIBLE_KEYS = frozenset({"epochs", "steps", "seed", "dtype", "local_steps", "local_learning_rate"})
#: Examples per shard between two exchanges in local SGD. A larger number is faster, but each shard then learns
#: longer without the updates of the others.
_LOCAL_EXAMPLES = 25_000


def choose_problem(sections: Sections, use: str, base: Path, profile: DataProfile, earlier: Job | None) -> str:
    """Apply the recipe of a model, choose L-BFGS if it suits, and return the name of the model that is trained.

    For the arguments, see `training.settings.defaults.fill_in`.
    A name that is not built in refers to a user-defined model.

    Raises:
        JobError: if the model cannot be trained privately.
    """
    data = sections["data"]
    optimizer = sections["optimizer"]
    is_large = profile.is_sparse and profile.nbytes > _MAX_SPARSE_BYTES
    if use == "logistic_regression" and (data.get("hash") or is_large):
        # Switch to the sparse variant, which handles any number of features and data that does not fit in memory.
        use = sections["task"]["use"] = "sparse_logistic_regression"
    if sections.get("privacy") is not None and use in _SPARSE_MODELS:
        raise JobError(f"{use} cannot be combined with privacy, which must hide the rows that a batch looks up")
    earlier = earlier or _read_warm_start_job(_earlier_model(sections), base)
    apply_recipe(sections, use, profile.is_sparse, earlier)
    if use in CLICK_MODELS and earlier is not None and earlier.task.use == use and not earlier.train.uses_local_steps:
        _inherit_optimizer(sections, earlier)
    if _uses_lbfgs(use, sections):
        optimizer["name"] = "lbfgs"
        if use in LINEAR_MODELS:
            optimizer.setdefault("curvature", True)
    if use in CLICK_MODELS and optimizer.get("name") == "ftrl":
        _choose_ftrl_steps(sections, profile)
    return use


def choose_steps(sections: Sections, use: str, rows: int) -> None:
    """Choose the epochs and the local steps of a built-in model, once its shards and batches are chosen."""
    takes_steps = sections["optimizer"].get("name") != "lbfgs"
    if use in BUILT_IN and takes_steps and _earlier_model(sections) and not _has_early_stopping(sections):
        # More epochs would fit the new rows alone, and undo what the earlier model has learnt.
        _default_to_one_epoch(sections)
    if use in DENSE_MODELS and takes_steps:
        _choose_epochs(sections, rows, has_layers=use == "mlp")
    for section, chosen in _local_sgd_settings(use, sections).items():
        sections.setdefault(section, {}).update(chosen)
    if use in CLICK_MODELS and sections.get("train", {}).get("local_update") == "difference":
        _refuse_quantization(sections.get("wire", {}), use)


def default_optimizer(sections: Sections, use: str) -> str:
    """Return the name of the optimizer for a built-in model."""
    if use == "mlp":
        return "adam"
    if use != "linear_regression":
        return "adagrad" if use in LINEAR_MODELS else "sgd"
    if sections["task"].get("options", {}).get("loss") == "poisson":
        # Only with the squared error does the size of the gradient indicate a suitable step size.
        return "adam"
    # Adagrad cannot diverge, however correlated the features are, but its steps suit only standardised labels.
    asks_for_sgd = {"learning_rate", "momentum", "nesterov"} & {*sections["optimizer"]}
    return "adagrad" if sections["data"].get("standardize_label") and not asks_for_sgd else "sgd"


def choose_rate(sections: Sections, use: str) -> None:
    """Choose the learning rate of a built-in model, once its optimizer is chosen."""
    optimizer = sections["optimizer"]
    has_layers = use == "mlp"
    rates = NETWORK_RATES if has_layers else LINEAR_RATES
    if optimizer["name"] in rates:
        optimizer.setdefault("learning_rate", rates[optimizer["name"]])
    if optimizer["name"] == "adagrad" and not has_layers:
        # Without an initial accumulator, the first steps would be too large at this learning rate.
        optimizer.setdefault("initial_accumulator", 1.0)


def _uses_lbfgs(model: str, sections: Sections) -> bool:
    """Return whether training uses L-BFGS to search for the minimum of the loss.

    It does if the user asks for it, and for linear models unless the user's settings imply another method.
    """
    name = sections["optimizer"].get("name")
    if name is not None:
        return bool(name == "lbfgs")
    train = sections.get("train", {})
    if model not in LINEAR_MODELS or sections.get("privacy") is not None:
        return False
    if sections["optimizer"] or sections["data"].get("hash") or "steps" in train:
        return False
    if prefers_mini_batches(train.get("epochs")):
        return False
    if _earlier_model(sections):
        # L-BFGS reaches the same minimum from any starting point, so it would forget the earlier data.
        return False
    keys = (key.split(".") for key in NEEDED_BY_SEARCH)
    settings = {f"{section}.{key}": sections.get(section, {}).get(key) for section, key in keys}
    return all(value in (None, NEEDED_BY_SEARCH[key]) for key, value in settings.items())


def prefers_mini_batches(epochs: Any) -> bool:
    """Return whether `epochs` is so low that mini-batches learn more than full-batch rounds. None means no limit."""
    return isinstance(epochs, int | float) and epochs < MIN_LBFGS_ROUNDS


def _earlier_model(sections: Sections) -> str:
    """Return the name of the model that training starts from. Arrays are only initial values, and change no default."""
    start = sections["task"].get("start")
    return start if isinstance(start, str) else ""


def _read_warm_start_job(start: str, base: Path) -> Job | None:
    """Return the job that trained the model in a file or folder; None if there is none. Workers report that error."""
    with suppress(ParamserverError):
        return open_start_at(start, base / start).job if start else None
    return None


def _choose_epochs(sections: Sections, rows: int, has_layers: bool) -> None:
    """Choose enough epochs for a model that learns in small steps. Early stopping ends a network when it is trained."""
    train = sections.setdefault("train", {})
    batch = positive_or_zero(sections["data"]["batch_size"])
    if {*LENGTH_KEYS} & {*train} or sections["data"]["batch_of"] == "shard":
        return
    # Extra epochs would spend privacy budget.
    allows_more = sections.get("privacy") is None
    if has_layers and _has_early_stopping(sections):
        train["epochs"] = MAX_EPOCHS
    elif not rows and allows_more and _has_files_or_sites(sections["data"]):
        # Ask for steps instead of epochs, because only the server will know the total row count.
        train.setdefault("min_steps", NETWORK_STEPS if has_layers else LINEAR_STEPS)
    elif has_layers and rows and batch:
        min_epochs, max_epochs = DEFAULT_EPOCH_RANGE
        train["epochs"] = max(min_epochs, min(max_epochs, NETWORK_STEPS * batch // rows))
        if rows <= FEW_ROWS and _is_wide(sections) and sections["optimizer"].get("name", "adam") == "adam":
            sections["optimizer"].setdefault("learning_rate", FEW_ROWS_RATE)
    elif not has_layers and rows and allows_more:
        train["epochs"] = max(DEFAULT_EPOCH_RANGE[0], LINEAR_STEPS * min(batch or rows, rows) // rows)


def _has_early_stopping(sections: Sections) -> bool:
    return bool(sections.get("stop", {}).get("early_stopping"))


def _default_to_one_epoch(sections: Sections) -> None:
    train = sections.setdefault("train", {})
    if not {*LENGTH_KEYS, "min_steps"} & {*train}:
        train["epochs"] = 1


def _inherit_optimizer(sections: Sections, earlier: Job) -> None:
    """Keep the optimizer of a model that did not learn example by example, unless the user names another.

    Its rows do not record how much they have seen, so the default update would let a small day overwrite them.
    """
    optimizer = sections["optimizer"]
    train = sections.setdefault("train", {})
    if "name" in optimizer or "local_update" in train:
        return
    train["local_update"] = "gradient"
    train.setdefault("reduce", earlier.train.reduce)
    inherited = earlier.optimizer.model_dump(exclude_defaults=True) | {"name": earlier.optimizer.name}
    optimizer.update(inherited | optimizer)


def _choose_ftrl_steps(sections: Sections, profile: DataProfile) -> None:
    """Choose one pass in large batches. FTRL has no prior, so further epochs would memorise rare ids."""
    data = sections["data"]
    _default_to_one_epoch(sections)
    # With a sum, every example counts the same, whatever the size of its batch.
    sections["train"].setdefault("reduce", "sum")
    if data["batch_of"] == "step":
        rows = profile.rows or profile.nbytes // _ROW_BYTES
        smallest, largest = _FTRL_BATCH_RANGE
        batch = min(largest, max(smallest, rows // _FTRL_STEPS)) if rows else _FTRL_BATCH
        data.setdefault("batch_size", max(batch, positive_or_zero(data.get("shards"))))


def _refuse_quantization(wire: Mapping[str, Any], use: str) -> None:
    """Refuse int8 and int4: the intercept would share a scale with the large sums in `memory`, and be rounded away."""
    for key in ("push", "pull"):
        if wire.get(key) in ("int8", "int4"):
            raise JobError(
                f"wire.{key} = {wire[key]!r} would damage the intercept of {use}, and save nothing, because embedding "
                f"rows are never compressed: leave out {key}"
            )


def _is_wide(sections: Sections) -> bool:
    hidden = sections["task"].get("options", {}).get("hidden", [WIDE_LAYER_SIZE])
    return isinstance(hidden, list | tuple) and any(positive_or_zero(size) >= WIDE_LAYER_SIZE for size in hidden)


def _has_files_or_sites(data: Mapping[str, Any]) -> bool:
    source = str(data["source"])
    return bool(data.get("sites")) or is_url(source) or not is_custom(source)


def _local_sgd_settings(use: str, sections: Sections) -> Sections:
    """Return the settings for local SGD, with which a sparse model learns one example at a time.

    The result is {} for other models, and if the user has chosen another way of learning.
    """
    data, train, optimizer = (sections.get(section, {}) for section in ("data", "train", "optimizer"))
    if use not in _SPARSE_MODELS or "local_update" in train:
        return {}
    if any(train[key] != TrainSection.default_of(key) for key in train.keys() - _LOCAL_SGD_COMPATIBLE_KEYS):
        return {}
    if any(optimizer[key] != OptimizerSection.default_of(key) for key in optimizer.keys() - {"learning_rate"}):
        return {}
    shards = positive_or_zero(data["shards"])
    rate = optimizer.get("learning_rate", 1)
    batch = positive_or_zero(data["batch_size"]) * (shards if data["batch_of"] == "shard" else 1)
    if not batch or not isinstance(rate, int | float) or not rate > 0:
        # A batch size of 0 means all rows. Invalid values are reported when the job is created.
        return {}
    default_rate = 1.0 if use in CLICK_MODELS else _FACTORIZATION_RATE * math.sqrt(shards)
    chosen = {
        "local_steps": max(1, _LOCAL_EXAMPLES * shards // max(batch, shards)),
        "local_update": "difference",
        "local_learning_rate": optimizer.get("learning_rate", default_rate),
    }
    chosen |= {key: train[key] for key in chosen if key in train}
    return {"train": chosen, "optimizer": {"name": "sgd", "learning_rate": 1.0}}


def positive_or_zero(value: Any) -> int:
    """Return a setting if it is a positive integer, or else 0. Invalid values are reported when the job is created."""
    return value if isinstance(value, int) and value > 0 else 0
