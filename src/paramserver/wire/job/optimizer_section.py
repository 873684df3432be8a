"""The optimizer of a job: its options, schedule and groups of tensors."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from fnmatch import translate
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from paramserver.wire.errors import JobError
from paramserver.wire.job.section import OR_CUSTOM, Section, is_custom
from paramserver.wire.limits import MAX_PATTERN_CHARS, MAX_PATTERN_COST

#: The options of each optimizer besides the learning rate, its schedule and clipping.
OPTIMIZER_OPTIONS: dict[str, tuple[str, ...]] = {
    "sgd": ("momentum", "nesterov", "weight_decay"),
    "adam": ("beta1", "beta2", "epsilon", "weight_decay"),
    "adamw": ("beta1", "beta2", "epsilon", "weight_decay"),
    "adagrad": ("epsilon", "initial_accumulator", "weight_decay"),
    "rmsprop": ("rho", "epsilon", "momentum", "weight_decay"),
    "ftrl": ("l1", "l2", "beta"),
    "lbfgs": ("curvature",),
}
#: The options that only some optimizers have.
ALL_OPTIONS = frozenset(option for options in OPTIMIZER_OPTIONS.values() for option in options)

#: The learning rate of each optimizer for the user's own model or program.
DEFAULT_LEARNING_RATES = {"sgd": 0.1, "adam": 0.001, "adamw": 0.001, "adagrad": 0.01, "rmsprop": 0.001, "ftrl": 0.1}

#: The weight decay of AdamW, as in PyTorch.
ADAMW_DECAY = 0.01


class TensorGroup(Section):
    """Settings for some of the tensors; the others use the section's settings."""

    #: Names of tensors and tables, in which `*` stands for any characters.
    tensors: list[str] = Field(min_length=1, fail_fast=True)
    #: Follows the same schedule as the section's learning rate.
    learning_rate: float | None = Field(default=None, gt=0)
    weight_decay: float | None = Field(default=None, ge=0)
    #: The tensors are not optimised: an update replaces them by the mean of the values that the workers computed, such
    #: as the running statistics of a batch normalisation. A worker sends the old value minus the new one as gradient.
    average: bool = False

    @model_validator(mode="after")
    def _average_alone(self) -> Self:
        if self.average and (self.learning_rate is not None or self.weight_decay is not None):
            raise ValueError("average = true has no learning_rate and no weight_decay: the tensors are not optimised")
        return self


