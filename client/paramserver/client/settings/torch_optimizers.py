"""Translates PyTorch optimizers to the settings of a job."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.optim import lr_scheduler

from paramserver.client.settings.familiar_names import with_our_names
from paramserver.wire.errors import JobError
from paramserver.worker.models.frameworks.torch_module import without_compiler

#: The PyTorch optimizers that have the same update rule here. SparseAdam differs: it skips rows without a gradient.
_NAMES: dict[type[Any], str] = {
    torch.optim.SGD: "sgd",
    torch.optim.Adam: "adam",
    torch.optim.AdamW: "adamw",
    torch.optim.RMSprop: "rmsprop",
    torch.optim.Adagrad: "adagrad",
}
#: Their options that change the result. All others that are set, such as `amsgrad`, have no equivalent.
_OPTIONS = ("lr", "betas", "eps", "alpha", "momentum", "nesterov", "weight_decay", "initial_accumulator_value")
#: Options that only decide how an update is computed, or that the optimizer's name expresses.
_WITHOUT_EFFECT = ("foreach", "fused", "capturable", "differentiable", "decoupled_weight_decay")
#: Settings that can differ between groups of tensors.
_GROUP_SETTINGS = ("learning_rate", "weight_decay")


def translated(
    settings: Mapping[str, Any], groups: Sequence[Mapping[str, Any]], module: torch.nn.Module
) -> tuple[dict[str, Any], list[Mapping[str, Any]]]:
    """Return the settings and groups, with a PyTorch optimizer replaced by equivalent settings.

    The optimizer can be a class in `torch.optim` or its name, in which case PyTorch's defaults apply, or an instance
    for the parameters of `module`. Any other optimizer stays as it is.

    Raises:
        JobError: if the optimizer or the scheduler has no equivalent, or contradicts the other settings.
    """
    for value in settings.values():
        if isinstance(value, lr_scheduler.LRScheduler):
            raise _scheduler_error(value)
    found = with_our_names(settings)
    optimizer = found.get("optimizer")
    kind = getattr(torch.optim, optimizer, None) if isinstance(optimizer, str) else optimizer
    if isinstance(kind, type) and issubclass(kind, torch.optim.Optimizer):
        _check(kind)
        return _as_settings(kind, kind([torch.zeros(1)]).defaults) | found | {"optimizer": _NAMES[kind]}, [*groups]
    if not isinstance(optimizer, torch.optim.Optimizer):
        return found, [*groups]
    if "initial_lr" in optimizer.param_groups[0] and "schedule" not in found:
        raise JobError(
            "a scheduler changes the learning rates of this optimizer: set schedule too, such as schedule='cosine', or "
            "'constant' to train without it"
        )
    del found["optimizer"]
    own, own_groups = _of_object(optimizer, module)
    # A tensor belongs to one group only.
    both = {"groups"} if groups and own_groups else set()
    if twice := sorted(own.keys() & found.keys() | both):
        raise JobError(f"{twice[0]} is also a setting of the optimizer that you give: leave out one of them")
    return own | found, [*groups, *own_groups]


def _of_object(optimizer: Any, module: torch.nn.Module) -> tuple[dict[str, Any], list[Mapping[str, Any]]]:
    """Return the settings of the first parameter group, and a group for each later one whose settings differ."""
    kind = type(optimizer)
    _check(kind)
    if optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
        raise JobError(
            f"this {kind.__name__} has hooks, which would not be called, because the server updates the parameters: "
            "compute what the step needs in forward() instead"
        )
    # A new Adagrad already has a state, but its step is 0.
    if any(state.get("step", 1) for state in optimizer.state.values()):
        raise JobError(
            f"this {kind.__name__} has already taken steps, but its moments would begin at zero again: give a new "
            "optimizer"
        )
    parameters = without_compiler(module).named_parameters()
    names = {parameter: name for name, parameter in parameters if parameter.requires_grad}
    found: list[tuple[list[str], dict[str, Any]]] = []
    for group in optimizer.param_groups:
        trained = [parameter for parameter in group["params"] if parameter.requires_grad]
        for parameter in trained:
            if parameter not in names:
                raise JobError(
                    f"the optimizer has a parameter of shape {tuple(parameter.shape)} that the module lacks, so it "
                    "would not be trained: make it a parameter of the module"
                )
        options = {option: group[option] for option in optimizer.defaults}
        # Prefer `initial_lr`, because a scheduler has already changed `lr`.
        options["lr"] = float(group.get("initial_lr", group["lr"]))
        if trained:
            found.append(([names.pop(parameter) for parameter in trained], _as_settings(kind, options)))
    if names:
        raise JobError(
            f"the optimizer lacks parameters of the module, such as {next(iter(names.values()))!r}: freeze those that "
            "you do not want to train, with requires_grad_(False)"
        )
    if not found:
        raise JobError("all parameters of the module are frozen: set requires_grad_(True) for those to train")
    first, groups = found[0][1], list[Mapping[str, Any]]()
    for tensors, own in found[1:]:
        for key in own:
            if own[key] != first[key] and key not in _GROUP_SETTINGS:
                raise JobError(
                    f"the groups of the optimizer have different values of {key}, {first[key]} and {own[key]}: only "
                    f"{' and '.join(_GROUP_SETTINGS)} can differ"
                )
        if own != first:
            groups.append({"tensors": tensors} | {key: own[key] for key in _GROUP_SETTINGS if key in own})
    return first, groups


def _check(kind: type[Any]) -> None:
    """Refuse an optimizer whose update rule does not exist here."""
    if kind is torch.optim.LBFGS:
        raise JobError("LBFGS has other settings here: use optimizer='lbfgs', which needs no learning rate")
    if kind not in _NAMES:
        allowed = ", ".join(each.__name__ for each in _NAMES)
        raise JobError(
            f"the optimizer {kind.__name__} has no equivalent here. Allowed: {allowed}, or a class of your own, "
            "see docs/extending.md"
        )


def _as_settings(kind: type[Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a PyTorch optimizer as settings, the name first."""
    for option, value in options.items():
        if value and option not in (*_OPTIONS, *_WITHOUT_EFFECT):
            raise JobError(f"{option}={value} of {kind.__name__} has no equivalent here: leave it out")
    name = "adamw" if options.get("decoupled_weight_decay") else _NAMES[kind]
    return {"optimizer": name} | with_our_names({key: options[key] for key in _OPTIONS if key in options})


