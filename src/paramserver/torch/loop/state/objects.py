"""The arguments of `join`: their tensors, and the state that another process needs."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from paramserver.torch.loop.seeds import is_seeded
from paramserver.torch.loop.state.digest import checksum, digest
from paramserver.torch.loop.state.layers import Layers
from paramserver.torch.loop.state.state_file import dumps
from paramserver.torch.loop.state.variables import Variables, never_assigned, restore_in_place
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

#: Starts the name of a parameter that an optimizer has, but none of the modules.
LOOSE_PARAMETER_PREFIX = "parameter "

#: Frozen parameters with more elements than this, and than twice the trained ones, are a pretrained model.
_PRETRAINED_ELEMENTS = 4_000_000

#: The state of the optimizers in `torch.optim` that have the option `fused`.
_FUSED_MOMENTS = {"exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "sum"}


class Tensors(NamedTuple):
    """The tensors that the objects have at one moment, by their names."""

    parameters: dict[str, nn.Parameter]
    #: The layer of each buffer and its name there, because a layer may replace a buffer with another tensor.
    buffers: dict[str, tuple[nn.Module, str]]


class Objects:
    """The arguments of `join`. Everything in them is state.

    A parameter that is frozen at `join` is left out of the state for as long as it keeps its first values.

    Raises:
        RequestError: if an object has no state, or there is nothing to train.
    """

    def __init__(self, objects: Sequence[Any]) -> None:
        #: The objects by their names in messages, such as "model", "AdamW" and "model 2".
        self.all = _name_objects([each for each in objects if each is not None])
        self.modules = {name: each for name, each in self.all.items() if isinstance(each, nn.Module)}
        self.others = {name: each for name, each in self.all.items() if name not in self.modules}
        self.optimizers = {name: each for name, each in self.others.items() if hasattr(each, "param_groups")}
        if not self.modules:
            raise RequestError("join needs the model, a torch.nn.Module, as in join(model, optimizer)")
        self.layers = Layers(self.modules)
        parameters = self.tensors().parameters
        _check_parameters(parameters)
        #: The parameters whose gradients are added up. More may follow, and freezing one does not remove it.
        self.exchanged = self.trainable()
        self.trained = {name: p for name, p in parameters.items() if p in self.exchanged}
        if not self.trained:
            raise RequestError("no parameter of the model requires a gradient, so there is nothing to train")
        self.device = next(iter(self.trained.values())).device
        frozen = [p for p in parameters.values() if p not in self.exchanged]
        pretrained_threshold = max(_PRETRAINED_ELEMENTS, 2 * sum(p.numel() for p in self.exchanged))
        # Leave frozen parameters out of the state only if they are seeded or pretrained. Otherwise each process has
        # different random values, and needs the main process's.
        frozen = frozen if is_seeded() or sum(p.numel() for p in frozen) > pretrained_threshold else []
        self._checksums = {p: checksum(p) for p in frozen}
        self.frozen_digest = digest([*self._checksums.values()])
        self._check_others()

    def _check_others(self) -> None:
        """Check now that the state can be saved, so that no error appears only when another process joins."""
        scheduled = [getattr(each, "optimizer", None) for each in self.others.values()]
        for name, argument in self.others.items():
            try:
                dumps(None if name in self.optimizers else argument.state_dict())
            except TypeError as error:
                raise RequestError(
                    f"the state_dict of the {name} holds a {error}. Only tensors, arrays, numbers, text, lists and "
                    "dicts can be saved, because other objects could run code when they are loaded"
                ) from None
            # Detect a scheduler by the "initial_lr" key, which every step-counting scheduler adds.
            if name in self.optimizers and "initial_lr" in argument.param_groups[0] and argument not in scheduled:
                log.warning(
                    "the %s has a scheduler that was not passed to join. A process that joins late would start it from "
                    "the beginning, and train with a wrong learning rate",
                    name,
                )

    def _optimizer_parameters(self) -> list[nn.Parameter]:
        return [p for each in self.optimizers.values() for group in each.param_groups for p in group["params"]]

    def trainable(self) -> set[nn.Parameter]:
        """Return the optimizers' parameters that require a gradient, or else those of the first module."""
        return {
            p for p in self._optimizer_parameters() or next(iter(self.modules.values())).parameters() if p.requires_grad
        }

    def tensors(self) -> Tensors:
        """Return the current parameters and buffers, each once, in the order of their layers."""
        names: dict[nn.Parameter, str] = {}
        buffers = {}
        for path, layer in self.layers.all().items():
            for key, parameter in layer._parameters.items():
                if parameter is not None:
                    names.setdefault(parameter, f"{path}.{key}")
            for key, buffer in layer._buffers.items():
                if buffer is not None:
                    buffers[f"{path}.{key}"] = layer, key
        loose = dict.fromkeys(p for p in self._optimizer_parameters() if p not in names)
        names |= {p: f"{LOOSE_PARAMETER_PREFIX}{number + 1} outside the modules" for number, p in enumerate(loose)}
        return Tensors({name: p for p, name in names.items()}, buffers)

    def state(self) -> dict[str, Any]:
        """Return the state, without copying tensors."""
        parameters, buffers = self.tensors()
        layers = self.layers.all()
        names = {p: name for name, p in parameters.items()}
        values = {name: p.detach() for name, p in parameters.items() if not self._is_unchanged(p)}
        return {
            "layers": self.layers.state(),
            "values": values | {name: getattr(*place).detach() for name, place in buffers.items()},
            "flags": {name: [p.requires_grad, p in self.exchanged] for name, p in parameters.items()},
            "caches": [name for name, (layer, key) in buffers.items() if key in layer._non_persistent_buffers_set],
            "gradients": {name: p.grad for name, p in parameters.items() if p.grad is not None},
            "training": {path: layer.training for path, layer in layers.items()},
            "extra": {path: layer.get_extra_state() for path, layer in layers.items() if _has_extra_state(layer)},
            "groups": {
                name: [[names[p] for p in group["params"]] for group in each.param_groups]
                for name, each in self.optimizers.items()
            },
            "others": {name: each.state_dict() for name, each in self.others.items()},
            "in place": {name: never_assigned(each) for name, each in self.all.items() if isinstance(each, Variables)},
        }

    def _is_unchanged(self, parameter: nn.Parameter) -> bool:
        return parameter in self._checksums and self._checksums[parameter] == checksum(parameter)

    def restore(self, state: dict[str, Any]) -> None:
        """Restore a state. The objects may keep its tensors.

        Raises:
            ValueError: if the state has a structure that these objects cannot be given.
        """
        self.layers.restore(state["layers"])
        layers = self.layers.all()
        before, buffers = self.tensors()
        for name in buffers.keys() - state["values"].keys():
            setattr(*buffers[name], None)
        if gone := [
            name for name in before if name not in state["flags"] and not name.startswith(LOOSE_PARAMETER_PREFIX)
        ]:
            raise ValueError(f"{gone[0]} was removed or tied to another parameter during the loop")
        parameters = {name: _restore_parameter(name, before.get(name), layers, state) for name in state["flags"]}
        self.exchanged = {parameters[name] for name, (_, is_exchanged) in state["flags"].items() if is_exchanged}
        for name, values in state["values"].items():
            if name not in parameters:
                path, _, key = name.rpartition(".")
                layers[path].__dict__.pop(key, None)
                current = getattr(layers[path], key, None)
                if _fits(current, values):
                    _overwrite(current, values)
                else:
                    layers[path].register_buffer(key, values, name not in state["caches"])
        for path, layer in layers.items():
            layer.training = state["training"][path]
            if path in state["extra"]:
                layer.set_extra_state(state["extra"][path])
        for name, argument in self.others.items():
            if name in self.optimizers:
                groups = [[parameters[key] for key in group] for group in state["groups"][name]]
                _restore_optimizer(argument, groups, state["others"][name])
            else:
                _restore_other(name, argument, state["others"][name])
        for name, variable_names in state["in place"].items():
            restore_in_place(self.others[name], variable_names)


