"""The default training settings of each built-in model: optimizer, epochs and local steps.

`recipes` defines the problem that is solved, and `step_sizes` chooses batches and learning rates.
`training.settings.defaults` adds what all models need, such as shards and batches.
"""

from __future__ import annotations

import math
import reprlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from paramserver.models.data_profile import DataProfile
from paramserver.tabular.recipes import CLICK_MODELS, DENSE_MODELS, LINEAR_MODELS, apply_recipe
from paramserver.tabular.warm_start import open_start_at
from paramserver.wire.errors import JobError, ParamserverError
from paramserver.wire.job.file_names import is_url
from paramserver.wire.job.keywords import Sections, keyword_of
from paramserver.wire.job.length import DEFAULT_EPOCHS
from paramserver.wire.job.optimizer_section import record_of, without_other_schedules
from paramserver.wire.job.schema import DEFAULT_STEPS, KEYS, LENGTH_KEYS, DataSection, Job, OnlineSection
from paramserver.wire.job.section import is_custom
from paramserver.wire.job.setting import LBFGS, ONLINE, Kind

#: Number of rounds that L-BFGS needs to come close to the minimum. Each round is an epoch.
MIN_LBFGS_ROUNDS = 10
#: Logistic regression switches to its sparse variant for svmlight files that are larger than this in all.
_MAX_SPARSE_BYTES = 1 << 31

#: Rows per step, summed over all shards.
BATCH_SIZE: int = DataSection.default_of("batch_size")
#: With few rows, the default batch shrinks so that an epoch has this many steps.
MIN_STEPS_PER_EPOCH = 8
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
#: With local steps, the default length has at least this many updates on the server.
MIN_EXCHANGES = 100
#: Maximum number of default epochs for a network with early stopping, or for a dense model with local steps.
MAX_EPOCHS = 1000

#: The built-in models with embedding tables.
_SPARSE_MODELS = CLICK_MODELS | {"matrix_factorization"}
#: The length of a model for click data, and its exchanges. No shard should learn alone for long.
_CLICK_ONLINE = OnlineSection(
    epochs=10, max_examples=500_000, rows_per_exchange=2048, min_exchanges=8, max_exchanges=32
)
_FACTORIZATION_ONLINE = OnlineSection(epochs=20)
#: The learning rate of a matrix factorization for one shard. With n shards, their changes are averaged, so the rate can
#: be √n times as large.
_FACTORIZATION_RATE = 0.07
#: Examples per shard between two exchanges in local SGD. A larger number is faster, but each shard then learns
#: longer without the updates of the others.
_LOCAL_EXAMPLES = 25_000


def choose_problem(
    sections: Sections, use: str, base: Path, profile: DataProfile, earlier: Job | None
) -> tuple[str, Job | None]:
    """Apply the recipe of a model. Return the name of the model that is trained, and the job that it starts from.

    For the arguments, see `training.settings.defaults.fill_in`.
    A name that is not built in refers to a user-defined model.

    Raises:
        JobError: if the model cannot be trained privately.
    """
    data = sections["data"]
    is_large = profile.is_sparse and profile.nbytes > _MAX_SPARSE_BYTES
    if use == "logistic_regression" and (data.get("hash") or is_large):
        # Switch to the sparse variant, which handles any number of features and data that does not fit in memory.
        use = sections["task"]["use"] = "sparse_logistic_regression"
    if sections.get("privacy") is not None and use in _SPARSE_MODELS:
        raise JobError(f"{use} cannot be combined with privacy, which must hide the rows that a batch looks up")
    earlier = earlier or _read_warm_start_job(earlier_model(sections), base)
    apply_recipe(sections, use, profile.is_sparse, earlier)
    return use, earlier


def choose_method(sections: Sections, use: str, earlier: Job | None) -> str:
    """Choose L-BFGS if it suits. Return the setting that replaces the model's default method; empty if none does.

    Linear models run L-BFGS by default, and sparse models learn example by example.
    """
    optimizer = sections["optimizer"]
    cause = ""
    if use in LINEAR_MODELS and "name" not in optimizer and not (cause := _why_not_lbfgs(sections)):
        optimizer["name"] = "lbfgs"
    if use in LINEAR_MODELS and optimizer.get("name") == "lbfgs":
        optimizer.setdefault("curvature", True)
    if use in _SPARSE_MODELS:
        cause = _why_not_online(sections)
    is_same_model = use in CLICK_MODELS and earlier is not None and earlier.task.use == use
    if is_same_model and earlier is not None and not earlier.train.uses_local_steps:
        cause = _inherit_optimizer(sections, earlier) or cause
    if use in _SPARSE_MODELS and "name" not in optimizer:
        _refuse_scaled_pushes(sections.get("train", {}), use)
    if use in CLICK_MODELS and cause and sections.get("train", {}).get("local_update") != "difference":
        _refuse_drift(sections["task"].get("options", {}), use, cause, earlier)
    return cause


