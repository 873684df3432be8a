"""Python values that are saved with a run."""

from __future__ import annotations

import copy
from collections import deque
from typing import Any

import numpy as np
import torch


class Variables:
    """Python values that belong to the state of a run. Pass the object to `join`.

    A process that joins late gets their current values. Plain variables would keep their first ones.

    Example:
        >>> from paramserver.torch import Variables
        >>> best = Variables(loss=1.0, epochs_without_progress=0)  # then: join(model, optimizer, best)
        >>> best.loss = min(best.loss, 0.25)
        >>> best.loss
        0.25
    """

    __slots__ = ("__dict__", "_first")

    def __init__(self, **values: Any) -> None:
        object.__setattr__(self, "_first", values)
        vars(self).update(values)

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"these Variables have no {name!r}, only {', '.join(vars(self)) or 'nothing'}")

    def __setattr__(self, name: str, value: Any) -> None:
        object.__setattr__(self, name, value)

    def __repr__(self) -> str:
        return f"Variables({', '.join(f'{name}={value!r}' for name, value in vars(self).items())})"

    def state_dict(self) -> dict[str, Any]:
        """Return the values by name."""
        return dict(vars(self))

    def load_state_dict(self, values: dict[str, Any]) -> None:
        """Set the values."""
        vars(self).update(values)


def never_assigned(variables: Variables) -> list[str]:
    """Return the names still bound to their initial objects, which the script may have aliased."""
    return [name for name, value in variables._first.items() if vars(variables).get(name) is value]


def restore_in_place(variables: Variables, names: list[str]) -> None:
    """Move values that were just loaded into the first objects of their names."""
    for name in names:
        first = variables._first.get(name)
        loaded: Any = vars(variables).get(name)
        if isinstance(first, torch.Tensor | np.ndarray):
            target = first.detach() if isinstance(first, torch.Tensor) else first
            target[...] = loaded
        elif isinstance(first, list | deque):
            first.clear()
            first.extend(loaded)
        elif isinstance(first, dict | set):
            first.clear()
            first.update(loaded)
        else:
            continue
        vars(variables)[name] = first


def copied(value: Any) -> Any:
    """Return a deep copy whose tensors are detached."""
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    if isinstance(value, dict):
        other = copy.copy(value)
        for key, entry in value.items():
            other[key] = copied(entry)
        return other
    if isinstance(value, deque):
        return deque(map(copied, value), value.maxlen)
    if isinstance(value, list | tuple):
        return getattr(value, "_make", type(value))([*map(copied, value)])
    return copy.deepcopy(value)
