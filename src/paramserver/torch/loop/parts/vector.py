"""The gradients and the statistics of a part, as one vector that can be added to those of the other parts.

The vector holds each gradient times the weight of its loss, and the change of each statistic times the rows.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any

import numpy as np
import torch

from paramserver.torch.loop.parts.buffers import Buffers
from paramserver.torch.loop.parts.encodings import Floats, tensor_of
from paramserver.torch.loop.parts.transfers import ToHost, empty_for, to_device
from paramserver.torch.loop.state.digest import fast_hash
from paramserver.torch.loop.state.objects import Objects
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once
from paramserver.wire.tensors.layout import Array
from paramserver.worker.all_reduce.vectors import LocalSum

log = logging.getLogger(__name__)

CHANGED_GRADIENT_WARNING = (
    "a gradient has changed after its backward pass had sent it, so the inner loop of this step runs again. From now "
    "on such gradients are sent at the end of their part, which is correct but slower. The usual causes are several "
    "calls of step.backward in one part, clipping inside the inner loop, and checkpoint(use_reentrant=True)"
)

_encoding = lru_cache(maxsize=1)(Floats)


@dataclass(slots=True)
class GradientTransport:
    """How the gradients of a run travel."""

    #: Whether all gradients are rounded to bfloat16.
    uses_bfloat16: bool
    #: The names of the parameters whose gradients have changed after their backward pass.
    late: set[str] = field(default_factory=set)


def _compute_dtype(dtype: torch.dtype) -> torch.dtype:
    return dtype if dtype == torch.float64 else torch.float32


class GradientVector:
    """Moves the results of one inner loop between the user's modules and vectors with the given `encoding`.

    Each part starts with the gradients from before the loop, as each process of `DistributedDataParallel` does. Their
    mean is the same gradient again, unless the parts have zeroed it. So `zero_grad` works anywhere, in any form.

    A gradient may be sent as soon as the backward pass has made it. Only its value at the end of the part counts, so
    its bits are compared then. PyTorch's version counters would miss a change through `.data` or numpy.
    """

    def __init__(self, objects: Objects, wire: GradientTransport) -> None:
        self._objects = objects
        self._wire = wire
        parameters, buffers = objects.tensors()
        objects.exchanged |= objects.trainable()
        self._exchanged = {name: p for name, p in parameters.items() if p in objects.exchanged}
        self._others = {name: p for name, p in parameters.items() if name not in self._exchanged}
        self.buffers = Buffers(buffers)
        self._initial_gradients = [(p, p.grad) for p in parameters.values()]
        #: The tensors of the vector, by their numbers.
        self._targets = [*self._exchanged.values(), *self.buffers.statistics.values()]
        sizes = [(_compute_dtype(each.dtype), each.numel()) for each in self._targets]
        for number, parameter in enumerate(self._exchanged.values()):
            if wire.uses_bfloat16 or parameter.dtype == torch.bfloat16:
                sizes[number] = torch.bfloat16, parameter.numel()
        self.encoding = _encoding(tuple(sizes))
        #: The means over all parts, from `read` until `apply`.
        self._means: list[torch.Tensor | None] = []
        #: Guards the state of the current part. Each GPU of a model calls its hooks in its own thread.
        self._lock = threading.Lock()

    def begin_part(self, out: LocalSum | None = None) -> None:
        """Return to the gradients from before the loop. Without `out`, the part does not count."""
        for parameter, initial_gradient in self._initial_gradients:
            parameter.grad = None if initial_gradient is None else initial_gradient.detach().clone()
        self._out = out
        self._copies = ToHost()
        #: The hash of each gradient that was sent during the backward pass.
        self._sent_hashes: dict[int, bytes] = {}
        #: The number of tensors that each chunk still lacks; empty if chunks are sent only at the end of the part.
        self._unwritten = Counter[int]()
        # Sending early gains nothing on the CPUs of one machine, because none of them is idle.
        if out is not None and out.sends_chunks and (out.machines > 1 or self._objects.device.type != "cpu"):
            self._unwritten.update(start for number in range(len(self._targets)) for start in self._chunks(out, number))

    def _chunks(self, out: LocalSum, number: int) -> range:
        byte_range = self.encoding.places[number]
        return range(byte_range.start - byte_range.start % out.chunk_bytes, byte_range.stop, out.chunk_bytes)

    @contextmanager
    def sending(self, weight: float) -> Iterator[None]:
        """Send each gradient as soon as a backward pass in this block has made it."""
        with ExitStack() as hooks:
            if self._unwritten:
                for number, (name, parameter) in enumerate(self._exchanged.items()):
                    if parameter.requires_grad and name not in self._wire.late:
                        hook = partial(self._send, number, weight)
                        hooks.enter_context(parameter.register_post_accumulate_grad_hook(hook))
            yield
        self._write_copies(weight, waits=True)

    def _send(self, number: int, weight: float, parameter: torch.Tensor) -> None:
        with self._lock:
            if number not in self._sent_hashes and parameter.grad is not None and not parameter.grad.is_sparse:
                self._sent_hashes[number] = b""
                self._copies.start(number, parameter.grad.detach())
                self._write_copies(weight, waits=False)

    @np.errstate(all="ignore")
    def _write_copies(self, weight: float, waits: bool) -> None:
        for number, gradient in self._copies.arrived(waits):
            self._write(number, gradient, weight)
            self._sent_hashes[number] = fast_hash(gradient)

    def _write(self, number: int, values: torch.Tensor | None, factor: float) -> None:
        assert self._out is not None
        data = self._out.values[self.encoding.places[number]]
        dtype = self.encoding.dtypes[number]
        if values is None or not factor:
            data[:] = 0
        elif values.dtype == dtype == torch.float32:
            # Use numpy, which is twice as fast as PyTorch for small tensors.
            array = values.numpy(force=True)
            np.multiply(array, factor, out=np.ndarray(array.shape, np.float32, data))
        elif data.size:
            # Widen first, so that the product is rounded only once and cannot overflow a narrow dtype.
            values = values if values.dtype == dtype else values.to(_compute_dtype(values.dtype))
            torch.mul(values, factor, out=tensor_of(data, dtype).view(values.shape))
        if self._unwritten:
            chunks = self._chunks(self._out, number)
            self._unwritten.subtract(chunks)
            self._out.mark_written(start for start in chunks if not self._unwritten[start])

    @torch.no_grad()  # type: ignore[untyped-decorator, unused-ignore]
    @np.errstate(all="ignore")
    def pack(self, weight: float, rows: int) -> dict[str, Any]:
        """Write the rest of what a part has produced. Return what the other processes need besides.

        Raises:
            RequestError: if a gradient is sparse.
        """
        names = [*self._exchanged]
        values = [p.grad for p in self._exchanged.values()]
        if sparse := [name for name, each in zip(names, values, strict=True) if each is not None and each.is_sparse]:
            raise RequestError(
                f"the gradient of {sparse[0]} is sparse. Leave out sparse=True, or let the server hold the embedding "
                "table: paramserver.train(module, data), see docs/modules.md#sparse-embeddings"
            )
        buffers = self.buffers.undo()
        for name, before in self.buffers.statistics.items():
            # The change is sent, because the mean of equal numbers is not always that number.
            after = self.buffers.after.get(name)
            values.append(None if after is None else torch.where(after == before, 0, after - before))
        copies = ToHost()
        changed = {*self._sent_hashes}
        # Gradients that were already sent are compared last, while the others are being sent.
        for number in sorted(range(len(values)), key=self._sent_hashes.__contains__):
            if (tensor := values[number]) is not None:
                copies.start(number, tensor)
            elif number not in self._sent_hashes:
                self._write(number, None, 0)
        for number, tensor in copies.arrived(waits=True):
            if number not in self._sent_hashes:
                self._write(number, tensor, weight if number < len(names) else rows)
            elif self._sent_hashes[number] == fast_hash(tensor):
                changed.remove(number)
        if weight:
            for parameter in self._exchanged.values():
                parameter.grad = None
        return {
            "buffers": buffers,
            # Report which gradients are None: unlike a zero gradient, None also disables weight decay.
            "unused": [number for number, each in enumerate(values) if each is None],
            "changed": [names[number] for number in changed],
            "missing": [name for name, p in self._others.items() if p.grad is not None],
        }

    def must_repeat(self, results: list[dict[str, Any]]) -> bool:
        """Return whether gradients were missing or have changed, and record them for the next round."""
        missing, changed = ({name for each in results for name in each.get(key, ())} for key in ("missing", "changed"))
        # Exchange these too. No optimizer owns them, but their gradients may be used, for example for clipping.
        self._objects.exchanged.update(self._others[name] for name in missing)
        self._wire.late |= changed
        if changed:
            warn_once(log, CHANGED_GRADIENT_WARNING)
        return bool(missing or changed)

    @np.errstate(all="ignore")
    def read(self, total: Array, results: list[dict[str, Any]]) -> None:
        """Compute the means from the sum of all vectors, and store them in new memory."""
        weight, rows = (sum(each[key] for each in results) for key in ("weight", "rows"))
        unused = set.intersection(*({*each["unused"]} for each in results if "unused" in each))
        for number, target in enumerate(self._targets):
            data = total[self.encoding.places[number]]
            dtype = self.encoding.dtypes[number]
            if number in unused:
                self._means.append(None)
                continue
            # Let PyTorch allocate the memory, because the rounding of its reductions may depend on alignment.
            mean = empty_for(target, _compute_dtype(dtype))
            flat = mean.numpy().reshape(-1)
            if dtype == torch.bfloat16:
                data = mean.view(-1).copy_(tensor_of(data, dtype)).numpy()
            np.divide(data.view(flat.dtype), (weight if number < len(self._exchanged) else rows) or 1, out=flat)
            self._means.append(to_device(mean if target.is_floating_point() else mean.round_(), target))

    @torch.no_grad()  # type: ignore[untyped-decorator, unused-ignore]
    def apply(self, results: list[dict[str, Any]]) -> None:
        """Give the modules the gradients and the buffers of the whole batch."""
        has_weight = any(each["weight"] for each in results)
        for parameter, mean in zip(self._exchanged.values(), self._means, strict=False):
            if mean is None:
                parameter.grad = None
            # If all weights are 0 there is no mean, so keep the current gradient, which is the same in every part.
            elif has_weight or parameter.grad is None:
                # Match the parameter's strides (channels_last, for example), which fused optimizers require.
                parameter.grad = mean if parameter.is_contiguous() else torch.empty_like(parameter).copy_(mean)
        for buffer, mean in zip(self.buffers.statistics.values(), self._means[len(self._exchanged) :], strict=True):
            if mean is not None:
                buffer += mean
        self.buffers.apply([each["buffers"] for each in results if each["rows"]])
