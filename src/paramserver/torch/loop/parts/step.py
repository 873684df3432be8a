"""One batch of a user's loop."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Literal

import torch

from paramserver.torch.cross_entropy import UNEVEN, backward_is_uneven
from paramserver.torch.loop.data.batch import DivisibleBatch, split
from paramserver.torch.loop.guards.loss import SEVERAL_MEANS, SUM, check_mean, check_sum
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)


@dataclass(slots=True)
class BatchPart:
    """The part of a batch that the inner loop is computing."""

    number: int
    rows: int
    #: The row count of each part of the batch.
    sizes: list[int]
    state: Any
    #: Whether its gradient is averaged with those of other parts.
    is_averaged: bool
    parameters: Callable[[], list[torch.nn.Parameter]]
    #: Given the weight, returns a context in which a backward pass sends each gradient as soon as it is ready.
    sending: Callable[[float], AbstractContextManager[Any]] = nullcontext
    #: Set if the guards examine this part. It is called after each backward pass.
    after_backward: Callable[[], None] | None = None
    #: Its losses, scaled so that the weighted mean over all parts is the loss of the batch.
    losses: list[float] = field(default_factory=list)
    weight: float | None = None


class Step:
    """One batch. Iterate over it to get this process's parts, and call `backward` for each.

    After that inner loop, each parameter has the gradient of the whole batch, in every process. As in a plain loop, it
    is added to a gradient that you have not zeroed. You can iterate again, for example for the second loss of a GAN.

    Attributes:
        number: the number of steps before this one in the run.
        index: the number of steps before this one in its call of `run.steps`.
        loss: after the inner loop, the loss of the whole batch; NaN if you did not use `backward`.
    """

    __slots__ = ("_batch", "_current", "_parts", "_shards", "index", "loss", "number")

    def __init__(
        self,
        number: int,
        index: int,
        batch: DivisibleBatch,
        shards: int,
        parts: Callable[[Step, DivisibleBatch], Iterator[Any]],
    ) -> None:
        self.number = number
        self.index = index
        self.loss = math.nan
        self._batch = batch
        self._shards = shards
        self._parts = parts
        self._current: BatchPart | None = None

    def __iter__(self) -> Iterator[Any]:
        return self._parts(self, self._batch)

    def split(self, batch: Any, dim: int = 0) -> Iterator[Any]:
        """Iterate over the parts of a batch that you have drawn yourself, as in `for x, y in step.split(get_batch())`.

        Args:
            batch: tensors or arrays, in any tuples, lists and dicts. It must be the same in every process.
            dim: the dimension of the rows. A part has fewer rows, and otherwise the same shapes and dtypes.

        Raises:
            RequestError: if the batch cannot be divided, or differs between processes.
        """
        return self._parts(self, split(batch, self._shards, dim))

    def _require_part(self, name: str) -> BatchPart:
        if self._current is None:
            raise RequestError(f"step.{name} belongs inside the loop over the parts: `for batch in step:`")
        return self._current

    @property
    def part(self) -> int:
        """The number of the current part, from 0 to `run.shards` - 1."""
        return self._require_part("part").number

    @property
    def rows(self) -> int:
        """The number of rows in the current part."""
        return self._require_part("rows").rows

    @property
    def state(self) -> Any:
        """A value that the current part keeps for its next step, such as a hidden state.

        It is restored if the process is killed.
        It is None at the start of each `run.steps`. Its tensors are detached at the end of the part.
        """
        return self._require_part("state").state

    @state.setter
    def state(self, value: Any) -> None:
        self._require_part("state").state = value

    def backward(
        self,
        loss: torch.Tensor,
        weight: float | torch.Tensor | None = None,
        scaler: Any = None,
        reduction: Literal["mean", "sum"] | None = None,
        **options: Any,
    ) -> None:
        """Compute the gradient of the current part, as `loss.backward()` does.

        Args:
            loss: the loss of the part, a float tensor with one element.
            weight: the mean's denominator, if not the row count: the number of tokens that are not padding, or
                the sum of the class weights. With 0, the part adds nothing, and the loss may be NaN.
            scaler: a `torch.amp.GradScaler` that scales the loss first.
            reduction: "sum" if the loss is a sum over the rows. By default it is a mean, unless it comes straight from
                one of PyTorch's losses with `reduction="sum"`.
            options: for `loss.backward`, such as `retain_graph`.

        Raises:
            RequestError: outside the loop over the step, if an argument is invalid, or if the loss needs a `weight` or
                a `reduction` and has none.
        """
        part = self._require_part("backward")
        if reduction not in (None, "mean", "sum") or (reduction == "sum" and weight is not None):
            raise RequestError(f"reduction is {reduction!r}; it must be 'mean' or 'sum', and 'sum' takes no weight")
        is_weight_assumed = weight is None and len(part.sizes) > 1
        guards_enabled = part.after_backward is not None and len(part.sizes) > 1
        if reduction == "sum" or (is_weight_assumed and reduction is None and _is_plain_sum(loss)):
            if guards_enabled:
                check_sum(loss, part.rows)
            # Rescale so that averaging the parts yields the sum, without affecting a previously accumulated gradient.
            loss = loss * (sum(part.sizes) / part.rows)
            is_weight_assumed = False
        elif reduction is None and guards_enabled:
            check_mean(loss, part.rows, sum(part.sizes), None if weight is None else float(weight))
        weight = float(part.rows if weight is None else weight)
        if not 0 <= weight < math.inf:
            raise RequestError(f"weight is {weight}; a finite number of 0 or more is expected")
        if part.is_averaged and part.weight not in (None, weight):
            raise RequestError(
                f"backward was called with the weights {part.weight:g} and {weight:g} in one part. {SEVERAL_MEANS}"
            )
        scaled = loss if scaler is None else scaler.scale(loss)
        # A finite, nonzero loss with weight 0 must contain another term, which the zero weight would drop.
        has_other_term = not weight and 0 < abs(loss.item()) < math.inf
        if has_other_term and part.is_averaged:
            warn_once(log, f"a part has the weight 0, and is left out, but its loss is not 0. {SEVERAL_MEANS}")
        is_uneven = False
        with part.sending(weight):
            if not weight and (part.is_averaged or not has_other_term):
                _backward_with_zeros(scaled, part.parameters(), options)
            elif is_weight_assumed and part.is_averaged:
                is_uneven = backward_is_uneven(scaled, part.rows, **options)
            else:
                scaled.backward(**options)
        if is_uneven:
            raise RequestError(
                f"{UNEVEN}, so the parts of a batch cannot be weighted by their rows. Pass what the mean divides "
                "by, as in step.backward(loss, weight=(labels != -100).sum()) or weight=class_weights[labels].sum(). "
                'For a sum, pass reduction="sum". If it is a mean over the rows after all, pass weight=step.rows'
            )
        part.weight = weight
        part.losses.append(loss.item())
        if part.after_backward is not None:
            part.after_backward()


def _is_plain_sum(loss: torch.Tensor) -> bool:
    """Return whether a loss is the result of one of PyTorch's losses with `reduction="sum"`."""
    return getattr(loss.grad_fn, "_saved_reduction", None) == SUM


def _backward_with_zeros(loss: torch.Tensor, parameters: list[torch.nn.Parameter], options: dict[str, Any]) -> None:
    """Add zeros to the gradients. With `.grad` left as None, the optimizer would skip momentum and weight decay."""
    hooks = [p.register_hook(torch.zeros_like) for p in parameters if p.requires_grad]
    loss.backward(**options)
    for hook in hooks:
        hook.remove()
