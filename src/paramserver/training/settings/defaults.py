"""The settings that the client fills in where the user has set none, so that models learn well without tuning.

`fill_in` is the only place where this happens. It chooses shards, batches and the optimizer. For a built-in model, it
asks `tabular.recipes` for the penalty and the scaling, `tabular.solvers` for the method and the length, and
`tabular.step_sizes` for the batch and the learning rate.

These defaults apply to every way of starting a run: `train`, a job file, the command line, the estimators, and
the modules for PyTorch and JAX. Servers and workers know only the defaults of the format, which never change.
"""

from __future__ import annotations

import inspect
import logging
import math
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from pydantic import ValidationError

from paramserver.models.built_in import BUILT_IN
from paramserver.models.data_profile import DataProfile
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading.access import Access
from paramserver.models.loading.model_names import load_model
from paramserver.tabular import solvers, step_sizes
from paramserver.tabular.readers.data_profile import read_profile
from paramserver.tabular.recipes import DENSE_MODELS
from paramserver.tabular.solvers import BATCH_SIZE, positive_or_zero
from paramserver.wire.errors import JobError
from paramserver.wire.job.keywords import Sections
from paramserver.wire.job.optimizer_section import OPTIMIZERS, OptimizerSection, fill_in_optimizer
from paramserver.wire.job.schema import DataSection, Job
from paramserver.wire.job.section import is_custom

log = logging.getLogger(__name__)

_logs_method = ContextVar("logs_method", default=True)

#: A PyTorch module is hardly faster on a batch with fewer rows.
_MIN_MODULE_ROWS = 32
#: Minimum average number of rows per shard and step with sites, so that each shard of a small site still gets a row.
_MIN_SITE_ROWS = 8


def complete(job: Job, access: Access, logs_method: bool = False) -> Job:
    """Return the job with the client's defaults for the keys that the user has not set.

    A job that was read from JSON, such as that of an earlier run, stays as it is: all of its keys count as set.

    Args:
        job: the job.
        access: the code and the data that the job may use.
        logs_method: whether to log the note of `fill_in`.

    Raises:
        JobError: if the user has set an option that the optimizer of the model does not have.
    """
    if job.data.model_fields_set == {*DataSection.model_fields}:
        return job
    sections = job.model_dump(exclude_unset=True)
    note = fill_in(sections, job.task.use, profile_of(sections, access), access)
    completed = Job.from_dict(sections).with_all_set()
    if logs_method:
        log_method(note)
    return completed


def log_method(note: str) -> None:
    """Log a note on the method of a run, such as the one that `fill_in` has returned, if there is one."""
    if note and _logs_method.get():
        log.warning("%s", note)


@contextmanager
def without_method_note() -> Iterator[None]:
    """Log no such note during the block. This is for calls that take steps by definition, such as `partial_fit`."""
    token = _logs_method.set(False)
    try:
        yield
    finally:
        _logs_method.reset(token)


def profile_of(sections: Sections, access: Access) -> DataProfile:
    """Return the profile of the data that the settings name. Only some models need the rows to be counted."""
    use = sections["task"]["use"]
    needs_rows = use in DENSE_MODELS or solvers.memorises_ids(sections, use)
    return read_profile(sections["data"], access, needs_rows)


def fill_in(sections: Sections, model: Any, profile: DataProfile, access: Access, *, earlier: Job | None = None) -> str:
    """Fill in the keys that the user has not set. Return a note if a setting replaces the model's default method.

    Args:
        sections: the settings of the user.
        model: a name as in `task.use`, a class, or an object.
        profile: what is known about the data.
        access: the code and the data that the job may use.
        earlier: the job of the model that training starts from, if this model is in memory.
    """
    use = model if isinstance(model, str) and model in BUILT_IN else "own"
    data = sections["data"]
    optimizer = sections.setdefault("optimizer", {})
    data.setdefault("batch_of", DataSection.default_of("batch_of"))
    use, earlier = solvers.choose_problem(sections, use, access.base, profile, earlier)
    cause = solvers.choose_method(sections, use, earlier)
    # A warm start may have inherited the earlier run's rate.
    chooses_rate = use in BUILT_IN and "learning_rate" not in optimizer
    if optimizer.get("name") == "lbfgs":
        # Every round uses all rows, and training ends at the minimum of the loss.
        data.setdefault("batch_size", 0)
        sections.setdefault("train", {}).setdefault("dtype", "float64")
    custom = _custom_model(model, sections["task"].get("options", {}), access) if use == "own" else None
    _choose_shards(data, profile.rows, _MIN_MODULE_ROWS if reads_examples(custom) else 1)
    step_sizes.choose_batch(sections, use, profile, is_replaced=bool(cause))
    # Make the batch large enough to give every shard at least one row.
    step_batch_size = max(BATCH_SIZE, positive_or_zero(data["shards"]))
    data.setdefault("batch_size", step_batch_size if data["batch_of"] == "step" else BATCH_SIZE)
    solvers.choose_steps(sections, use, profile.rows, is_replaced=bool(cause))
    _choose_optimizer(sections, use, custom)
    if chooses_rate:
        step_sizes.adapt_rate(sections, use, profile)
    _add_averages(optimizer, getattr(custom, "averaged", ()))
    _choose_lead(sections.get("train", {}))
    return solvers.describe_method(sections, use, cause) if cause else ""