def comparable(state: dict[str, Any], has_modes: bool) -> dict[str, Any]:
    """Return what must be equal in all processes, by the names that a message would use, causes before effects.

    Plain attributes and buffers that are not persistent are left out, because they may be caches of one process.
    """
    entries: dict[str, Any] = {}
    for name, state_dict in sorted(state["others"].items(), key=lambda each: each[0] in state["groups"]):
        items = state_dict.items() if isinstance(state_dict, dict) else [("state", state_dict)]
        entries |= {f"{name}.{key}": value for key, value in items}
    moments = {key: entries.pop(key) for name in state["groups"] if (key := f"{name}.state") in entries}
    entries |= {f"the mode of {path} (train or eval)": flag for path, flag in state["training"].items() if has_modes}
    entries |= {f"{name}.requires_grad": flags[0] for name, flags in state["flags"].items()}
    entries |= {name: values for name, values in state["values"].items() if name not in state["caches"]}
    entries |= {f"{name}.grad": each for name, each in state["gradients"].items()} | state["extra"]
    return entries | moments


def _name_objects(objects: Sequence[Any]) -> dict[str, Any]:
    named = {}
    counts = Counter[str]()
    # Track wrapped optimizers too, because the state_dict of a wrapper such as SAM leaves them out.
    inner = [v for each in objects if hasattr(each, "param_groups") for v in vars(each).values()]
    inner = [each for each in inner if isinstance(each, torch.optim.Optimizer)]
    for argument in {id(each): each for each in (*inner, *objects)}.values():
        if not (hasattr(argument, "state_dict") and hasattr(argument, "load_state_dict")):
            raise RequestError(
                f"join got a {type(argument).__name__}, which has no state_dict and load_state_dict. Pass modules, "
                "optimizers, schedulers and the like as separate arguments, and plain values in Variables(name=value)"
            )
        kind = "model" if isinstance(argument, nn.Module) else type(argument).__name__
        counts[kind] += 1
        named[kind if counts[kind] == 1 else f"{kind} {counts[kind]}"] = argument
    return named


