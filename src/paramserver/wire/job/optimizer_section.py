"""The optimizer of a job: its options, schedule and groups of tensors.

A new optimizer needs a record in `OPTIMIZERS`, a field for each new option, and its update rule in
`server.partition.optimizers.elementwise`.
"""

from __future__ import annotations

import re
import reprlib
from collections.abc import Collection, Iterable, Mapping
from fnmatch import translate
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, Self

import numpy as np
from pydantic import BeforeValidator, ConfigDict, Field, ValidationError, model_validator

from paramserver.wire.errors import JobError
from paramserver.wire.job.section import OR_CUSTOM, Section
from paramserver.wire.job.setting import (
    ALL_METHODS,
    EVERY_WORKER,
    JOB,
    LBFGS,
    MODEL,
    ONLINE,
    PRIVATE,
    PROGRAM,
    RESULT,
    SERVER,
    WORKER,
    SettingsSection,
    declarations,
    setting,
)
from paramserver.wire.limits import MAX_COUNT, MAX_PATTERN_CHARS, MAX_PATTERN_COST, MAX_SCHEDULE_POINTS


class Rates(NamedTuple):
    """The default learning rates of an optimizer. Those of built-in models assume standardised data."""

    #: For the user's own model or program.
    own: float
    #: For the built-in linear and sparse models.
    linear: float
    #: For `mlp`.
    network: float
    #: For one epoch of a model for click data.
    clicks: float


class OptimizerRecord(NamedTuple):
    """The options and the defaults of a built-in optimizer."""

    #: Its options with their defaults. Each is a field of `OptimizerSection`.
    options: Mapping[str, float | bool]
    #: None if it has no learning rate.
    rates: Rates | None
    #: Other defaults of options for the built-in linear and sparse models.
    linear_options: Mapping[str, float] = {}
    #: Other defaults of options in optax, which `paramserver.jax` follows.
    optax_options: Mapping[str, float] = {}
    #: Whether its state holds terms of all steps at one learning rate, which therefore cannot change.
    has_fixed_rate: bool = False


#: The built-in optimizers. The defaults of their options are those of PyTorch, except for Adagrad's epsilon.
OPTIMIZERS = {
    "sgd": OptimizerRecord({"momentum": 0.0, "nesterov": False, "weight_decay": 0.0}, Rates(0.1, 0.1, 0.1, 0.1)),
    "adam": OptimizerRecord(
        {"beta1": 0.9, "beta2": 0.999, "epsilon": 1e-8, "weight_decay": 0.0}, Rates(0.001, 0.01, 0.003, 0.01)
    ),
    "adamw": OptimizerRecord(
        {"beta1": 0.9, "beta2": 0.999, "epsilon": 1e-8, "weight_decay": 0.01},
        Rates(0.001, 0.01, 0.003, 0.01),
        optax_options={"weight_decay": 1e-4},
    ),
    "adagrad": OptimizerRecord(
        {"epsilon": 1e-8, "epsilon_in_sqrt": False, "initial_accumulator": 0.0, "weight_decay": 0.0},
        Rates(0.01, 0.5, 0.03, 0.07),
        # Without an initial accumulator, the first steps would be too large at the rate of a linear model.
        linear_options={"initial_accumulator": 1.0},
        optax_options={"initial_accumulator": 0.1, "epsilon": 1e-7, "epsilon_in_sqrt": True},
    ),
    "rmsprop": OptimizerRecord(
        {"rho": 0.99, "epsilon": 1e-8, "epsilon_in_sqrt": False, "momentum": 0.0, "weight_decay": 0.0},
        Rates(0.001, 0.01, 0.003, 0.002),
        optax_options={"rho": 0.9, "epsilon_in_sqrt": True},
    ),
    "ftrl": OptimizerRecord({"l1": 0.0, "l2": 0.0, "beta": 1.0}, Rates(0.1, 0.1, 0.1, 0.1), has_fixed_rate=True),
    "lbfgs": OptimizerRecord({"curvature": False}, None),
}
#: A user's class has its options in its code.
_CUSTOM_OPTIMIZER = OptimizerRecord({}, None)