def choose_steps(sections: Sections, use: str, rows: int, is_replaced: bool) -> None:
    """Choose the epochs of a warm start, and the epochs and local steps of a built-in model.

    Call this once the shards and batches are chosen.

    `is_replaced` says whether `choose_method` has returned a setting.
    """
    takes_steps = sections["optimizer"].get("name") != "lbfgs"
    if takes_steps and earlier_model(sections) and not _has_early_stopping(sections):
        # More epochs would fit the new rows alone, and undo what the earlier model has learnt.
        _default_to_one_epoch(sections)
    if memorises_ids(sections, use) and not _has_early_stopping(sections):
        _default_to_one_epoch(sections)
    if use in DENSE_MODELS and takes_steps:
        _choose_epochs(sections, rows, has_layers=use == "mlp")
    sections.pop("online", None)
    if use not in _SPARSE_MODELS:
        return
    train = sections.setdefault("train", {})
    if not is_replaced:
        _choose_local_steps(sections, use)
    if train.get("local_update") == "difference":
        sections["online"] = _online_section(sections, use).model_dump()
        _refuse_target_of_local_losses(sections, use)
        if use in CLICK_MODELS:
            _refuse_quantization(sections.get("wire", {}), use)


def describe_method(sections: Sections, use: str, cause: str) -> str:
    """Say which method trains a model instead of its default, for how long, and why; empty if it is the default."""
    train = sections.get("train", {})
    if use not in LINEAR_MODELS and train.get("local_update") == "difference":
        return ""
    name = sections["optimizer"]["name"]
    default = "running lbfgs" if use in LINEAR_MODELS else "learning example by example"
    steps = "steps" if use in LINEAR_MODELS else "steps on batches"
    length = _describe_length(sections)
    return f"{use} takes {steps} with {name} instead of {default}, because of {cause}. It trains for {length}"


def _describe_length(sections: Sections) -> str:
    stop = sections.get("stop", {})
    may_stop_early = stop.get("target_loss") is not None or any(
        map(stop.get, ("tolerance", "max_seconds", "early_stopping"))
    )
    limit = "up to " if may_stop_early else ""
    for unit in ("step", "epoch"):
        count = sections.get("train", {}).get(f"{unit}s")
        if isinstance(count, int | float):
            return f"{limit}{count:,.10g} {unit}{'' if count == 1 else 's'}"
    return f"{limit}{DEFAULT_EPOCHS} epochs, or more on small data"


def memorises_ids(sections: Sections, use: str) -> bool:
    """Return whether a click model has an adaptive optimizer, which would memorise rare ids in a second epoch."""
    name = sections.get("optimizer", {}).get("name", "sgd")
    is_adaptive = name != "sgd" and record_of(name).rates is not None
    return use in CLICK_MODELS and is_adaptive and sections.get("train", {}).get("local_update") != "difference"


def has_few_rows(rows: int) -> bool:
    """Return whether the rows were counted, and make fewer than `MIN_STEPS_PER_EPOCH` batches of the usual size."""
    return 0 < rows < MIN_STEPS_PER_EPOCH * BATCH_SIZE


def rows_per_step(data: Mapping[str, Any], rows: int) -> int:
    """Return the number of rows in one batch of all shards together; 0 if it is unknown."""
    shards = positive_or_zero(data["shards"]) if data["batch_of"] == "shard" else 1
    return min(filter(None, (positive_or_zero(data["batch_size"]) * shards, rows)), default=0)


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
    optimizer = sections["optimizer"]
    asks_for_sgd = "learning_rate" in optimizer or optimizer.get("momentum") or optimizer.get("nesterov")
    return "adagrad" if sections["data"].get("standardize_label") and not asks_for_sgd else "sgd"


