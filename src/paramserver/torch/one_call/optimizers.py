"""The arguments `optimizer` and `scheduler` of `paramserver.torch.train`, as lists of the user's own objects."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.optim import lr_scheduler

from paramserver.wire.errors import RequestError, did_you_mean

#: For each name of a schedule: the factor of the learning rate, given the share of the steps after the warm-up.
_SCHEDULES: dict[str, Callable[[float], float]] = {
    "constant": lambda _: 1.0,
    "linear": lambda share: 1 - share,
    "cosine": lambda share: (1 + math.cos(math.pi * share)) / 2,
}


class Scheduled(NamedTuple):
    """A scheduler and when it is called, with the keys of Lightning's `lr_scheduler_config`."""

    scheduler: Any
    interval: str
    frequency: int = 1
    #: The validation score that a `ReduceLROnPlateau` gets.
    monitor: str = "loss"
    #: Whether the user has chosen the interval.
    is_stated: bool = True

    @property
    def needs_score(self) -> bool:
        """Whether the scheduler follows a validation score."""
        return isinstance(self.scheduler, lr_scheduler.ReduceLROnPlateau)


def optimizer_class(optimizer: Any) -> type[Any] | None:
    """Return the class that the argument `optimizer` names; None if it holds objects.

    Raises:
        RequestError: if `torch.optim` has no such class.
    """
    if not isinstance(optimizer, str):
        return optimizer if isinstance(optimizer, type) else None
    classes = {name.lower(): each for name, each in vars(torch.optim).items() if _is_optimizer_class(each)}
    if optimizer.lower() not in classes:
        hint = did_you_mean(optimizer.lower(), classes) or "."
        raise RequestError(f"torch.optim has no optimizer {optimizer!r}{hint} For any other one, pass the object")
    kind: type[Any] = classes[optimizer.lower()]
    return kind


def _is_optimizer_class(each: Any) -> bool:
    return isinstance(each, type) and issubclass(each, torch.optim.Optimizer) and each is not torch.optim.Optimizer


def options_of(kind: type[Any] | None) -> list[str]:
    """Return the options that an optimizer class takes beside the parameters."""
    return [] if kind is None else [*inspect.signature(kind).parameters][1:]


def unpack(optimizer: Any, scheduler: Any, watched: str) -> tuple[list[Any], list[Scheduled]]:
    """Return the optimizers and the schedulers in the two arguments.

    Args:
        optimizer: an optimizer, or anything that `configure_optimizers` may return in Lightning. As there, its
            schedulers are called after every epoch unless they have an `interval`.
        scheduler: None, a scheduler, a dict as in Lightning, or a list of them. By default, each is called after every
            step.
        watched: the score for a `ReduceLROnPlateau` that has no `monitor` and looks for a maximum.

    Raises:
        RequestError: if they hold something else, or do not belong together.
    """
    optimizers: list[Any] = []
    schedulers: list[Scheduled] = []

    def add(each: Any, interval: str) -> None:
        if isinstance(each, list | tuple):
            for item in each:
                add(item, interval)
        elif isinstance(each, Mapping) and "optimizer" in each:
            add(each["optimizer"], interval)
            if (own := each.get("lr_scheduler")) is not None:
                config = own if isinstance(own, Mapping) else {"scheduler": own}
                add({"monitor": each.get("monitor"), **config}, interval)
        elif hasattr(each, "param_groups"):
            optimizers.append(each)
        elif each is not None:
            schedulers.append(_scheduled(each if isinstance(each, Mapping) else {"scheduler": each}, interval, watched))

    add(optimizer, "epoch")
    add(scheduler, "step")
    _check_together(optimizers, schedulers)
    return optimizers, schedulers