def fill_in_for_all_modes(sections: Sections, **arguments: Any) -> str:
    """Like `fill_in`, but choose no method that works only in `sync`, such as L-BFGS, so that modes can be compared."""
    train = sections.setdefault("train", {})
    mode = train.get("mode", "sync")
    train["mode"] = "ssp"
    fill_in(sections, **arguments)
    train["mode"] = mode
    _choose_lead(train)
    return ""


def _choose_lead(train: dict[str, Any]) -> None:
    """Let the lead in `async` shrink to nothing. If shards differ, even a few last steps on one spoil a fit."""
    if train.get("mode") == "async" and not train.get("weighted"):
        train.setdefault("staleness", 0)


def _choose_shards(data: dict[str, Any], rows: int, min_rows: int) -> None:
    """Choose the usual number of shards (for each site, if any), or fewer if the data or a step has fewer rows.

    If a step is small, there are one or two shards, so that a worker computes the gradient of at least `min_rows` rows
    at once. Batch normalisation learns nothing from just a few rows.
    """
    if sites := positive_or_zero(data.get("sites")):
        step_rows = positive_or_zero(data.get("batch_size", BATCH_SIZE)) if data["batch_of"] == "step" else 0
        max_shards = max(1, step_rows // sites // max(min_rows, _MIN_SITE_ROWS)) if step_rows else math.inf
        data.setdefault("shards", sites * min(DataSection.default_of("shards"), max_shards))
        return
    step_rows = positive_or_zero(data.get("batch_size")) if data["batch_of"] == "step" else 0
    min_shards = 2 if step_rows >= min_rows / 2 else 1
    limits = [DataSection.default_of("shards"), rows]
    if step_rows:
        limits += [step_rows, max(min_shards, step_rows // min_rows)]
    data.setdefault("shards", min(filter(None, limits)))


def _choose_optimizer(sections: Sections, use: str, custom: Any) -> None:
    """Choose an optimizer and its learning rate.

    Args:
        sections: the settings of the user.
        use: the name of a built-in model, or "own".
        custom: the user's own model; None if there is none.
    """
    optimizer = sections.setdefault("optimizer", {})
    if "name" not in optimizer:
        custom_default = "adam" if reads_examples(custom) else "sgd"
        optimizer["name"] = solvers.default_optimizer(sections, use) if use in BUILT_IN else custom_default
        _check_options(use, optimizer)
    elif is_custom(str(optimizer["name"])) and optimizer.keys() < OptimizerSection.model_fields.keys():
        # Check this here, because a `Job` cannot tell an option that is set to its default from an omitted one.
        for option in filter(optimizer.__contains__, OptimizerSection.options()):
            raise JobError(f"{option} = {optimizer[option]} has no meaning for your own optimizer: set it in the class")
    if solvers.memorises_ids(sections, use):
        fill_in_optimizer(optimizer, "clicks")
    else:
        fill_in_optimizer(optimizer, "own" if use not in BUILT_IN else "network" if use == "mlp" else "linear")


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


def _custom_model(model: Any, options: Mapping[str, Any], access: Access) -> Any:
    """Return the user's own model as an object; None if it cannot be created. Workers report that error."""
    with suppress(Exception):
        if isinstance(model, str):
            return load_model(model, dict(options), access)
        return model(**options) if inspect.isclass(model) or not hasattr(model, "init") else model
    return None


def _check_options(use: str, optimizer: Mapping[str, Any]) -> None:
    """Refuse an option that the default optimizer of a model does not have."""
    name = optimizer["name"]
    for option in filter(optimizer.__contains__, OptimizerSection.options()):
        has_meaning = option in OPTIMIZERS[name].options or optimizer[option] == OptimizerSection.default_of(option)
        if not has_meaning:
            alternatives = ", ".join(each for each, record in OPTIMIZERS.items() if option in record.options)
            raise JobError(
                f"{option} = {optimizer[option]} has no meaning for {name}, the default optimizer of {use}: name one "
                f"that has it ({alternatives})"
            )
