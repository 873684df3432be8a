"""The user's objects in a loop: which tensors are trained, and the state that another process needs."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import torch

from paramserver.torch.loop.state_file import dumps
from paramserver.wire.errors import RequestError

log = logging.getLogger(__name__)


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

    def __init__(self, **values: Any) -> None:
        vars(self).update(values)

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"these Variables have no {name!r}, only {', '.join(vars(self)) or 'nothing'}")

    def __setattr__(self, name: str, value: Any) -> None:
        vars(self)[name] = value

    def __repr__(self) -> str:
        return f"Variables({', '.join(f'{name}={value!r}' for name, value in vars(self).items())})"

    def state_dict(self) -> dict[str, Any]:
        """Return the values by name."""
        return dict(vars(self))

    def load_state_dict(self, values: dict[str, Any]) -> None:
        """Set the values."""
        vars(self).update(values)


class Objects:
    """The arguments of `join`.

    A parameter is *trained* if it requires a gradient and an optimizer has it. Without an optimizer, those of the first
    module are. The other parameters of the same modules are *frozen*: they are compared once, and never sent or saved.
    A module without trained parameters, such as a moving average, is saved whole.

    Raises:
        RequestError: if an object has no state, or the trained parameters cannot be found or sent.
    """

    def __init__(self, objects: Sequence[Any]) -> None:
        self.all = [each for each in objects if each is not None]
        for each in self.all:
            if not (hasattr(each, "state_dict") and hasattr(each, "load_state_dict")):
                raise RequestError(
                    f"join got a {type(each).__name__}, which has no state_dict and load_state_dict. Pass modules, "
                    "optimizers, schedulers and the like as separate arguments, and plain values in "
                    "Variables(name=value)"
                )
        self.modules = [each for each in self.all if isinstance(each, torch.nn.Module)]
        self.optimizers = [each for each in self.all if hasattr(each, "param_groups")]
        if not self.modules:
            raise RequestError("join needs the model, a torch.nn.Module, as in join(model, optimizer)")
        named = {p: f"{n}.{name}" for n, m in reversed([*enumerate(self.modules)]) for name, p in m.named_parameters()}
        wanted = {p for each in self.optimizers for group in each.param_groups for p in group["params"]}
        if outside := [p for p in wanted if p not in named]:
            raise RequestError(
                f"an optimizer has a parameter of shape {tuple(outside[0].shape)} that is in none of the modules: pass "
                "its module to join too, or put it in a torch.nn.ParameterList and pass that"
            )
        wanted = wanted or set(self.modules[0].parameters())
        ordered = dict.fromkeys(p for module in self.modules for p in module.parameters())
        #: By a unique name.
        self.trained = {named[p]: p for p in ordered if p in wanted and p.requires_grad}
        self._check_trained()
        trained = set(self.trained.values())
        owners = [module for module in self.modules if not trained.isdisjoint(module.parameters())]
        self.frozen = {named[p]: p for module in owners for p in module.parameters() if p not in trained}
        #: The frozen parameters that an optimizer would change if they were unfrozen.
        self._unfreezable = {name: p for name, p in self.frozen.items() if p in wanted}
        #: Where to find the buffers that a forward pass may change. A module may replace a buffer with another tensor.
        self.buffers: dict[str, tuple[torch.nn.Module, str]] = {
            f"buffer {number}.{name}": (part, name)
            for number, part in enumerate(dict.fromkeys(part for module in owners for part in module.modules()))
            for name, buffer in part.named_buffers(recurse=False)
            if name not in part._non_persistent_buffers_set and buffer.dtype != torch.bool
        }
        self._check_saveable()
        self._warn_of_missing_scheduler()

    def _warn_of_missing_scheduler(self) -> None:
        scheduled = [getattr(each, "optimizer", None) for each in self.all]
        for each in self.optimizers:
            # Every scheduler that counts steps leaves this key.
            if "initial_lr" in each.param_groups[0] and each not in scheduled:
                log.warning(
                    "the %s has a scheduler that was not passed to join. A process that joins late would start it from "
                    "the beginning, and train with a wrong learning rate",
                    type(each).__name__,
                )

    def _check_trained(self) -> None:
        if not self.trained:
            raise RequestError("no parameter of the model requires a gradient, so there is nothing to train")
        for name, parameter in self.trained.items():
            if torch.nn.parameter.is_lazy(parameter) or not parameter.is_floating_point():
                why = "is not initialised: call the model once before join" if parameter.is_floating_point() else ""
                raise RequestError(
                    f"parameter {name.partition('.')[2]!r} {why or 'is complex, which is not supported'}"
                )

    def _check_saveable(self) -> None:
        """Find at the start what would otherwise stop the first process that joins."""
        for each in self.all:
            if not isinstance(each, torch.nn.Module) and each not in self.optimizers:
                try:
                    dumps(each.state_dict())
                except TypeError as error:
                    raise RequestError(
                        f"the state_dict of the {type(each).__name__} holds a {error}. Only tensors, arrays, numbers, "
                        "text, lists and dicts can be saved, because other objects could run code when they are loaded"
                    ) from None

    def check_frozen(self) -> None:
        """Check that no frozen parameter is being trained.

        Raises:
            RequestError: if one is.
        """
        for name, parameter in self._unfreezable.items():
            if parameter.requires_grad:
                raise RequestError(
                    f"parameter {name.partition('.')[2]!r} was frozen when join was called, so its gradient is not "
                    "exchanged. To unfreeze it later, call join first and freeze it afterwards"
                )

    def state(self) -> dict[str, Any]:
        """Return the state, without copying tensors."""
        return {
            "state_dicts": [self._state_dict(each) for each in self.all],
            # The next three are not part of any state_dict.
            "gradients": [p.grad for p in self.trained.values()],
            "requires_grad": [p.requires_grad for p in self.trained.values()],
            "training": [part.training for module in self.modules for part in module.modules()],
        }

    def _state_dict(self, each: Any) -> Any:
        if not isinstance(each, torch.nn.Module):
            return each.state_dict()
        frozen = set(map(id, self.frozen.values()))
        return {
            name: value.detach() if isinstance(value, torch.Tensor) else value
            for name, value in each.state_dict(keep_vars=True).items()
            if id(value) not in frozen
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Take over a state, whose tensors the optimizers may keep."""
        for each, own in zip(self.all, state["state_dicts"], strict=True):
            if isinstance(each, torch.nn.Module):
                each.load_state_dict(own, strict=False)
            else:
                each.load_state_dict(own)
        for p, gradient, flag in zip(self.trained.values(), state["gradients"], state["requires_grad"], strict=True):
            p.grad = None if gradient is None else gradient.to(p)
            p.requires_grad_(flag)
        parts = [part for module in self.modules for part in module.modules()]
        for part, flag in zip(parts, state["training"], strict=True):
            part.training = flag