#: The schedule that each of these keys belongs to.
SCHEDULE_OPTIONS = {"decay_steps": "step", "decay_rate": "step", "final_learning_rate": "cosine", "points": "piecewise"}

if TYPE_CHECKING:
    OptimizerName = str
    TableOptimizerName = str
else:
    OptimizerName = Literal[*OPTIMIZERS]
    TableOptimizerName = Literal[*(name for name, record in OPTIMIZERS.items() if record.rates is not None)]


def record_of(name: Any) -> OptimizerRecord:
    """Return the record of an optimizer. Any other name has no options and no defaults."""
    return OPTIMIZERS.get(str(name), _CUSTOM_OPTIMIZER)


def fill_in_optimizer(keys: dict[str, Any], model: Literal["own", "linear", "network", "clicks"] = "own") -> None:
    """Fill in the learning rate and the options that the keys of a section `optimizer` lack."""
    record = record_of(keys.get("name", OptimizerSection.default_of("name")))
    if record.rates is not None:
        keys.setdefault("learning_rate", getattr(record.rates, model))
    defaults = {**record.options, **record.linear_options} if model in ("linear", "clicks") else record.options
    for option, default in defaults.items():
        keys.setdefault(option, default)


def without_other_schedules(keys: Mapping[str, Any], schedule: Any) -> dict[str, Any]:
    """Return the keys of a section `optimizer` without the options of schedules other than this one."""
    return {key: value for key, value in keys.items() if SCHEDULE_OPTIONS.get(key) in (None, schedule)}


def _option(default: float | bool, **bounds: Any) -> Any:
    """Return the field of an option. Optimizers whose records do not list the option allow only `default`."""
    return setting(default, RESULT, JOB | PROGRAM | PRIVATE, SERVER, is_option=True, **bounds)


def _checked_points(value: Any) -> list[tuple[int, float]]:
    """Return the points of a schedule as pairs of Python numbers. Steps may be floats, as they are in a numpy array."""
    try:
        pairs = [(step, factor) for step, factor in value]
    except (TypeError, ValueError):
        raise ValueError(f"{reprlib.repr(value)} found; a list of pairs of step and factor is expected") from None
    if len(pairs) > MAX_SCHEDULE_POINTS:
        raise ValueError(f"{len(pairs):,} points found; the limit is {MAX_SCHEDULE_POINTS:,}: leave out some steps")
    number = int, float, np.integer, np.floating
    previous = -1
    for step, factor in pairs:
        if not (isinstance(step, number) and 0 <= step <= MAX_COUNT and step % 1 == 0):
            raise ValueError(f"the step {reprlib.repr(step)} is not a whole number from 0 to {MAX_COUNT:,}")
        if step <= previous:
            raise ValueError(f"step {step} follows step {previous}, but the steps must ascend")
        if not (isinstance(factor, number) and 0 <= factor <= MAX_COUNT):
            raise ValueError(f"the factor of step {step} is {reprlib.repr(factor)}; 0 to {MAX_COUNT:,} is allowed")
        previous = int(step)
    return [(int(step), float(factor)) for step, factor in pairs]