def _why_not_lbfgs(sections: Sections) -> str:
    """Return the setting with which a linear model takes steps instead of running L-BFGS; empty if there is none."""
    data = sections["data"]
    train = sections.get("train", {})
    if sections.get("privacy") is not None:
        return "privacy"
    if earlier_model(sections):
        # L-BFGS reaches the same minimum from any starting point, so it would forget the earlier data.
        return "start"
    if prefers_mini_batches(train.get("epochs")):
        return f"epochs={train['epochs']}"
    # These keys are unset by default, so any value selects training on batches.
    for name, value in (
        ("batch_size", data.get("batch_size")),
        ("steps", train.get("steps")),
        ("learning_rate", sections["optimizer"].get("learning_rate")),
        ("hash", data.get("hash")),
    ):
        if value:
            return f"{name}={value!r}"
    return _first_unsupported(sections, LBFGS)


def _why_not_online(sections: Sections) -> str:
    """Return the setting with which a sparse model does not learn example by example; empty if there is none."""
    train = sections.get("train", {})
    name = sections["optimizer"].get("name", "sgd")
    if name != "sgd":
        return f"optimizer={name!r}"
    if train.get("local_update") == "gradient":
        return "local_update='gradient'"
    if sections["data"].get("batch_size") == 0:
        return "batch_size=0"
    return _first_unsupported(sections, ONLINE)


def _first_unsupported(sections: Sections, method: Kind) -> str:
    """Return the first setting that a method does not support. Defaults and keys of other modes do not count."""
    train = sections.get("train", {})
    for key in KEYS:
        value = (sections.get(key.section) or {}).get(key.name, key.default)
        has_effect = value != key.default and key.declared.has_effect(train.get("mode", "sync"), train.get("weighted"))
        if has_effect and method not in key.declared.kinds:
            return f"{keyword_of(key)}={reprlib.repr(value)}"
    return ""


def prefers_mini_batches(epochs: Any) -> bool:
    """Return whether `epochs` is so low that mini-batches learn more than full-batch rounds. None means no limit."""
    return isinstance(epochs, int | float) and epochs < MIN_LBFGS_ROUNDS


