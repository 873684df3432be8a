"""The dense part of θ: copies it into the model, collects its gradient, and notices changes that would be lost."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from fnmatch import fnmatchcase
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from paramserver.torch.adapter.data_edits import DataEdits
from paramserver.torch.adapter.gradient_checks import GradientChecks
from paramserver.torch.model.layers import STEP_COUNTER_NAME
from paramserver.wire.errors import ModelError, RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array

log = logging.getLogger(__name__)

#: All values are checked after steps 1, 2, 4 and so on, and then at this interval. That finds the edits that neither
#: PyTorch nor `DataEdits` sees, such as those through numpy.
_CHECK_INTERVAL = 256


class _Slot:
    """The place of a tensor in its module. A module may replace a buffer, so the tensor is looked up each time."""

    def __init__(self, modules: Mapping[str, nn.Module], name: str) -> None:
        path, _, self._attribute = name.rpartition(".")
        self._module = modules[path]
        #: Whether `state_dict` has the tensor. Other buffers are caches, which each rank keeps for itself.
        self.is_saved = self._attribute not in self._module._non_persistent_buffers_set
        self.mark_unchanged()

    @property
    def tensor(self) -> Tensor:
        return getattr(self._module, self._attribute)

    def mark_unchanged(self) -> None:
        self.marked = self.tensor
        self._version = self.marked._version

    @property
    def has_changed(self) -> bool:
        """Whether the tensor was replaced or edited in place. PyTorch does not count edits through `.data`."""
        return self.tensor is not self.marked or self.marked._version != self._version


class Dense:
    """A model's tensors other than its tables. Each is trained, averaged over the ranks, or constant.

    Args:
        tables: the names of the weights that are tables.
        patterns: name patterns of additional tensors to average.

    Raises:
        RequestError: if a pattern matches nothing, or a parameter cannot be trained.
    """

    #: `watch` sets this.
    _gradient_checks: GradientChecks

    def __init__(self, model: nn.Module, tables: Collection[str], patterns: Sequence[str]) -> None:
        parameters = {name: each for name, each in model.named_parameters() if name not in tables}
        for name, parameter in parameters.items():
            if isinstance(parameter, nn.UninitializedParameter):
                raise ModelError(f"{name} has no shape yet: call the model once with a batch, before connect")
            if parameter.is_complex():
                raise ModelError(f"{name} is complex, but θ is real: store it with torch.view_as_real")
        is_double = any(each.dtype == torch.float64 for each in model.parameters())
        self.dtype = torch.float64 if is_double else torch.float32
        buffers = dict(model.named_buffers())
        modules = dict(model.named_modules())
        slots = {name: _Slot(modules, name) for name in (*parameters, *buffers)}
        averaged = _matching(patterns, [*slots])
        averaged |= {
            name for name in buffers if slots[name].is_saved and _is_statistic(name, buffers[name], self.dtype)
        }
        self._parameters = {name: each for name, each in parameters.items() if name not in averaged}
        #: The parameters in θ that have an optimizer. The loop may freeze them.
        self.trained = {name: each for name, each in self._parameters.items() if each.requires_grad}
        self.averaged = {name: slot for name, slot in slots.items() if name in averaged}
        #: The tensors that the loop must not change.
        self._protected = {name: slot for name, slot in slots.items() if slot.is_saved and name not in averaged}
        self._model = model
        self._first_parameters = [*model.parameters()]
        #: The modules' own dicts of their parts and parameters, and what they held when they were last checked.
        self._parts = self._known_parts = list[Any]()
        self._weight_edits = DataEdits()
        self._loads = 0
        #: The averaged tensors as `load` received them.
        self._loaded: dict[str, Array] = {}
        self._has_warned = False

    def watch(self, stack: ExitStack, job: Job) -> None:
        """Detect a local optimizer and edits until the stack is closed."""
        stack.enter_context(register_optimizer_step_pre_hook(self._refuse_optimizer))
        stack.enter_context(self._weight_edits.active())
        self._gradient_checks = GradientChecks(self.trained, job, stack)

    def _refuse_optimizer(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        own = {*self._first_parameters, *self._model.parameters()}
        if any(each in own for group in optimizer.param_groups for each in group["params"]):
            raise ModelError(
                f"the loop steps its own {type(optimizer).__name__}, but the server has the optimizer: remove yours "
                'and its scheduler, and pass their settings to connect, as in optimizer="adam", learning_rate=0.01'
            )

    def first_values(self) -> dict[str, Array]:
        """Return the model's own values, for `init`."""
        tensors = self.trained | {name: slot.tensor for name, slot in self.averaged.items()}
        return {name: self._as_array(tensor) for name, tensor in tensors.items()}

    def _as_array(self, tensor: Tensor) -> Array:
        return tensor.detach().to_dense().to("cpu", self.dtype).numpy()  # type: ignore[no-any-return]

    def load(self, theta: Mapping[str, Array]) -> None:
        """Copy θ into the model, and drop its gradients. No reference to θ is kept."""
        self._loaded = {name: theta[name].copy() for name in self.averaged}
        with torch.no_grad():
            for name in self.trained:
                _copy_into(self._protected[name].tensor, theta[name])
                self._protected[name].mark_unchanged()
            for name, slot in self.averaged.items():
                values = torch.from_numpy(self._loaded[name])
                slot.tensor.copy_(values if slot.tensor.is_floating_point() else values.round())
                slot.mark_unchanged()
        self._loads += 1
        is_check_due = self._loads.bit_count() == 1 or self._loads % _CHECK_INTERVAL == 0
        self._weight_edits.clear()
        for slot in self._protected.values():
            self._weight_edits.watch(slot.marked)
            if is_check_due:
                self._weight_edits.suspect(slot.marked)
        # An `autocast` block around the whole loop would keep using its copies of the old weights.
        torch.clear_autocast_cache()
        self._drop_gradients()

    def begin_step(self) -> None:
        """Drop what was computed between the steps, and warn of changes that a restarted rank would not repeat."""
        self._drop_gradients()
        for name, slot in self.averaged.items():
            if slot.has_changed and not self._has_warned:
                self._has_warned = True
                log.warning(
                    "%s has changed between two steps, so a restart can change the result. Call model.eval() before "
                    "you validate, and update moving averages before run.push",
                    name,
                )

    def _drop_gradients(self) -> None:
        self._gradient_checks.clear()
        for parameter in self.trained.values():
            parameter.grad = None

    def check_unchanged(self) -> None:
        """Raise `ModelError` if the loop has made a change that the server would never see."""
        for name, parameter in self._parameters.items():
            if parameter.requires_grad and name not in self.trained:
                raise ModelError(
                    f"the loop unfreezes {name}, which the servers lack because it was frozen at connect: leave it "
                    "trainable until then, and freeze it inside the `with` block"
                )
        for name, slot in self._protected.items():
            if slot.has_changed or self._weight_edits.has_changed(slot.marked):
                raise ModelError(_explain_edit(name, slot.marked.requires_grad))
        if not self._parts or self._known_parts != [*map(_ids, self._parts)]:
            self._check_parts()

    def _check_parts(self) -> None:
        """Refuse layers that have been added or replaced. A mere wrapper, as of `torch.compile`, is fine."""
        known = {*self._first_parameters}
        for name, parameter in self._model.named_parameters():
            if parameter not in known:
                raise ModelError(f"the loop has added or replaced {name}: give the model all its layers before connect")
        self._parts = [each for module in self._model.modules() for each in (module._modules, module._parameters)]
        self._known_parts = [*map(_ids, self._parts)]

    @property
    def has_gradient(self) -> bool:
        """Whether any parameter has a gradient."""
        return any(parameter.grad is not None for parameter in self.trained.values())

    def gradient(self) -> dict[str, Any]:
        """Return each parameter's gradient or None, and the old value minus the new one for each averaged tensor.

        Raises:
            ModelError: if the server would make another step of a gradient than PyTorch does.
        """
        self._gradient_checks.check()
        gradient: dict[str, Any] = {}
        for name, slot in self.averaged.items():
            loaded = self._loaded[name] if slot.tensor.is_floating_point() else np.rint(self._loaded[name])
            gradient[name] = loaded - self._as_array(slot.tensor)
        for name, parameter in self.trained.items():
            gradient[name] = None if (values := parameter.grad) is None else self._as_array(values)
        return gradient


