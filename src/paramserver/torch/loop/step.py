"""One batch of a user's loop."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import torch

from paramserver.torch.cross_entropy import UNEVEN, backward_is_uneven
from paramserver.wire.errors import RequestError


class Step:
    """One batch. Iterate over it to get this process's parts, and call `backward` for each.

    After that inner loop, every `.grad` is the gradient of the whole batch, in every process. As in a plain loop, it is
    added to a gradient that you have not zeroed. You can iterate again, for example for the second loss of a GAN.

    Attributes:
        number: the number of steps before this one, in all epochs.
        index: the number of steps before this one in its epoch.
        loss: after the inner loop, the mean loss of the whole batch; NaN if you did not use `backward`.
    """

    def __init__(
        self, number: int, index: int, parts: Callable[[Step], Iterator[Any]], weighs_parts: bool = False
    ) -> None:
        self.number, self.index, self.loss = number, index, math.nan
        self._parts = parts
        #: Whether the gradient of the batch is a weighted mean of those of several parts.
        self._weighs_parts = weighs_parts
        #: The rows of the current part; None between parts.
        self._rows: int | None = None
        #: The sum of its losses, and their weight; None before its first `backward`.
        self._result: tuple[float, float] | None = None

    def __iter__(self) -> Iterator[Any]:
        return self._parts(self)

    @property
    def rows(self) -> int:
        """The number of rows in the current part; 0 outside the inner loop."""
        return self._rows or 0

    def backward(self, loss: torch.Tensor, weight: float | torch.Tensor | None = None, scaler: Any = None) -> None:
        """Compute the gradient of the current part, as `loss.backward()` does.

        Args:
            loss: the mean loss of the part.
            weight: what the loss is a mean over, if that is not the rows: the number of tokens that are not padding, or
                the sum of the class weights. With 0, the loss may be NaN.
            scaler: a `torch.amp.GradScaler` that scales the loss first.

        Raises:
            RequestError: outside the loop over the step, if the weight is invalid, or if a cross entropy needs a
                weight and has none.
        """
        if self._rows is None:
            raise RequestError("step.backward belongs inside the loop over the parts: `for batch in step:`")
        is_in_doubt = weight is None and self._weighs_parts
        weight = float(self._rows if weight is None else weight)
        if not 0 <= weight < math.inf:
            raise RequestError(f"weight is {weight}; a finite number of 0 or more is expected")
        before, earlier_weight = self._result or (0.0, weight)
        if earlier_weight != weight:
            raise RequestError(
                f"backward was called with the weights {earlier_weight:g} and {weight:g} for the same part. Use a "
                "second `for batch in step:` for a loss that is a mean over something else"
            )
        scaled = loss if scaler is None else scaler.scale(loss)
        if not is_in_doubt:
            # Also with weight 0: a plain loop would leave zeros in `.grad`, not None.
            scaled.backward()
        elif backward_is_uneven(scaled, self._rows):
            raise RequestError(
                f"{UNEVEN}, so the parts of a batch cannot be weighted by their rows. Pass what the mean divides "
                "by, as in step.backward(loss, weight=(labels != -100).sum()) or weight=class_weights[labels].sum(). "
                "If it is a mean over the rows after all, pass weight=step.rows"
            )
        self._result = before + loss.item(), weight

    def _begin_part(self, rows: int) -> None:
        self._rows, self._result = rows, None

    def _end_part(self) -> tuple[float, float]:
        """Return the loss of the part and its weight."""
        rows, self._rows = self._rows, None
        return self._result or (math.nan, rows or 0)