class TensorGroup(Section):
    """Settings for some of the tensors; the others use the section's settings.

    A group with a `name` also has the options of that optimizer, which `OptimizerSection` declares and checks.
    """

    model_config = ConfigDict(extra="allow")

    #: Names of tensors and tables, in which `*` stands for any characters.
    tensors: list[str] = Field(min_length=1, fail_fast=True)
    #: Another optimizer, only for tables. It inherits neither the section's learning rate nor its options.
    name: TableOptimizerName | None = None
    #: The section's whole schedule, including `final_learning_rate`, is scaled to this rate.
    learning_rate: float | None = Field(default=None, gt=0)
    weight_decay: float | None = Field(default=None, ge=0)
    #: The tensors are not optimised: an update replaces them by the mean of the values that the workers computed, such
    #: as the running statistics of a batch normalisation. Their gradient is the old value minus the new one.
    #: Outside `sync`, see `Job.pushed_as_values`.
    average: bool = False

    @model_validator(mode="before")
    @classmethod
    def _fill_in_options(cls, keys: Any) -> Any:
        if not isinstance(keys, dict):
            return keys
        for key in (key for key in keys if key not in cls.model_fields):
            if key not in OptimizerSection.options():
                raise ValidationError.from_exception_data(
                    cls.__name__, [{"type": "extra_forbidden", "loc": (str(key),), "input": keys}]
                )
            if keys.get("name") is None:
                raise ValueError(f"{key} needs name: only a group of tables with its own optimizer has this option")
        if record_of(keys.get("name")).rates is None:
            # Either there is no name, or its field refuses it.
            return keys
        if keys.get("average") is True:
            raise ValueError("average = true cannot be combined with name: the tensors are not optimised")
        own = {key: value for key, value in keys.items() if key not in ("tensors", "average") and value is not None}
        fill_in_optimizer(own)
        return keys | OptimizerSection.model_validate(own).model_dump(exclude_unset=True)

    @model_validator(mode="after")
    def _average_alone(self) -> Self:
        if self.average and (self.learning_rate is not None or self.weight_decay is not None):
            raise ValueError("average = true has no learning_rate and no weight_decay: the tensors are not optimised")
        return self


class GroupMatches(NamedTuple):
    """The result of matching groups against the names of tensors."""

    #: The index of each tensor's first matching group; the number of groups if there is none.
    group_numbers: dict[str, int]
    #: One matching tensor for each pattern that has any.
    examples: dict[str, str]