def _explain_edit(name: str, is_trained: bool) -> str:
    text = f"the loop has changed {name}, but the servers would not keep that change. Load, initialise or convert "
    text += "tensors before connect. "
    if not is_trained:
        return f"{text}For a tensor that the loop itself updates, such as a moving average, pass averaged=[{name!r}]"
    return (
        f"{text}To limit or normalise a weight, do so in forward(), or with torch.nn.utils.parametrize. To undo a "
        "temporary change, copy the old values back through .data before run.push"
    )


def _ids(parts: Mapping[str, object]) -> list[int]:
    return [*map(id, parts.values())]


def _is_statistic(name: str, buffer: Tensor, dtype: torch.dtype) -> bool:
    """Return whether a buffer is averaged by default. θ cannot hold a sparse, expanded, wider or infinite one."""
    if name.endswith(STEP_COUNTER_NAME):
        return True
    is_dense = buffer.layout == torch.strided and 0 not in buffer.stride()
    fits = buffer.is_floating_point() and buffer.dtype.itemsize <= dtype.itemsize
    return is_dense and fits and bool(buffer.isfinite().all())


def _matching(patterns: Sequence[str], names: Sequence[str]) -> set[str]:
    if isinstance(patterns, str):
        raise RequestError(f"averaged is {patterns!r}, but must be a list: pass averaged=[{patterns!r}]")
    matches = set()
    for pattern in patterns:
        if not (own := {name for name in names if fnmatchcase(name, pattern)}):
            raise RequestError(
                f"averaged: no dense parameter or buffer matches {pattern!r}; found: {', '.join(names):.300}. "
                "A pattern must match a whole name, and * stands for any characters"
            )
        matches |= own
    return matches


def _copy_into(tensor: Tensor, values: Array) -> None:
    """Copy a read-only array into a tensor. PyTorch cannot wrap such an array, so numpy copies it if it can."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
    if is_plain and tensor.is_cpu and tensor.dtype in (torch.float32, torch.float64):
        tensor.detach().numpy()[...] = values
        torch.autograd.graph.increment_version(tensor)
    else:
        tensor.copy_(torch.from_numpy(values.copy()))
