"""Refuses the dense gradients of which the servers would make another step than PyTorch does."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor, nn

from paramserver.torch.adapter.data_edits import DataEdits
from paramserver.wire.errors import ModelError
from paramserver.wire.job.schema import Job

log = logging.getLogger(__name__)


class GradientChecks:
    """Watches the gradients of some parameters until the stack is closed.

    A single rank has the whole gradient, so it may edit it. With several, an edit such as clipping gives another result
    on each rank's gradient than on their mean.
    """

    def __init__(self, parameters: Mapping[str, nn.Parameter], job: Job, stack: ExitStack) -> None:
        self._parameters = parameters
        self._optimizer = job.optimizer
        self._has_other_ranks = job.data.shards > 1
        #: Each gradient and its version, as the last backward pass has left them.
        self._computed: dict[str, tuple[Tensor, int]] = {}
        self._edits = DataEdits()
        #: The ids of the hooks that were found to be linear.
        self._linear_hooks: set[int] = set()
        #: The parameters whose sparse gradients were found to be harmless.
        self._sparse: set[str] = set()
        if self._has_other_ranks:
            stack.enter_context(self._edits.active())
            for name, parameter in parameters.items():
                stack.enter_context(parameter.register_post_accumulate_grad_hook(partial(self._note, name)))

    def _note(self, name: str, parameter: Tensor) -> None:
        gradient = parameter.grad
        self._computed[name] = gradient, gradient._version
        self._edits.watch(gradient)

    def clear(self) -> None:
        """Forget the gradients of the step."""
        self._computed = {}
        self._edits.clear()

    def check(self) -> None:
        """Raise `ModelError` unless all gradients may be pushed."""
        for name, parameter in self._parameters.items():
            if (gradient := parameter.grad) is None:
                continue
            if gradient.is_sparse and name not in self._sparse:
                self._check_sparse(name)
            if self._has_other_ranks:
                self._check_unedited(name, gradient)
                if parameter._backward_hooks:
                    self._check_hooks(name, parameter)

    def _check_sparse(self, name: str) -> None:
        text = (
            f"{name} has a sparse gradient, but is not a table, so all its rows are sent and updated in each step. To "
            "make it a table, use an nn.Embedding with sparse=True, outside TorchScript"
        )
        # With the other optimizers, PyTorch treats the missing rows as zeros too.
        if self._optimizer.of_group(self._optimizer.groups_of([name])[name]).name in ("adam", "adamw"):
            raise ModelError(f"unlike with SparseAdam, {text}")
        if not self._sparse:
            log.warning("%s", text)
        self._sparse.add(name)

    def _check_unedited(self, name: str, gradient: Tensor) -> None:
        computed, version = self._computed.get(name) or (gradient, gradient._version)
        if computed is not gradient or version != gradient._version or self._edits.has_changed(gradient):
            raise ModelError(
                f"the loop changes the .grad of {name}, which is only this rank's part of the gradient. To clip, pass "
                "clip_norm to connect instead. To only read the norm, use get_total_norm. To scale or to add a "
                "penalty, change the loss. To mask, use register_hook. To leave a layer out of a step, set its .grad "
                "to None, as zero_grad() does"
            )

    def _check_hooks(self, name: str, parameter: Tensor) -> None:
        for key, hook in parameter._backward_hooks.items():
            if key not in self._linear_hooks and not _is_linear(hook, parameter.grad):
                raise ModelError(
                    f"a hook changes the gradient of {name} in a way that is not linear, but sees only this rank's "
                    "part of it. To clip, pass clip_norm to connect instead"
                )
            self._linear_hooks.add(key)


def _is_linear(hook: Callable[[Tensor], Tensor | None], gradient: Tensor) -> bool:
    """Return whether a hook maps the mean of two gradients to the mean of their results. It may only read them."""
    if gradient.is_sparse or hook(gradient.clone()) is None:
        return True
    low, middle, high = (hook(torch.full_like(gradient, value)) for value in (0, 2**10, 2**11))
    return middle is None or bool(torch.allclose(low + high, 2 * middle, rtol=0.02))  # type: ignore[operator]
