"""The settings that the client fills in where the user has set none, so that models learn well without tuning.

They apply to every way to start a training: `train`, a job file, the command line, the estimators, and the
modules for PyTorch and JAX. Servers and workers know only the defaults of the format, which never change.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from paramserver.data import open_source
from paramserver.data.tables.column_roles import EVERY
from paramserver.wire.errors import JobError, ParamserverError
from paramserver.wire.job import NEEDED_BY_SEARCH, DataSection, Job, TrainSection
from paramserver.wire.labels import MAX_CATEGORIES
from paramserver.wire.methods import is_own
from paramserver.wire.optimizer_section import OPTIMIZER_OPTIONS, OptimizerSection
from paramserver.wire.renamed import RENAMED
from paramserver.wire.section import Section
from paramserver.worker.models import load_model, reads_examples
from paramserver.worker.models.loading import BUILT_IN
from paramserver.worker.models.warm_start import at_path

#: The user's settings by section, as in a job file.
Sections = dict[str, dict[str, Any]]

#: The optimizer of a built-in model; "sgd" for all others. PyTorch modules and JAX functions get "adam".
OPTIMIZERS = {"logistic_regression": "adagrad", "softmax_regression": "adagrad", "mlp": "adam"}

#: The learning rate of each optimizer for linear models, for `mlp` and for unknown models. The first two assume
#: standardised features, and labels that are either classes or standardised too.
RATES: dict[str, dict[str, float]] = {
    "sgd": {"linear": 0.1, "layers": 0.1, "other": 0.1},
    "adam": {"linear": 0.01, "layers": 0.003, "other": 0.001},
    "adamw": {"linear": 0.01, "layers": 0.003, "other": 0.001},
    "adagrad": {"linear": 0.5, "layers": 0.03, "other": 0.01},
    "rmsprop": {"linear": 0.01, "layers": 0.003, "other": 0.001},
    "ftrl": {"linear": 0.1, "layers": 0.1, "other": 0.1},
}

#: The weight decay of AdamW, as in PyTorch.
ADAMW_DECAY = 0.01

#: The defaults of optax that differ from ours. `paramserver.jax` uses them.
OPTAX_DEFAULTS: dict[str, dict[str, float]] = {
    "adamw": {"weight_decay": 1e-4},
    "adagrad": {"initial_accumulator": 0.1, "epsilon": 1e-7},
    "rmsprop": {"rho": 0.9},
}

#: The options that only some optimizers have.
ALL_OPTIONS = frozenset(option for options in OPTIMIZER_OPTIONS.values() for option in options)

#: Built-in models whose features can be standardised.
_DENSE = frozenset({"linear_regression", "logistic_regression", "softmax_regression", "mlp"})
#: Built-in models whose loss has one minimum, which they can reach.
_LINEAR = _DENSE - {"mlp"}
#: The penalty `alpha` of linear models. For classification, it matches scikit-learn's LogisticRegression. For
#: regression, it only makes the solution unique if features are collinear.
CLASSES_ALPHA, VALUES_ALPHA = 0.5, 0.001
#: The penalty `l2` of a matrix factorization: users and items with few ratings stay near the mean.
PAIRS_L2 = 0.1
#: The number of factors of a matrix factorization.
PAIRS_RANK = 16
#: Number of rounds that L-BFGS needs to come close to the minimum. Each round is an epoch.
ENOUGH_ROUNDS = 10
#: Larger files may not fit in memory, which a full-batch round requires.
_MEMORY_BYTES = 1 << 31
#: Files of sparse data.
SPARSE_SUFFIXES = frozenset({".svm", ".svmlight", ".libsvm"})

#: Rows per step, summed over all shards.
BATCH_SIZE = 256
#: A PyTorch module is hardly faster on a batch with fewer rows.
_MIN_MODULE_ROWS = 32

#: Without early stopping, a network takes about this many steps, but trains between these numbers of epochs.
NETWORK_STEPS, EPOCHS = 3000, (10, 100)
#: Maximum number of epochs for a network with early stopping.
MOST_EPOCHS = 1000

#: Epochs for small datasets, where one epoch is not enough.
_SMALL_DATA_EPOCHS = 10
#: Models with embedding tables, with their number of epochs for large data, and the learning rate for one shard.
#: With n shards, their changes are averaged, so the rate can be √n times as large.
_SPARSE = {
    "sparse_logistic_regression": (1, 0.2),
    "factorization_machine": (1, 0.2),
    "matrix_factorization": (20, 0.07),
}
#: Keys of the section `train` that can be set without turning off local SGD.
_COMPATIBLE = frozenset({"epochs", "steps", "seed", "dtype", "local_steps", "local_learning_rate"})
#: Examples per shard between two exchanges in local SGD. A larger number is faster, but each shard then learns
#: longer without the updates of the others.
_LOCAL_EXAMPLES = 25_000

#: Rows are counted only in files up to this size. Larger files have enough rows for the usual settings.
_SMALL_BYTES = 1 << 24


def complete(job: Job, base: Path) -> Job:
    """Return the job with the client's defaults for the keys that the user has not set.

    A job that was read from JSON, such as that of an earlier run, stays as it is: all of its keys count as set.

    Args:
        job: the job.
        base: the directory for relative paths of the job.

    Raises:
        JobError: if the user has set an option that the optimizer of the model does not have.
    """
    if job.data.model_fields_set == {*DataSection.model_fields}:
        return job
    sections = job.model_dump(exclude_unset=True)
    fill_in(sections, job.task.use, rows_in(base / job.data.source), base)
    return Job.from_dict(sections).with_all_set()


def fill_in(
    sections: Sections, model: Any, rows: int, base: Path, *, is_sparse: bool = False, earlier: Job | None = None
) -> None:
    """Fill in the keys that the user has not set.

    Args:
        sections: the settings of the user.
        model: a name as in `task.use`, a class, or an object.
        rows: number of rows of the data; 0 if it is not known.
        base: the directory for relative paths of the job.
        is_sparse: whether the data is a sparse matrix.
        earlier: the job of the model that training starts from, if this model is in memory.
    """
    use = model if isinstance(model, str) and model in BUILT_IN else "own"
    data, optimizer = sections["data"], sections.setdefault("optimizer", {})
    is_sparse = is_sparse or not SPARSE_SUFFIXES.isdisjoint(Path(str(data["source"])).suffixes)
    is_large = is_sparse and _size(base / str(data["source"])) > _MEMORY_BYTES
    if use == "logistic_regression" and (data.get("hash") or is_large):
        # The same model for an unbounded number of features, or data that do not fit in memory.
        use = sections["task"]["use"] = "sparse_logistic_regression"
    data.setdefault("batch_of", "step")
    if sections.get("privacy") is not None:
        if use in _SPARSE:
            raise JobError(f"{use} cannot be combined with privacy, which must hide the rows that a batch looks up")
        data.setdefault("standardize", False)
    if _is_linear(use, sections) and not data.get("hash") and find_spec("scipy"):
        # Rows with many categories are sparse, so they take no more time or memory.
        data.setdefault("max_categories", MAX_CATEGORIES)
    if use == "matrix_factorization":
        # Each feature column is one side of the (user, item) pairs.
        data.setdefault("hash", [EVERY])
        data.setdefault("max_categories", MAX_CATEGORIES)
        options = sections["task"].setdefault("options", {})
        options.setdefault("l2", PAIRS_L2)
        options.setdefault("rank", PAIRS_RANK)
    searches = _uses_lbfgs(use, sections, base)
    if searches:
        # Every round uses all rows, and training ends at the minimum of the loss.
        optimizer["name"] = "lbfgs"
        if use in _DENSE:
            optimizer.setdefault("curvature", True)
        data.setdefault("batch_size", 0)
        sections.setdefault("train", {}).setdefault("dtype", "float64")
        options = sections["task"].setdefault("options", {})
        if use in _DENSE and not {"l2", "alpha"} & set(options):
            options["alpha"] = _alpha(use, options)
    own = _own_model(model, sections["task"].get("options", {}), base) if use == "own" else None
    _choose_shards(data, rows, _MIN_MODULE_ROWS if reads_examples(own) else 1)
    # Every shard needs a row.
    of_step = max(BATCH_SIZE, _number(data["shards"]))
    data.setdefault("batch_size", of_step if data["batch_of"] == "step" else _default(DataSection, "batch_size"))
    earlier = earlier or _job_at_start(sections["task"].get("start"), base)
    if earlier is not None:
        # The earlier model's parameters only fit features that are scaled the same way.
        data.setdefault("standardize", earlier.data.standardize)
    elif use in _DENSE and not data.get("hash"):
        # Sparse data, such as words of a text, are usually weighted already. A linear regression is standardised only
        # with L-BFGS: if the user chooses how it learns, its parameters apply to the unscaled features.
        data.setdefault("standardize", not is_sparse and (searches or use != "linear_regression"))
    has_layers = use == "mlp" and not _is_linear(use, sections)
    if use in _SPARSE or has_layers:
        rows = _rows_of_file(data, base) or rows
    if has_layers:
        _choose_epochs(sections, rows)
    for section, chosen in _local_sgd(use, sections, rows).items():
        sections.setdefault(section, {}).update(chosen)
    _choose_optimizer(sections, "softmax_regression" if use == "mlp" and not has_layers else use, own)
    _add_averages(optimizer, getattr(own, "averaged", ()))


def _uses_lbfgs(model: Any, sections: Sections, base: Path) -> bool:
    """Return whether training uses L-BFGS to search for the minimum of the loss.

    It does if the user asks for it, and for linear models unless the user's settings imply another method.
    """
    name = sections["optimizer"].get("name")
    if name is not None:
        return bool(name == "lbfgs")
    train = sections.get("train", {})
    if not _is_linear(model, sections) or sections.get("privacy") is not None:
        return False
    if sections["optimizer"] or sections["data"].get("hash") or "steps" in train or any(map(train.get, RENAMED)):
        return False
    if are_few(train.get("epochs")):
        return False
    if sections["task"].get("start"):
        # The minimum of the new data does not depend on the start, so the earlier data would be forgotten.
        return False
    keys = (key.split(".") for key in NEEDED_BY_SEARCH)
    given = {f"{section}.{key}": sections.get(section, {}).get(key) for section, key in keys}
    if any(value not in (None, NEEDED_BY_SEARCH[key]) for key, value in given.items()):
        return False
    return _size(base / str(sections["data"]["source"])) <= _MEMORY_BYTES


def are_few(epochs: Any) -> bool:
    """Return whether `epochs` is so low that mini-batches learn more than full-batch rounds. None means no limit."""
    return isinstance(epochs, int | float) and epochs < ENOUGH_ROUNDS


def _is_linear(model: Any, sections: Sections) -> bool:
    return model in _LINEAR or (model == "mlp" and not sections["task"].get("options", {}).get("hidden", True))


def _job_at_start(start: Any, base: Path) -> Job | None:
    """Return the job that trained the model in a file or folder; None if there is none. Workers report that error."""
    with suppress(ParamserverError):
        return at_path(start, base / start).job if start else None
    return None


def _alpha(model: Any, options: Mapping[str, Any]) -> float:
    """Return the penalty of a linear model that searches for the minimum of its loss."""
    if options.get("loss", "squared") != "squared":
        # Other losses scale with the labels, but the penalty with their square, so no single value suits all labels.
        return 0.0
    return VALUES_ALPHA if model == "linear_regression" or options.get("output") == "value" else CLASSES_ALPHA


def _size(path: Path) -> int:
    """Return the number of bytes of a file; 0 if there is none."""
    with suppress(OSError):
        return path.expanduser().stat().st_size
    return 0


def rows_in(path: Path) -> int:
    """Return the number of lines of a small text file; 0 for any other source."""
    path = path.expanduser()
    with suppress(OSError):
        if path.is_file() and path.stat().st_size <= _SMALL_BYTES:
            content = path.read_bytes()
            return 0 if b"\0" in content else content.count(b"\n")
    return 0


def _choose_epochs(sections: Sections, rows: int) -> None:
    """Choose the number of epochs for a network. With early stopping, it trains until its score stops improving."""
    train, batch = sections.setdefault("train", {}), _number(sections["data"]["batch_size"])
    if {"epochs", "steps"} & {*train} or sections["data"]["batch_of"] == "shard":
        return
    if sections.get("stop", {}).get("early_stopping"):
        train["epochs"] = MOST_EPOCHS
    elif rows and batch:
        few, many = EPOCHS
        train["epochs"] = max(few, min(many, NETWORK_STEPS * batch // rows))


def _rows_of_file(data: Mapping[str, Any], base: Path) -> int:
    """Return the exact number of rows of a small file; 0 for any other source."""
    if not 0 < _size(base / str(data["source"])) <= _SMALL_BYTES:
        return 0
    choice = {key: data[key] for key in ("label", "hash", "features", "ignore", "numbers", "weight") if key in data}
    # Workers report what is wrong with the data.
    with suppress(ParamserverError, TypeError):
        return open_source(str(data["source"]), base=base, allow_missing=True, **choice).rows
    return 0


def _choose_shards(data: dict[str, Any], rows: int, min_rows: int) -> None:
    """Choose the usual number of shards, or fewer if the data or a step has fewer rows.

    If a step is small, there are one or two shards, so that a worker computes the gradient of at least `min_rows` rows
    at once. Batch normalisation learns nothing from just a few rows.
    """
    in_step = _number(data.get("batch_size")) if data["batch_of"] == "step" else 0
    of_small_step = 2 if in_step >= min_rows / 2 else 1
    limits = _default(DataSection, "shards"), rows, in_step, in_step and max(of_small_step, in_step // min_rows)
    data.setdefault("shards", min(filter(None, limits)))


def _number(value: Any) -> int:
    """Return a setting if it is a positive integer, or else 0. Invalid values are reported when the job is created."""
    return value if isinstance(value, int) and value > 0 else 0


def _choose_optimizer(sections: Sections, use: str, own: Any) -> None:
    """Choose an optimizer and its learning rate.

    Args:
        sections: the settings of the user.
        use: the name of a built-in model, or "own".
        own: the user's own model; None if there is none.
    """
    options, optimizer = sections["task"].get("options", {}), sections.setdefault("optimizer", {})
    if "name" not in optimizer:
        # Only with the squared error does the size of the gradient indicate a suitable step size.
        has_own_unit = use == "linear_regression" and options.get("loss", "squared") != "squared"
        optimizer["name"] = "adam" if reads_examples(own) or has_own_unit else OPTIMIZERS.get(use, "sgd")
        _check_options(use, optimizer)
    elif is_own(str(optimizer["name"])) and optimizer.keys() < OptimizerSection.model_fields.keys():
        # The job itself cannot tell an option that is set to its default from one that is left out.
        for option in sorted({*optimizer} & ALL_OPTIONS):
            raise JobError(f"{option} = {optimizer[option]} has no meaning for your own optimizer: set it in the class")
    name, kind = optimizer["name"], {"own": "other", "mlp": "layers"}.get(use, "linear")
    if name in RATES:
        optimizer.setdefault("learning_rate", RATES[name][kind])
    if name == "adamw":
        # Without weight decay, AdamW would be Adam.
        optimizer.setdefault("weight_decay", ADAMW_DECAY)
    if (name, kind) == ("adagrad", "linear"):
        # Without an initial accumulator, the first steps would be too large at this learning rate.
        optimizer.setdefault("initial_accumulator", 1.0)


def _add_averages(optimizer: dict[str, Any], names: Collection[str]) -> None:
    """Make the server average the named parameters, such as the running statistics of batch normalisation."""
    if not names:
        return
    # An invalid section is reported when the job is created.
    with suppress(ValidationError):
        averaged = OptimizerSection.model_validate(optimizer).averaged(names)
        if left := [name for name in names if name not in averaged]:
            # This group goes first, because the first match wins and a user's group may match a whole layer.
            optimizer["groups"] = [{"tensors": left, "average": True}, *optimizer.get("groups", ())]


def _own_model(model: Any, options: Mapping[str, Any], base: Path) -> Any:
    """Return the user's own model as an object; None if it cannot be created. Workers report that error."""
    with suppress(Exception):
        if isinstance(model, str):
            return load_model(model, dict(options), base)
        return model(**options) if inspect.isclass(model) or not hasattr(model, "init") else model
    return None