def _check_parameters(parameters: dict[str, nn.Parameter]) -> None:
    for name, parameter in parameters.items():
        if nn.parameter.is_lazy(parameter):
            raise RequestError(f"{name} is not initialised: call the model once before join")
        if parameter.is_complex():
            raise RequestError(f"{name} is complex, which is not supported: store it with torch.view_as_real")


def _has_extra_state(layer: nn.Module) -> bool:
    is_overridden = type(layer).get_extra_state is not nn.Module.get_extra_state
    return is_overridden and not isinstance(layer, torch.jit.ScriptModule)


def _fits(tensor: Any, values: torch.Tensor) -> bool:
    return tensor is not None and (tensor.shape, tensor.dtype) == (values.shape, values.dtype)


def _overwrite(tensor: Any, values: torch.Tensor) -> None:
    # Write only if the values differ: a constant buffer may be an expanded view, which is not writable.
    if checksum(tensor) != checksum(values):
        tensor.detach().copy_(values)


def _restore_other(name: str, target: Any, state: Any) -> None:
    if isinstance(target, Variables):
        target.load_state_dict(state)
        return
    # Skip loading if nothing differs. Loading may replace a tensor that is shared with another object, whereas the main
    # process, which never loaded its initial state, still shares it.
    if digest(target.state_dict()) == (expected := digest(state)):
        return
    target.load_state_dict(state)
    if digest(target.state_dict()) != expected:
        warn_once(
            log,
            f"the state_dict of the {name} differs from the one that it has just loaded, so the result may be wrong. "
            "Its load_state_dict must replace all values, because it can be called several times",
        )


def _restore_optimizer(optimizer: Any, parameters: list[list[nn.Parameter]], state: dict[str, Any]) -> None:
    groups = optimizer.param_groups
    groups[:] = [groups[number] if number < len(groups) else {} for number in range(len(parameters))]
    for group, group_parameters in zip(groups, parameters, strict=True):
        group["params"] = group_parameters
    optimizer.load_state_dict(state)
    if isinstance(optimizer, torch.optim.Optimizer) and state.keys() == {"state", "param_groups"}:
        # Restore the saved precision, because loading rounds the moments to the parameter's dtype, such as bfloat16.
        for number, parameter in enumerate(p for group_parameters in parameters for p in group_parameters):
            for key, saved in state["state"].get(number, {}).items():
                if not torch.is_tensor(saved):
                    continue
                rounded = optimizer.state[parameter][key]
                if rounded.dtype != saved.dtype:
                    optimizer.state[parameter][key] = saved.to(rounded.device)
    # Put the original group objects back: loading replaces them, but the script or a wrapper may still refer to them.
    for group, loaded in zip(groups, optimizer.param_groups, strict=True):
        group.update(loaded)
    if "param_groups" in vars(optimizer):
        optimizer.param_groups = groups
    # Check the shapes here: PyTorch's fused kernels do not, and would write past the end of a moment that is too small.
    for parameter in (p for group in groups if group.get("fused") for p in group["params"]):
        for key, moment in getattr(optimizer, "state", {}).get(parameter, {}).items():
            if key in _FUSED_MOMENTS and torch.is_tensor(moment) and moment.shape != parameter.shape:
                raise ValueError(f"the optimizer's {key} has shape {[*moment.shape]}, not {[*parameter.shape]}")


def _restore_parameter(name: str, parameter: Any, layers: dict[str, nn.Module], state: dict[str, Any]) -> nn.Parameter:
    values = state["values"].get(name)
    if parameter is None:
        if name.startswith(LOOSE_PARAMETER_PREFIX) or values is None:
            raise ValueError(f"{name} was added to an optimizer during the loop")
        path, _, key = name.rpartition(".")
        layers[path].__dict__.pop(key, None)
        parameter = nn.Parameter(values, requires_grad=False)
        layers[path].register_parameter(key, parameter)
    elif values is not None and _fits(parameter, values):
        parameter.detach().copy_(values)
    elif values is not None:
        parameter.grad = None
        parameter.data = values
    gradient = state["gradients"].get(name)
    parameter.grad = gradient if gradient is None or gradient.is_sparse else torch.empty_like(parameter).copy_(gradient)
    return parameter.requires_grad_(state["flags"][name][0])
