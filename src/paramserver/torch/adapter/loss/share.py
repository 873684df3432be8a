"""Watches the backward passes of a rank that has a part of each batch, and weights its push accordingly."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paramserver.torch.adapter.batches import Part
from paramserver.torch.adapter.loss.denominators import NO_TARGETS, Factors, denominator_of, sums_to_scale
from paramserver.torch.adapter.loss.interception import Interception
from paramserver.torch.adapter.loss.terms import Term, terms_of
from paramserver.wire.errors import ModelError
from paramserver.worker.exchange.row_bundles import BundleRows

_BACKWARD = Interception(torch.autograd, "backward")

#: The gradient, its rows, the loss and the denominator.
Push = tuple[dict[str, Any], list[BundleRows], float | None, float | None]


class Share:
    """One rank's share in the loss of a whole batch. Without `watch`, every push counts by its samples.

    Args:
        averaged: the names in a push that are not gradients.
        has_gradient: returns whether any parameter or table has a gradient.
    """

    def __init__(self, averaged: Collection[str], has_gradient: Callable[[], bool]) -> None:
        self._averaged = averaged
        self._has_gradient = has_gradient
        self._factors = Factors()
        self.begin_step(None)

    def watch(self, stack: ExitStack) -> None:
        """Read the graph of each loss before its backward pass frees it, until the stack is closed."""
        stack.enter_context(_BACKWARD.handled_by(self._backward))

    def begin_step(self, part: Part | None) -> None:
        """Forget the last step. With None, no step is open."""
        self._part = part
        self._losses: list[Tensor] = []
        self._terms: list[Term] = []
        #: How many of the terms are sums whose gradients were scaled up to the whole batch.
        self._scaled = 0

    def _backward(
        self, original: Callable[..., Any], tensors: Any, grad_tensors: Any = None, *more: Any, **options: Any
    ) -> Any:
        if (part := self._part) is None:
            return original(tensors, grad_tensors, *more, **options)
        if self._terms and not self._has_gradient():
            # The earlier passes were for the inputs, as in adversarial training.
            self.begin_step(part)
        terms = []
        losses = tensors if isinstance(tensors, (list, tuple)) else (tensors,)
        given = grad_tensors if isinstance(grad_tensors, (list, tuple)) else (grad_tensors,) * len(losses)
        for loss, factor in zip(losses, given, strict=False):
            if isinstance(loss, Tensor) and loss.numel() == 1:
                terms += terms_of(loss.grad_fn, len(part.rows), () if factor is None else (factor,))
                self._losses.append(loss)
            else:
                terms.append(Term(None, "other"))
        hooks = []
        if any(term.kind == "sum" for term in terms):
            terms = self._factors.resolved(terms, len(part.rows))
            hooks = [each.node.register_prehook(self._scale_up) for each in sums_to_scale(terms, part)]
            self._scaled += len(hooks)
        self._terms += terms
        try:
            return original(tensors, grad_tensors, *more, **options)
        finally:
            for hook in hooks:
                hook.remove()

    @property
    def _scale(self) -> float:
        assert self._part is not None
        return self._part.batch_size / len(self._part.rows)

    def _scale_up(self, gradients: Sequence[Tensor | None]) -> tuple[Tensor | None, ...]:
        return tuple(None if each is None else each * self._scale for each in gradients)

    def weighted(
        self, gradient: dict[str, Any], rows: list[BundleRows], samples: int, loss: Any, is_stated: bool
    ) -> Push:
        """Return what to push in this step. `is_stated` says that `samples` comes from the user.

        Raises:
            ModelError: if the pushes of the ranks cannot give the gradient of the whole batch.
        """
        loss = loss.item() if isinstance(loss, Tensor) else loss
        if self._part is None or not self._terms or (is_stated and not self._scaled):
            return gradient, rows, loss, None
        is_sum = self._scaled == len(self._terms)
        if is_stated:
            if not is_sum:
                raise ModelError(
                    "the loss has a sum over the batch besides other terms, so it is not a mean over `samples` terms: "
                    "leave out samples, or divide that sum by their number"
                )
            return *self._changed(gradient, rows, lambda values: values / self._scale), loss, None
        denominator = denominator_of(self._terms, self._part, lambda: not self._total())
        if denominator == NO_TARGETS:
            # The loss is 0/0, and so is the gradient if the loop has divided it itself.
            return *self._changed(gradient, rows, _without_nan), None, denominator
        # The loop may report something else than it has propagated, such as the mean.
        if is_sum and loss is not None and math.isclose(loss, self._total(), rel_tol=1e-5):
            loss *= self._scale
        return gradient, rows, loss, None if denominator == samples else denominator

    def _total(self) -> float:
        return sum(loss.item() for loss in self._losses)

    def _changed(
        self, gradient: dict[str, Any], rows: list[BundleRows], change: Callable[[Any], Any]
    ) -> tuple[dict[str, Any], list[BundleRows]]:
        names = [name for name, values in gradient.items() if values is not None and name not in self._averaged]
        gradient = gradient | {name: change(gradient[name]) for name in names}
        return gradient, [(bundle, change(values)) for bundle, values in rows]


def _without_nan(values: Any) -> Any:
    return np.nan_to_num(values, posinf=0, neginf=0)
