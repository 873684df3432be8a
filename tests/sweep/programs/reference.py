"""The expected outcome of a program, from `torch.optim` and docs/job-file.md.

For PyTorch, each row of the table is a parameter, which has a gradient only if it was pushed.
"""

from __future__ import annotations

import math
from copy import deepcopy
from fnmatch import fnmatchcase
from typing import Any

import numpy as np
import torch

from tests.sweep.programs.cases import STEPS, Program, Push, Theta

Parameters = dict[str, list[torch.Tensor]]

OPTIMIZERS = {
    "sgd": torch.optim.SGD,
    "adam": torch.optim.Adam,
    "adamw": torch.optim.AdamW,
    "adagrad": torch.optim.Adagrad,
    "rmsprop": torch.optim.RMSprop,
}
TORCH_NAMES = {
    "learning_rate": "lr",
    "epsilon": "eps",
    "rho": "alpha",
    "initial_accumulator": "initial_accumulator_value",
    "momentum": "momentum",
    "nesterov": "nesterov",
    "weight_decay": "weight_decay",
}


def expected_refusals(program: Program) -> list[str]:
    """Return a part of the error for each mistake in a program. Each part names the setting."""
    settings = program.settings
    refusals = []
    for key, schedule in (("decay_steps", "step"), ("decay_rate", "step"), ("final_learning_rate", "cosine")):
        if key in settings and settings.get("schedule") != schedule:
            refusals.append(f"{key} = {settings[key]} needs schedule = {schedule!r}")
    if "aggregate" in settings and (not program.is_sync or "reduce" in settings):
        refusals.append("aggregate = 'median' needs mode = 'sync' and reduce = 'mean'")
    if "aggregate" in settings and program.has_table:
        refusals.append("aggregate = 'median' cannot be combined with a model that has tables")
    names = [*program.first_theta()]
    for group in settings.get("groups", []):
        for pattern in group["tensors"]:
            if not any(fnmatchcase(name, pattern) for name in names):
                refusals.append(f"groups: no tensor matches {pattern}")
        if not any(_group_of(settings, name) is group for name in names):
            refusals.append(f"groups: the group of {', '.join(group['tensors'])} has no effect")
    return refusals


def differs_from_torch(program: Program) -> bool:
    """Return whether a group scales the final rate, unlike in PyTorch; see docs/job-file.md#groups-of-tensors."""
    groups = program.settings.get("groups", [])
    return "final_learning_rate" in program.settings and any("learning_rate" in group for group in groups)


def expected_theta(program: Program) -> Theta:
    """Train with `torch.optim` in float64, and return the last θ."""
    settings = program.settings
    theta = program.first_theta()
    # These tensors share their memory with θ.
    parameters = {name: [*map(torch.from_numpy, values if name == "t" else [values])] for name, values in theta.items()}
    optimizer = _make_optimizer(settings, parameters)
    shares = [group["lr"] / settings["learning_rate"] for group in optimizer.param_groups]
    #: The examples in each rank's latest push.
    examples: dict[int, int] = {}
    for step in range(STEPS):
        for group, share in zip(optimizer.param_groups, shares, strict=True):
            group["lr"] = share * _scheduled_rate(settings, step)
        if program.has_table and settings["optimizer"] in ("adam", "adamw"):
            _share_update_count(optimizer, parameters["t"], step)
        base, state = deepcopy((theta, optimizer.state_dict()))
        pushes = []
        for rank in range(program.workers):
            push = program.compute(theta, step, rank)
            pushes += [push] if push else []
            examples[rank] = push.samples if push else 0
            is_last = rank == program.workers - 1
            if program.is_sync and not is_last:
                continue
            # Outside sync, each push takes the whole step again, with the gradients so far.
            before = deepcopy(theta)
            for name, values in theta.items():
                values[:] = base[name]
            optimizer.load_state_dict(deepcopy(state))
            optimizer.zero_grad()
            _set_gradients(settings, parameters, pushes, sum(examples.values()) * program.workers / len(examples))
            optimizer.step()
            if program.has_table and not is_last:
                others = np.setdiff1d(np.arange(len(theta["t"])), push.rows if push else [])
                theta["t"][others] = before["t"][others]
    return theta


def _group_of(settings: dict[str, Any], name: str) -> dict[str, Any]:
    for group in settings.get("groups", []):
        if any(fnmatchcase(name, pattern) for pattern in group["tensors"]):
            return group
    return {}


def _make_optimizer(settings: dict[str, Any], parameters: Parameters) -> torch.optim.Optimizer:
    def renamed(keys: dict[str, Any]) -> dict[str, Any]:
        return {TORCH_NAMES[key]: value for key, value in keys.items() if key in TORCH_NAMES}

    groups = [{"params": tensors, **renamed(_group_of(settings, name))} for name, tensors in parameters.items()]
    options = renamed(settings)
    if settings["optimizer"] == "adagrad":
        # This is our documented default. PyTorch's is 1e-10.
        options.setdefault("eps", 1e-8)
    return OPTIMIZERS[settings["optimizer"]](groups, **options)


def _scheduled_rate(settings: dict[str, Any], step: int) -> float:
    """Return the rate of a step, which counts from 0; see docs/job-file.md#schedules."""
    peak = settings["learning_rate"]
    start = settings.get("warmup_steps", 1) - 1
    if step < start:
        return peak * (step + 1) / settings["warmup_steps"]
    if settings.get("schedule") == "cosine":
        final = settings.get("final_learning_rate", 0)
        return final + (peak - final) * (1 + math.cos(math.pi * (step - start) / (STEPS - start))) / 2
    if settings.get("schedule") == "step":
        return peak * settings["decay_rate"] ** ((step - start) // settings["decay_steps"])
    return peak


def _set_gradients(settings: dict[str, Any], parameters: Parameters, pushes: list[Push], examples: float) -> None:
    if settings.get("aggregate") == "median":
        for name, [tensor] in parameters.items():
            tensor.grad = torch.tensor(np.median([push.gradient[name] for push in pushes], axis=0))
    else:
        divisor = 1 if settings.get("reduce") == "sum" else examples
        for push in pushes:
            _add_gradient(parameters, push, push.samples / divisor)
    if "clip_norm" in settings:
        tensors = [tensor for each in parameters.values() for tensor in each]
        torch.nn.utils.clip_grad_norm_(tensors, settings["clip_norm"])


def _add_gradient(parameters: Parameters, push: Push, weight: float) -> None:
    for name, gradient in push.gradient.items():
        parts = zip(push.rows, gradient, strict=True) if name == "t" else [(0, gradient)]
        for index, part in parts:
            tensor = parameters[name][index]
            if tensor.grad is None:
                tensor.grad = torch.zeros_like(tensor)
            tensor.grad += torch.tensor(weight * part)


def _share_update_count(optimizer: torch.optim.Optimizer, rows: list[torch.Tensor], updates: int) -> None:
    """Give all rows the same count, as `SparseAdam` does."""
    for row in rows:
        state = optimizer.state[row]
        state.setdefault("exp_avg", torch.zeros_like(row))
        state.setdefault("exp_avg_sq", torch.zeros_like(row))
        state["step"] = torch.tensor(float(updates))