class OptimizerSection(Section):
    """The optimizer on the server, its learning-rate schedule and gradient clipping.

    Options that the optimizer does not have must keep their defaults.
    """

    #: The update rule. For your own class, see docs/extending.md#optimizer.
    name: Annotated[Literal["sgd", "adam", "adamw", "adagrad", "rmsprop", "ftrl", "lbfgs"], *OR_CUSTOM] = "sgd"
    #: η; with `ftrl`, its α.
    learning_rate: float = Field(default=0.1, gt=0)
    #: The share of the last velocity that is kept.
    momentum: float = Field(default=0.0, ge=0, lt=1)
    #: Look ahead along the velocity; needs `momentum`.
    nesterov: bool = False
    #: Added to the gradient as decay · θ. `adamw` applies it separately, and has the default 0.01.
    weight_decay: float = Field(default=0.0, ge=0)
    #: `adam`, `adamw`: decay of the mean gradient.
    beta1: float = Field(default=0.9, ge=0, lt=1)
    #: `adam`, `adamw`: decay of the mean squared gradient.
    beta2: float = Field(default=0.999, ge=0, lt=1)
    #: Avoids division by zero, so it must be above zero in float32 too.
    epsilon: float = Field(default=1e-8, ge=1e-30)
    #: `rmsprop`: decay of the mean squared gradient.
    rho: float = Field(default=0.99, ge=0, lt=1)
    #: `adagrad`: the accumulated squared gradient before the first update.
    initial_accumulator: float = Field(default=0.0, ge=0)
    #: `ftrl`: weight of |θ|.
    l1: float = Field(default=0.0, ge=0)
    #: `ftrl`: weight of θ²/2.
    l2: float = Field(default=0.0, ge=0)
    #: `ftrl`: reduces the first learning rates.
    beta: float = Field(default=1.0, ge=1e-30)
    #: `lbfgs`: first ask the model for the curvature of its loss. See docs/job-file.md#lbfgs.
    curvature: bool = False
    #: Maximum norm of the whole gradient, which is scaled down to it; 0: no limit. Averaged tensors are left out.
    clip_norm: float = Field(default=0.0, ge=0)
    #: How the learning rate falls.
    schedule: Literal["constant", "step", "cosine"] = "constant"
    #: Steps over which the learning rate first rises.
    warmup_steps: int = Field(default=0, ge=0)
    #: `step`: steps between two decays.
    decay_steps: int = Field(default=0, ge=0)
    #: `step`: factor of a decay.
    decay_rate: float = Field(default=0.1, gt=0, le=1)
    #: `cosine`: the learning rate that is reached after the last step.
    final_learning_rate: float = Field(default=0.0, ge=0)
    #: Other settings for some tensors. See docs/job-file.md#groups-of-tensors.
    groups: list[TensorGroup] = Field(default_factory=list, fail_fast=True)

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        supported = OPTIMIZER_OPTIONS.get(self.name, ())
        for option in sorted(ALL_OPTIONS):
            value = getattr(self, option)
            if option not in supported and value != self.default_of(option):
                listed = ", ".join(supported) or "no options"
                raise ValueError(f"{option} = {value} has no meaning for {self.name}, which takes {listed}")
        if self.nesterov and self.momentum == 0:
            raise ValueError("nesterov = true needs momentum above 0")
        if self.schedule == "step" and self.decay_steps == 0:
            raise ValueError("schedule = 'step' needs decay_steps, the number of steps between two decays")
        if self.final_learning_rate > self.learning_rate:
            raise ValueError(
                f"final_learning_rate = {self.final_learning_rate} is above"
                f" learning_rate = {self.learning_rate}: the learning rate can only decrease"
            )
        if self.name == "ftrl" and (self.schedule != "constant" or self.warmup_steps):
            raise ValueError(
                f"schedule = {self.schedule!r} with warmup_steps = {self.warmup_steps} has no meaning for"
                " ftrl: its state holds terms of all steps at one learning rate; use 'constant' and 0"
            )
        for key in ("learning_rate", "schedule", "warmup_steps", "clip_norm"):
            value = getattr(self, key)
            if self.uses_line_search and value != self.default_of(key):
                raise ValueError(f"{key} = {value} has no meaning for {self.name}, which finds the length of its steps")
        if self.groups and (self.name in ("ftrl", "lbfgs") or is_custom(self.name)):
            # The client adds the group for these statistics.
            averages = any(group.average for group in self.groups)
            example = ", such as that for the running statistics of a batch normalisation," if averages else ""
            raise ValueError(f"groups{example} cannot be combined with {self.name}: use 'sgd' or 'adamw'")
        return self

    def groups_of(self, tensors: Collection[str]) -> dict[str, TensorGroup | None]:
        """Return the group of each tensor, which is the first that matches; None if none does.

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
        for pattern, number in patterns.items():
            for name in filter(re.compile(translate(pattern)).match, tensors):
                numbers[name] = min(numbers[name], number)
        groups = [*self.groups, None]
        return {name: groups[number] for name, number in numbers.items()}

    def averaged(self, tensors: Iterable[str]) -> frozenset[str]:
        """Return the names of those tensors that are averaged."""
        return frozenset(name for name, group in self.groups_of([*tensors]).items() if group and group.average)

    @property
    def uses_line_search(self) -> bool:
        """Whether the optimizer does a line search on the loss of all rows, and decides when training ends."""
        return self.name == "lbfgs"