class OptimizerSection(SettingsSection):
    """The optimizer on the server, its learning-rate schedule and gradient clipping.

    Options that the optimizer or the schedule does not have must keep their defaults.
    """

    #: The update rule. For your own class, see docs/extending.md#optimizer.
    name: Annotated[OptimizerName, *OR_CUSTOM] = setting("sgd", RESULT, JOB | PROGRAM | ALL_METHODS, EVERY_WORKER)
    #: η; with `ftrl`, its α.
    learning_rate: float = setting(0.1, RESULT, JOB | PROGRAM | PRIVATE | ONLINE, SERVER, can_set=True, gt=0)
    #: Let the model's curvature limit the rates of `sgd` and of local steps. See docs/job-file.md#default-rates.
    limit_rate: bool = setting(False, RESULT, MODEL, WORKER)
    #: The share of the last velocity that is kept.
    momentum: float = _option(0.0, ge=0, lt=1)
    #: Look ahead along the velocity; needs `momentum`.
    nesterov: bool = _option(False)
    #: Added to the gradient as decay · θ. `adamw` applies it separately.
    weight_decay: float = _option(0.0, ge=0)
    #: Decay of the mean gradient.
    beta1: float = _option(0.9, ge=0, lt=1)
    #: Decay of the mean squared gradient.
    beta2: float = _option(0.999, ge=0, lt=1)
    #: Avoids division by zero, so it must be above zero in float32 too.
    epsilon: float = _option(1e-8, ge=1e-30)
    #: Divide by √(s + ε), as optax does, instead of √s + ε, as PyTorch does.
    epsilon_in_sqrt: bool = _option(False, is_provisional=True)
    #: Decay of the mean squared gradient.
    rho: float = _option(0.99, ge=0, lt=1)
    #: The accumulated squared gradient before the first update.
    initial_accumulator: float = _option(0.0, ge=0)
    #: Weight of |θ|.
    l1: float = _option(0.0, ge=0)
    #: Weight of θ²/2.
    l2: float = _option(0.0, ge=0)
    #: Reduces the first learning rates.
    beta: float = _option(1.0, ge=1e-30)
    #: First ask the model for the curvature of its loss. See docs/job-file.md#lbfgs.
    curvature: bool = setting(False, RESULT, JOB | LBFGS, WORKER, is_option=True)
    #: Maximum norm of the whole gradient, which is scaled down to it; 0: no limit. Averaged tensors are left out.
    clip_norm: float = setting(0.0, RESULT, JOB | PROGRAM | PRIVATE, SERVER, ge=0)
    #: How the learning rate changes.
    schedule: Literal["constant", "step", "cosine", "piecewise"] = setting(
        "constant", RESULT, JOB | PROGRAM | PRIVATE, SERVER
    )
    #: Steps over which the learning rate first rises.
    warmup_steps: int = setting(0, RESULT, JOB | PROGRAM | PRIVATE, SERVER, ge=0)
    #: `step`: steps between two decays.
    decay_steps: int = setting(0, RESULT, JOB | PROGRAM | ALL_METHODS, SERVER, ge=0)
    #: `step`: factor of a decay.
    decay_rate: float = setting(0.1, RESULT, JOB | PROGRAM | ALL_METHODS, SERVER, gt=0, le=1)
    #: `cosine`: the learning rate that is reached after the last step.
    final_learning_rate: float = setting(0.0, RESULT, JOB | PROGRAM | ALL_METHODS, SERVER, ge=0)
    #: `piecewise`: pairs of a step and a learning rate multiplier. See docs/job-file.md#schedules.
    points: Annotated[list[tuple[int, float]], BeforeValidator(_checked_points)] = setting(
        [], RESULT, JOB | PROGRAM | ALL_METHODS, SERVER, is_provisional=True, repr=False
    )
    #: Other settings for some tensors. See docs/job-file.md#groups-of-tensors.
    groups: list[TensorGroup] = setting([], RESULT, JOB | PROGRAM | PRIVATE, SERVER, fail_fast=True)

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        supported = self.record.options
        for option in self.options():
            value = getattr(self, option)
            if option not in supported and value != self.default_of(option):
                listed = ", ".join(supported) or "no options"
                raise ValueError(f"{option} = {value} has no meaning for {self.name}, which takes {listed}")
        if self.nesterov and self.momentum == 0:
            raise ValueError("nesterov = true needs momentum above 0")
        if self.schedule == "step" and self.decay_steps == 0:
            raise ValueError("schedule = 'step' needs decay_steps, the number of steps between two decays")
        for option, schedule in SCHEDULE_OPTIONS.items():
            value = getattr(self, option)
            if self.schedule != schedule and value != self.default_of(option):
                raise ValueError(
                    f"{option} = {reprlib.repr(value)} needs schedule = {schedule!r}, found {self.schedule!r}: "
                    f"set that schedule, or leave out {option}"
                )
        if self.schedule == "piecewise" and not self.points:
            raise ValueError("schedule = 'piecewise' needs points, pairs of step and factor such as [[0, 1], [99, 0]]")
        if self.schedule == "piecewise" and self.warmup_steps:
            raise ValueError(
                f"warmup_steps = {self.warmup_steps} has no meaning for schedule = 'piecewise': use points instead"
            )
        if self.final_learning_rate > self.learning_rate:
            raise ValueError(
                f"final_learning_rate = {self.final_learning_rate} is above"
                f" learning_rate = {self.learning_rate}: the learning rate can only decrease"
            )
        for name in (self.name, *(group.name for group in self.groups)):
            if record_of(name).has_fixed_rate and (self.schedule != "constant" or self.warmup_steps):
                raise ValueError(
                    f"schedule = {self.schedule!r} with warmup_steps = {self.warmup_steps} has no meaning for"
                    f" {name}: its state holds terms of all steps at one learning rate; use 'constant' and 0"
                )
        for key in ("learning_rate", "schedule", "warmup_steps", "clip_norm"):
            value = getattr(self, key)
            if self.uses_line_search and value != self.default_of(key):
                raise ValueError(f"{key} = {value} has no meaning for {self.name}, which finds the length of its steps")
        shares_optimizer = any(group.name is None for group in self.groups)
        if (shares_optimizer and self.record.has_fixed_rate) or (self.groups and self.record.rates is None):
            # The client adds the group for these statistics.
            averages = any(group.average for group in self.groups)
            example = ", such as that for the running statistics of a batch normalisation," if averages else ""
            raise ValueError(f"groups{example} cannot be combined with {self.name}: use 'sgd' or 'adamw'")
        return self

    @classmethod
    def options(cls) -> list[str]:
        """Return the keys that only some optimizers have, sorted."""
        return sorted(key for key, declared in declarations(cls).items() if declared.is_option)

    @property
    def record(self) -> OptimizerRecord:
        """The options and the defaults of this optimizer."""
        return record_of(self.name)

    def groups_of(self, tensors: Collection[str]) -> dict[str, TensorGroup | None]:
        """Return the group of each tensor, which is the first that matches; None if none does."""
        groups = [*self.groups, None]
        return {name: groups[number] for name, number in self.match_groups(tensors).group_numbers.items()}

    def of_group(self, group: TensorGroup | None) -> OptimizerSection:
        """Return the update rule of a group, with its options. The schedule and clipping are always this section's."""
        if group is not None and group.name is not None:
            return self.model_validate(group.model_dump(exclude={"tensors", "average"}, exclude_none=True))
        if group is not None and group.weight_decay is not None:
            return self.model_copy(update={"weight_decay": group.weight_decay})
        return self

    def of_tables(self, tables: Collection[str]) -> dict[str, OptimizerSection]:
        """Return the update rule of each table, which decides the arrays of its state. See `of_group`."""
        return {name: self.of_group(group) for name, group in self.groups_of(tables).items()}

    def match_groups(self, tensors: Collection[str]) -> GroupMatches:
        """Match the patterns of all groups against the names of tensors.

        Raises:
            JobError: if matching could take more than about a second.
        """
        first_group = {name: number for number, group in [*enumerate(self.groups)][::-1] for name in group.tensors}
        patterns = {name: first_group.pop(name) for name in [*first_group] if re.search(r"[*?[]", name)}
        # Reject non-ASCII brackets: the cost of a character range grows with its width.
        if non_ascii := next((name for name in patterns if "[" in name and not name.isascii()), None):
            raise JobError(f"optimizer.groups: {non_ascii!r:.80} has brackets, so it must be ASCII: use ? instead")
        # Beginning a match costs about as much as 50 characters.
        names_cost = sum(len(name) + 50 for name in tensors)
        patterns_length = sum(map(len, patterns))
        if patterns_length > MAX_PATTERN_CHARS or patterns_length * names_cost > MAX_PATTERN_COST:
            raise JobError(
                f"optimizer.groups has {len(patterns):,} patterns with wildcards, which are too many or too long for "
                f"{len(tensors):,} tensors: use fewer, or list the exact names"
            )
        numbers = {name: first_group.get(name, len(self.groups)) for name in tensors}
        examples = {name: name for name in tensors if name in first_group}
        for pattern, number in patterns.items():
            for name in filter(re.compile(translate(pattern)).match, tensors):
                numbers[name] = min(numbers[name], number)
                examples[pattern] = name
        return GroupMatches(numbers, examples)

    def averaged(self, tensors: Iterable[str]) -> frozenset[str]:
        """Return the names of those tensors that are averaged."""
        return frozenset(name for name, group in self.groups_of([*tensors]).items() if group and group.average)

    @property
    def uses_line_search(self) -> bool:
        """Whether the optimizer does a line search on the loss of all rows, and decides when training ends."""
        return self.name == "lbfgs"