def _scheduled(config: Mapping[str, Any], interval: str, watched: str) -> Scheduled:
    scheduler = config.get("scheduler", config)
    if not all(hasattr(scheduler, name) for name in ("step", "state_dict")):
        raise RequestError(
            f"a {type(scheduler).__name__} is neither an optimizer nor a scheduler of PyTorch. Pass objects such as "
            "optimizer=torch.optim.AdamW(module.parameters()), scheduler=LambdaLR(optimizer, function)"
        )
    scheduled = Scheduled(
        scheduler, config.get("interval", interval), config.get("frequency", 1), is_stated="interval" in config
    )
    if scheduled.interval not in ("step", "epoch"):
        raise RequestError(f"the interval of the scheduler is {scheduled.interval!r}; 'step' or 'epoch' is expected")
    if not scheduled.needs_score:
        return scheduled
    monitor = config.get("monitor") or ("loss" if scheduler.mode == "min" else watched)
    if scheduler.mode == "max" and monitor == "loss":
        raise RequestError("ReduceLROnPlateau has mode='max', so it needs a score: name one, as in watch='accuracy'")
    for prefix in ("validation_", "val_", "val/"):
        monitor = monitor.removeprefix(prefix)
    return scheduled._replace(interval="epoch", monitor=monitor)


def _check_together(optimizers: Sequence[Any], schedulers: Sequence[Scheduled]) -> None:
    if not optimizers:
        raise RequestError("the argument optimizer holds no optimizer")
    driven = [getattr(each.scheduler, "optimizer", None) for each in schedulers]
    for each, own in zip(schedulers, driven, strict=True):
        if own is not None and own not in optimizers:
            raise RequestError(
                f"the scheduler {type(each.scheduler).__name__} belongs to another optimizer: pass that one as "
                "optimizer=…"
            )
    for each in optimizers:
        if "initial_lr" in each.param_groups[0] and each not in driven and None not in driven:
            raise RequestError(
                f"a scheduler has set the learning rate of this {type(each).__name__}, but train does not have it: "
                "pass it as scheduler=…, without schedule and warmup_steps"
            )


@contextmanager
def with_schedule(
    optimizers: Sequence[Any], schedulers: list[Scheduled], name: str, warmup_steps: int, steps: int
) -> Iterator[list[Scheduled]]:
    """Yield the user's schedulers, or those for a warm-up and a schedule by name, which leave no trace afterwards.

    Raises:
        RequestError: if both are given, or there is no schedule of this name.
    """
    if name == "constant" and not warmup_steps:
        yield schedulers
        return
    if schedulers:
        raise RequestError("a scheduler sets the learning rate already: leave out schedule and warmup_steps")
    if not isinstance(name, str) or name not in _SCHEDULES:
        raise RequestError(
            f"schedule is {name!r}; allowed are {', '.join(_SCHEDULES)}. For any other curve, pass a scheduler of "
            "PyTorch as scheduler=…"
        )
    factor = partial(_factor, name, warmup_steps, steps)
    try:
        yield [Scheduled(lr_scheduler.LambdaLR(each, factor), "step") for each in optimizers]
    finally:
        for group in (group for each in optimizers for group in each.param_groups):
            group["lr"] = group.pop("initial_lr", group["lr"])


def _factor(name: str, warmup_steps: int, steps: int, done: int) -> float:
    # As on the server, steps count from 1, so the first one has a rate above 0.
    number, start = done + 1, max(warmup_steps, 1)
    if number < start:
        return number / start
    return _SCHEDULES[name](min(1.0, (number - start) / max(1, steps - start + 1)))


def interval_note(scheduler: Any, epochs: int, steps: int) -> str:
    """Return a note if a scheduler that is called after every step seems to count epochs; else nothing."""
    parts = getattr(scheduler, "_schedulers", [scheduler])
    lengths = [getattr(each, name, 0) for each in parts for name in ("T_max", "T_0", "step_size", "total_steps")]
    lengths += [max(getattr(each, "milestones", ()), default=0) for each in parts]
    vanishes = any(isinstance(each, lr_scheduler.ExponentialLR) and each.gamma**steps < 1e-6 for each in parts)
    if steps < 2 * epochs or not (vanishes or 0 < max(lengths) <= epochs):
        return ""
    return (
        f"the {type(scheduler).__name__} is called after each of the {steps} steps, but seems to count epochs. If it "
        'does, pass scheduler={"scheduler": scheduler, "interval": "epoch"}'
    )
