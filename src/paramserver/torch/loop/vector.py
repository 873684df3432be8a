"""Everything that a part of a batch produces, as one vector that can be added to those of the other parts.

The vector holds each gradient times the weight of its loss, the change of each buffer times the rows, and flags. After
the addition, a flag is above 0 if any part has set it.
"""

from __future__ import annotations

import math

import numpy as np
import torch

from paramserver.torch.loop.objects import Objects
from paramserver.torch.loop.replica.peers import Totals
from paramserver.wire.errors import RequestError
from paramserver.wire.tensors.layout import Array, Layout, is_finite

#: For each tensor: whether it has a value. A gradient of None is not zero, since it also stops weight decay.
USED = "used"
#: For each tensor, and last for the loss: whether it has NaN or infinity, which cannot be sent. `GradScaler` needs it.
NOT_FINITE = "not finite"


class GradientVector:
    """Moves gradients and buffers between the user's modules and vectors with the tensors of `layout`."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        tensors = objects.trained | self._buffers()
        dtype = "float64" if any(p.dtype == torch.float64 for p in objects.trained.values()) else "float32"
        shapes = [(str(number), (each.numel(),)) for number, each in enumerate(tensors.values())]
        self.layout = Layout([*shapes, (USED, (len(shapes),)), (NOT_FINITE, (len(shapes) + 1,))], dtype)
        #: The gradients and the buffers from before the round.
        self._gradients: list[torch.Tensor | None] = []
        self._before: list[torch.Tensor] = []

    def _buffers(self) -> dict[str, torch.Tensor]:
        return {key: getattr(module, name) for key, (module, name) in self._objects.buffers.items()}

    def begin_round(self) -> None:
        """Set the gradients aside, so that each part starts without any, and remember the buffers."""
        self._objects.check_frozen()
        self._gradients = [p.grad for p in self._objects.trained.values()]
        self._before = [buffer.detach().clone() for buffer in self._buffers().values()]
        for parameter in self._objects.trained.values():
            parameter.grad = None

    @torch.no_grad()  # type: ignore[untyped-decorator, unused-ignore]
    def pack(self, out: dict[str, Array], loss: float, weight: float, rows: int) -> Totals:
        """Write what a part has produced to `out`, and undo it in the modules.

        Raises:
            RequestError: if a gradient is sparse.
        """
        out[USED][:] = out[NOT_FINITE][:] = 0
        for number, (name, parameter) in enumerate(self._objects.trained.items()):
            gradient, parameter.grad = parameter.grad, None
            if gradient is not None and gradient.is_sparse:
                raise RequestError(
                    f"the gradient of {name.partition('.')[2]!r} is sparse. Leave out sparse=True, or let the server "
                    "hold the embedding table: paramserver.train(module, data), see docs/embeddings.md"
                )
            _write(out, number, gradient, weight)
        buffers = zip(self._buffers().values(), self._before, strict=True)
        for number, (buffer, before) in enumerate(buffers, len(self._objects.trained)):
            # The change, because the mean of equal numbers is not always that number.
            is_same = torch.equal(buffer, before)
            _write(out, number, None if is_same else torch.where(buffer == before, 0, buffer - before), rows)
            if not is_same:
                buffer.copy_(before)
        has_loss = math.isfinite(loss) or not weight
        out[NOT_FINITE][-1] = not has_loss
        return Totals(loss if has_loss and weight else 0.0, weight, rows)

    @torch.no_grad()  # type: ignore[untyped-decorator, unused-ignore]
    def unpack(self, total: dict[str, Array], totals: Totals) -> float:
        """Add the mean gradient to the gradients from before the round, and update the buffers. Return the loss."""
        trained = zip(self._objects.trained.values(), self._gradients, strict=True)
        for number, (parameter, earlier) in enumerate(trained):
            if (mean := _read(total, number, totals.weight)) is None:
                parameter.grad = earlier
                continue
            gradient = mean.view(parameter.shape).to(parameter)
            if not parameter.is_contiguous():
                # Fused optimizers need the strides of the parameter, as with channels_last.
                gradient = torch.empty_like(parameter).copy_(gradient)
            parameter.grad = gradient if earlier is None else earlier.add_(gradient)
        for number, buffer in enumerate(self._buffers().values(), len(self._objects.trained)):
            if (mean := _read(total, number, totals.rows)) is not None:
                buffer += (mean if buffer.is_floating_point() else mean.round()).view(buffer.shape).to(buffer)
        self._gradients, self._before = [], []
        return math.nan if total[NOT_FINITE][-1] or not totals.weight else totals.loss


def _write(out: dict[str, Array], number: int, values: torch.Tensor | None, factor: float) -> None:
    target = out[str(number)]
    out[USED][number] = values is not None
    if values is None or not factor:
        # A mean over nothing is NaN.
        target[:] = 0
        return
    view = torch.from_numpy(target).view(values.shape)
    if (values.dtype, values.device) == (view.dtype, view.device):
        torch.mul(values, factor, out=view)
    else:
        view.copy_(values).mul_(factor)
    if not is_finite(target):
        target[:], out[NOT_FINITE][number] = 0, 1


def _read(total: dict[str, Array], number: int, divisor: float) -> torch.Tensor | None:
    """Return a tensor of the sum, divided and in new memory; None if no part has a value for it."""
    if not total[USED][number]:
        return None
    values = total[str(number)]
    if total[NOT_FINITE][number]:
        return torch.from_numpy(np.full_like(values, np.nan))
    # PyTorch aligns its own memory, and the last bits of its reductions may depend on that.
    mean = torch.empty(values.size, dtype=torch.float64 if values.itemsize == 8 else torch.float32)
    np.divide(values, divisor or 1, out=mean.numpy())
    return mean