def _scheduler_error(scheduler: Any) -> JobError:
    """Return the error that says which settings to use instead of a scheduler."""
    name = type(scheduler).__name__
    parts = [*map(_settings_like, getattr(scheduler, "_schedulers", [scheduler]))]
    settings = ", ".join(parts)
    if not all(parts) or settings.count("schedule=") > 1:
        return JobError(
            f"the scheduler {name} has no equivalent here. Allowed: schedule='cosine' or 'step', both with warmup_steps"
        )
    unit = ", in which steps are batches, not epochs" if "steps=" in settings else ""
    return JobError(f"train() takes settings instead of a scheduler: replace {name} by {settings}{unit}")


def _settings_like(scheduler: Any) -> str:
    """Return the settings with the same curve, empty if there are none."""
    match scheduler:
        case lr_scheduler.CosineAnnealingLR(eta_min=final):
            return "schedule='cosine'" + (f", final_learning_rate={final:g}" if final else "")
        case lr_scheduler.StepLR(step_size=steps, gamma=rate):
            return f"schedule='step', decay_rate={rate:g}, decay_steps={steps}"
        case lr_scheduler.ExponentialLR(gamma=rate):
            return f"schedule='step', decay_rate={rate:g}, decay_steps=1"
        case lr_scheduler.LinearLR(end_factor=1.0, total_iters=steps):
            return f"warmup_steps={steps}"
    return ""