def _check_options(use: str, optimizer: Mapping[str, Any]) -> None:
    """Refuse an option that the default optimizer of a model does not have."""
    name = optimizer["name"]
    for option in sorted({*optimizer} & ALL_OPTIONS):
        has_meaning = option in OPTIMIZER_OPTIONS[name] or optimizer[option] == _default(OptimizerSection, option)
        if not has_meaning:
            takers = ", ".join(each for each, options in OPTIMIZER_OPTIONS.items() if option in options)
            raise JobError(
                f"{option} = {optimizer[option]} has no meaning for {name}, the default optimizer of {use}: name one "
                f"that has it ({takers})"
            )


def _local_sgd(use: str, given: Sections, rows: int) -> Sections:
    """Return the settings for local SGD, with which a sparse model learns one example at a time.

    The result is {} for other models, and if the user has chosen another way of learning.
    """
    data, train, optimizer = (given.get(section, {}) for section in ("data", "train", "optimizer"))
    if use not in _SPARSE or "local_update" in train:
        return {}
    if any(train[key] != _default(TrainSection, key) for key in train.keys() - _COMPATIBLE):
        return {}
    if any(optimizer[key] != _default(OptimizerSection, key) for key in optimizer.keys() - {"learning_rate"}):
        return {}
    shards, rate = _number(data["shards"]), optimizer.get("learning_rate", 1)
    batch = _number(data["batch_size"]) * (shards if data["batch_of"] == "shard" else 1)
    if not batch or not isinstance(rate, int | float) or not rate > 0:
        # A batch size of 0 means all rows. Invalid values are reported when the job is created.
        return {}
    batches = max(1, _LOCAL_EXAMPLES * shards // batch)
    epochs, usual_rate = _SPARSE[use]
    if rows:
        epoch = math.ceil(rows / batch)
        if epoch <= batches:
            epochs = max(epochs, _SMALL_DATA_EPOCHS)
        # Training ends with an exchange, so an epoch is divided into equal parts.
        batches = math.ceil(epoch / math.ceil(epoch / batches))
    chosen = {
        "local_steps": batches,
        "local_update": "difference",
        "local_learning_rate": optimizer.get("learning_rate", usual_rate * math.sqrt(shards)),
    }
    chosen |= {key: train[key] for key in chosen if key in train}
    if not {"epochs", "steps"} & set(train):
        chosen["epochs"] = epochs
    return {"train": chosen, "optimizer": {"name": "sgd", "learning_rate": 1.0}}


def _default(section: type[Section], key: str) -> Any:
    """Return the job format's default for a key."""
    field = section.model_fields.get(key)
    return None if field is None else field.get_default(call_default_factory=True)
