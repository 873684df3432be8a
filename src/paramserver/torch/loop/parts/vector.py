"""The gradients and the statistics of a part, as one vector that can be added to those of the other parts.

The vector holds each gradient times the weight of its loss, the change of each statistic times the rows, and flags.
After the addition, a flag is above 0 if any part has set it.
"""

from __future__ import annotations

import logging
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import torch

from paramserver.torch.loop.parts.buffers import Buffers
from paramserver.torch.loop.state.objects import Objects
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once
from paramserver.wire.tensors.layout import Array, is_finite

log = logging.getLogger(__name__)

NOT_FINITE = (
    "a part has NaN or infinity in a gradient, which makes that whole tensor NaN. To replace single values, call "
    "parameter.register_hook(torch.nan_to_num) before the loop"
)


class GradientVector:
    """Moves the results of one inner loop between the user's modules and vectors of `size` elements.

    Each part starts with the gradients from before the loop, as each process of `DistributedDataParallel` does. Their
    mean is the same gradient again, unless the parts have zeroed it. So `zero_grad` works anywhere, in any form.
    """

    def __init__(self, objects: Objects) -> None:
        self.tensors = objects.tensors()
        objects.exchanged |= objects.trainable()
        self._exchanged = {name: p for name, p in self.tensors.parameters.items() if p in objects.exchanged}
        self._others = {name: p for name, p in self.tensors.parameters.items() if name not in self._exchanged}
        self._has_scaler = any(isinstance(each, torch.amp.GradScaler) for each in objects.others.values())
        self.buffers = Buffers(self.tensors.buffers)
        self._earlier = {p: p.grad for p in self.tensors.parameters.values()}
        sizes = [each.numel() for each in (*self._exchanged.values(), *self.buffers.statistics.values())]
        # Two flags for each tensor: whether it has a value, since a gradient of None also stops weight decay; and
        # whether it has NaN or infinity, which cannot be sent, and which `GradScaler` needs.
        places = [slice(*each) for each in pairwise(accumulate([*sizes, len(sizes), len(sizes)], initial=0))]
        *self._places, self._used, self._not_finite = places
        self.size: int = self._not_finite.stop
        #: The means over all parts, from `read` until `apply`.
        self._means: list[torch.Tensor | None] = []

    def begin_part(self) -> None:
        """Return to the gradients from before the loop."""
        for parameter, earlier in self._earlier.items():
            parameter.grad = None if earlier is None else earlier.detach().clone()

    @torch.no_grad()  # type: ignore[untyped-decorator, unused-ignore]
    def pack(self, out: Array, weight: float, rows: int) -> dict[str, Any]:
        """Write what a part has produced to `out`. Return what the other processes need besides.

        Raises:
            RequestError: if a gradient is sparse.
        """
        for number, (name, parameter) in enumerate(self._exchanged.items()):
            if parameter.grad is not None and parameter.grad.is_sparse:
                raise RequestError(
                    f"the gradient of {name} is sparse. Leave out sparse=True, or let the server hold the embedding "
                    "table: paramserver.train(module, data), see docs/embeddings.md"
                )
            self._write(out, number, parameter.grad, weight)
            if weight:
                parameter.grad = None
        changed = self.buffers.undo()
        for number, (name, before) in enumerate(self.buffers.statistics.items(), len(self._exchanged)):
            # The change, because the mean of equal numbers is not always that number.
            after = self.buffers.after.get(name)
            self._write(out, number, None if after is None else torch.where(after == before, 0, after - before), rows)
        return {"buffers": changed, "missing": [name for name, p in self._others.items() if p.grad is not None]}

    def _write(self, out: Array, number: int, values: torch.Tensor | None, factor: float) -> None:
        target = out[self._places[number]]
        out[self._used][number], out[self._not_finite][number] = values is not None, 0
        if values is None or not factor:
            target[:] = 0
            return
        view = torch.from_numpy(target).view(values.shape)
        if (values.dtype, values.device) == (view.dtype, view.device):
            torch.mul(values, factor, out=view)
        else:
            view.copy_(values).mul_(factor)
        if not is_finite(target):
            target[:], out[self._not_finite][number] = 0, 1

    def read(self, total: Array, results: list[dict[str, Any]]) -> None:
        """Divide the sum of all vectors, into new memory."""
        weight, rows = (sum(each[key] for each in results) for key in ("weight", "rows"))
        dtype = getattr(torch, total.dtype.name)
        for number, place in enumerate(self._places):
            # PyTorch aligns its own memory, and the last bits of its reductions may depend on that.
            mean = torch.empty(place.stop - place.start, dtype=dtype, device="cpu")
            np.divide(total[place], (weight if number < len(self._exchanged) else rows) or 1, out=mean.numpy())
            if total[self._not_finite][number]:
                mean.fill_(torch.nan)
                if not self._has_scaler:
                    warn_once(log, NOT_FINITE)
            self._means.append(mean if total[self._used][number] else None)

    @torch.no_grad()  # type: ignore[untyped-decorator, unused-ignore]
    def apply(self, results: list[dict[str, Any]]) -> None:
        """Give the modules the gradients and the buffers of the whole batch."""
        has_weight = any(each["weight"] for each in results)
        for parameter, mean in zip(self._exchanged.values(), self._means, strict=False):
            if mean is None:
                parameter.grad = None
            # Without a weight there is no mean. Every part has then left the same gradient.
            elif has_weight or parameter.grad is None:
                parameter.grad = mean.view(parameter.shape).to(parameter)
                if not parameter.is_contiguous():
                    # Fused optimizers need the strides of the parameter, as with channels_last.
                    parameter.grad = torch.empty_like(parameter).copy_(parameter.grad)
        for buffer, mean in zip(self.buffers.statistics.values(), self._means[len(self._exchanged) :], strict=True):
            if mean is not None:
                buffer += (mean if buffer.is_floating_point() else mean.round()).view(buffer.shape).to(buffer)
        self.buffers.apply([each["buffers"] for each in results if each["rows"]])