def earlier_model(sections: Sections) -> str:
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
    data = sections["data"]
    batch = rows_per_step(data, 0)
    if {*LENGTH_KEYS} & {*train} or (data["batch_of"] == "shard" and train.get("local_steps", 1) == 1):
        return
    # Extra epochs would spend privacy budget.
    allows_more = sections.get("privacy") is None
    steps_per_epoch = math.ceil(rows / batch) if rows and batch else 1
    wanted_epochs = min(DEFAULT_EPOCH_RANGE[1], math.ceil(positive_or_zero(train.get("min_steps")) / steps_per_epoch))
    if (local_steps := positive_or_zero(train.get("local_steps"))) > 1:
        wanted_epochs = max(wanted_epochs, min(MAX_EPOCHS, math.ceil(MIN_EXCHANGES * local_steps / steps_per_epoch)))
    if has_layers and _has_early_stopping(sections):
        train["epochs"] = MAX_EPOCHS
    elif not rows and allows_more and _has_files_or_sites(sections["data"]):
        # Ask for steps instead of epochs, because only the server will know the total row count.
        train.setdefault("min_steps", NETWORK_STEPS if has_layers else LINEAR_STEPS)
    elif has_layers and rows and batch:
        min_epochs, max_epochs = DEFAULT_EPOCH_RANGE
        steps = NETWORK_STEPS
        if has_few_rows(rows) and steps_per_epoch <= MIN_STEPS_PER_EPOCH:
            # The smaller default batch must not give the network more steps in which to memorise these rows.
            steps = max(DEFAULT_STEPS, max_epochs * math.ceil(rows / BATCH_SIZE))
        train["epochs"] = max(min_epochs, min(max_epochs, steps * batch // rows), wanted_epochs)
        if rows <= FEW_ROWS and _is_wide(sections) and sections["optimizer"].get("name", "adam") == "adam":
            sections["optimizer"].setdefault("learning_rate", FEW_ROWS_RATE)
    elif not has_layers and rows and allows_more:
        train["epochs"] = max(DEFAULT_EPOCH_RANGE[0], LINEAR_STEPS * min(batch or rows, rows) // rows, wanted_epochs)


def _has_early_stopping(sections: Sections) -> bool:
    return bool(sections.get("stop", {}).get("early_stopping"))


def _default_to_one_epoch(sections: Sections) -> None:
    train = sections.setdefault("train", {})
    if not {*LENGTH_KEYS, "min_steps"} & {*train}:
        train["epochs"] = 1


def _inherit_optimizer(sections: Sections, earlier: Job) -> str:
    """Keep the optimizer of a model that did not learn example by example, and return why; empty if it is not kept.

    Its rows do not record how much they have seen, so the default update would let a small day overwrite them.
    """
    optimizer = sections["optimizer"]
    train = sections.setdefault("train", {})
    if "name" in optimizer or "local_update" in train:
        return ""
    train["local_update"] = "gradient"
    train.setdefault("reduce", earlier.train.reduce)
    inherited = earlier.optimizer.model_dump(exclude_defaults=True) | earlier.optimizer.model_dump(
        include={"name", "learning_rate"}
    )
    if "learning_rate" in optimizer:
        inherited.pop("limit_rate", None)
    schedule = optimizer.get("schedule", earlier.optimizer.schedule)
    optimizer.update(without_other_schedules(inherited, schedule) | optimizer)
    return "start, which names a model that was trained on batches"


def _refuse_scaled_pushes(train: Mapping[str, Any], use: str) -> None:
    """Refuse keys that scale each push outside `sync`. With a fallback, the method would depend on the mode."""
    for key in ("weighted", "staleness_scaling"):
        if train.get(key) is True and train.get("mode", "sync") != "sync" and "local_update" not in train:
            raise JobError(
                f"{key}=True cannot be combined with the default method of {use}, which learns example by example and "
                f'scales its own pushes: leave out {key}, or name an optimizer, such as optimizer="adagrad"'
            )


def _refuse_drift(options: Mapping[str, Any], use: str, cause: str, earlier: Job | None) -> None:
    """Refuse `drift` for a model that takes steps on batches, unless the value is only inherited."""
    drift = options.get("drift")
    if drift and (earlier is None or drift != earlier.task.options.get("drift")):
        raise JobError(
            f"drift = {drift!r} has no effect here: {use} takes steps on batches instead of learning example by "
            f"example, because of {cause}. Leave out drift"
        )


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


def _choose_local_steps(sections: Sections, use: str) -> None:
    """Choose the settings of local SGD, with which a sparse model learns one example at a time."""
    data, train, optimizer = sections["data"], sections["train"], sections["optimizer"]
    shards = positive_or_zero(data["shards"])
    rate = optimizer.get("learning_rate", 1)
    batch = positive_or_zero(data["batch_size"]) * (shards if data["batch_of"] == "shard" else 1)
    if not batch or not isinstance(rate, int | float) or not rate > 0:
        # Invalid values are reported when the job is created.
        return
    train.setdefault("local_steps", max(1, _LOCAL_EXAMPLES * shards // max(batch, shards)))
    train.setdefault("local_update", "difference")
    if train.get("local_learning_rate") is None:
        # The rate that the user has in mind is that of the examples. The server only averages the shards' changes.
        train["local_learning_rate"] = optimizer.pop("learning_rate", online_rate(use, shards))
    optimizer.setdefault("name", "sgd")
    optimizer.setdefault("learning_rate", 1.0)


def online_rate(use: str, shards: int) -> float:
    """Return the default learning rate of a model that learns example by example."""
    return 1.0 if use in CLICK_MODELS else _FACTORIZATION_RATE * math.sqrt(shards)


def _refuse_target_of_local_losses(sections: Sections, use: str) -> None:
    """Refuse `target_loss` if shards may differ: each shard's own copy of θ then has a far lower loss than θ."""
    if sections.get("stop", {}).get("target_loss") is not None and sections["data"].get("contiguous_shards"):
        raise JobError(
            f"target_loss cannot be combined with contiguous_shards for {use}, because each shard reports the loss of "
            "its own copy of the model: use validation and early_stopping instead"
        )


def _online_section(sections: Sections, use: str) -> OnlineSection:
    if use not in CLICK_MODELS:
        return _FACTORIZATION_ONLINE
    # Early stopping ends the training before it overfits, so it may take all epochs.
    return _CLICK_ONLINE.model_copy(update={"max_examples": 0}) if _has_early_stopping(sections) else _CLICK_ONLINE


def positive_or_zero(value: Any) -> int:
    """Return a setting if it is a positive integer, or else 0. Invalid values are reported when the job is created."""
    return value if isinstance(value, int) and value > 0 else 0
