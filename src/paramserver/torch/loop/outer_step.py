"""What the shards exchange after their local steps, and the outer step that every process makes with the sum.

Source: the outer step with momentum is from Wang et al., "SlowMo: Improving Communication-Efficient Distributed SGD
with Slow Momentum", 2020, and Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models",
2023. The order of look-ahead and step is that of Sutskever et al., "On the importance of initialization and momentum in
deep learning", 2013.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from paramserver.torch.loop.state.objects import Objects
from paramserver.wire.errors import NotFinite, RequestError
from paramserver.wire.tensors.codecs.int8 import BUCKET
from paramserver.wire.tensors.layout import Array, Layout, is_finite

_CODECS = {4: "int4", 8: "int8", 32: "full"}

#: The bits of shard 0's small buffers, as the numbers 0 and 1. In buckets of their own, no codec changes them.
EXACT_BUFFERS = "exact"


@dataclass(frozen=True)
class LocalSteps:
    """How to train on a slow network, as in `join(model, optimizer, local_steps=LocalSteps(50, bits=8))`.

    Attributes:
        steps: the most steps between two exchanges.
        bits: 4, 8 or 32 for each value of a change, in both directions.
        outer_rate: the factor for the mean change of the shards.
        outer_momentum: Nesterov momentum. With 0 and a rate of 1, an exchange is a plain average.

    Raises:
        RequestError: if a value is out of range.
    """

    steps: int
    bits: int = 4
    outer_rate: float = 1.0
    outer_momentum: float = 0.6

    def __post_init__(self) -> None:
        for name, is_valid, expected in (
            ("steps", isinstance(self.steps, int) and self.steps >= 1, "a whole number of 1 or more"),
            ("bits", self.bits in _CODECS, "4, 8 or 32"),
            ("outer_rate", 0 < self.outer_rate < math.inf, "a number above 0"),
            ("outer_momentum", 0 <= self.outer_momentum < 1, "a number from 0 to below 1"),
        ):
            if not is_valid:
                raise RequestError(f"local_steps has {name}={getattr(self, name)!r}; {expected} is expected")

    @property
    def codec(self) -> str:
        """The value of `wire.push` and `wire.pull`."""
        return _CODECS[self.bits]


class OuterStep:
    """Moves the model from one exchange to the next, through vectors with the tensors of `layout`.

    The momentum is added before the local steps, which can then correct it. So the model after an exchange is a mean of
    trained models, never an extrapolation. The arithmetic is elementwise, and gives the same bits on every machine.

    Buffers have no momentum. Most are vectors, such as running variances, which rounding could make negative. They are
    copied exactly from shard 0, as `DistributedDataParallel` copies them from rank 0. Matrices are averaged.
    """

    def __init__(self, objects: Objects, settings: LocalSteps) -> None:
        self._objects = objects
        self.settings = settings
        self._buffer_locations = {
            name: (layer, key)
            for name, (layer, key) in objects.tensors().buffers.items()
            if key not in layer._non_persistent_buffers_set and getattr(layer, key).dtype != torch.bool
        }
        # Do not exchange the buffers of a module without trained parameters, such as a moving average.
        owners = {name.partition(".")[0] for name in objects.trained}
        self._buffer_locations = {
            name: each for name, each in self._buffer_locations.items() if name.partition(".")[0] in owners
        }
        bits = 8 * sum(each.numel() * each.element_size() for each in self._copied_buffers())
        shapes = [(str(number), (each.numel(),)) for number, each in enumerate(self._averaged_tensors().values())]
        self.layout = Layout([(EXACT_BUFFERS, (math.ceil(bits / BUCKET) * BUCKET,)), *shapes], "float32")
        #: The number of exchanges so far, and how far the last one has moved each trained parameter.
        self._rounds = 0
        self._velocity = [torch.zeros(p.numel(), dtype=torch.float32, device="cpu") for p in objects.trained.values()]
        #: During a round: `shared` as it was at the beginning, and the momentum for each averaged tensor.
        self._before: list[torch.Tensor] = []
        self._momenta: list[float] = []

    def _buffers(self, is_averaged: bool) -> dict[str, torch.Tensor]:
        buffers = {key: getattr(module, name) for key, (module, name) in self._buffer_locations.items()}
        return {
            key: buffer
            for key, buffer in buffers.items()
            if buffer.numel() and (buffer.ndim > 1 and buffer.is_floating_point()) == is_averaged
        }

    def _averaged_tensors(self) -> dict[str, torch.Tensor]:
        return self._objects.trained | self._buffers(is_averaged=True)

    def _copied_buffers(self) -> list[torch.Tensor]:
        return [*self._buffers(is_averaged=False).values()]

    def shared(self) -> list[torch.Tensor]:
        """Return the tensors that are equal in all processes after an exchange."""
        return [each.detach() for each in (*self._averaged_tensors().values(), *self._copied_buffers())]

    def state_dict(self) -> dict[str, Any]:
        """Return the state between two rounds."""
        return {"rounds": self._rounds, "velocity": self._velocity}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self._rounds = state["rounds"]
        self._velocity = state["velocity"]

    def begin_round(self) -> None:
        """Remember the model."""
        self._before = [each.to("cpu", copy=True, memory_format=torch.contiguous_format) for each in self.shared()]
        # Nesterov's own sequence: 0, 0, 1/4, 2/5, … The first changes are the largest, and would overshoot.
        momentum = min(self.settings.outer_momentum, max(0, self._rounds - 1) / (self._rounds + 2))
        self._momenta = [momentum if each.requires_grad else 0.0 for each in self._objects.trained.values()]

    def _look_ahead(self, number: int) -> torch.Tensor:
        return self._velocity[number] * self._momenta[number]

    def _move(self, tensor: torch.Tensor, number: int, change: torch.Tensor) -> None:
        tensor.detach().copy_((self._before[number].view(-1) + change).view(tensor.shape))

    def begin_shard(self) -> None:
        """Move the parameters to where the local steps start."""
        for number, parameter in enumerate(self._objects.trained.values()):
            self._move(parameter, number, self._look_ahead(number))

    def pack(self, out: dict[str, Array], shard: int) -> None:
        """Write what the local steps of a shard have changed.

        Raises:
            NotFinite: if they have diverged.
            RequestError: if parameters were added or unfrozen since the start.
        """
        if not self._objects.trainable() <= {*self._objects.trained.values()}:
            raise RequestError(
                "with local_steps, parameters cannot be added or unfrozen during a run. Call join first and freeze "
                "them afterwards, or call join again"
            )
        for number, (name, tensor) in enumerate(self._averaged_tensors().items()):
            before = self._before[number].view(-1)
            now = tensor.detach().cpu().reshape(-1)
            wide = torch.promote_types(now.dtype, torch.float32)
            # Set unchanged entries to 0 explicitly: a mask may hold infinity, and inf - inf is NaN.
            change = torch.where(now == before, 0, now.to(wide) - before)
            if number < len(self._velocity):
                change -= self._look_ahead(number)
            out[str(number)][:] = change.numpy()
            if not is_finite(out[str(number)]):
                raise NotFinite(
                    f"after the local steps of shard {shard}, {name.partition('.')[2]!r} holds NaN or infinity. "
                    "A shard trains on a part of each batch, so it may need a lower learning rate or clipping"
                )
        out[EXACT_BUFFERS][:] = 0
        if shard == 0 and (copied := self._copied_buffers()):
            data = torch.cat([each.detach().cpu().contiguous().view(-1).view(torch.uint8) for each in copied])
            out[EXACT_BUFFERS][: 8 * data.numel()] = np.unpackbits(data.numpy())

    def apply(self, total: dict[str, Array], shards: int) -> None:
        """End the round with the sum of all shards' vectors."""
        for number, tensor in enumerate(self._averaged_tensors().values()):
            change = torch.from_numpy(total[str(number)] / np.float32(shards))
            if number < len(self._velocity):
                change = self._velocity[number] = self._look_ahead(number) + change * self.settings.outer_rate
            self._move(tensor, number, change)
        data = torch.from_numpy(np.packbits(total[EXACT_BUFFERS] > 0))
        for buffer in self._copied_buffers():
            buffer_bytes, data = data.tensor_split([buffer.numel() * buffer.element_size()])
            buffer.detach().copy_(buffer_bytes.clone().view(buffer.dtype).view(buffer.shape))
        self._rounds += 1
        self._before = []

    def cancel(self) -> None:
        """End the round without an exchange: return to the model at its beginning."""
        for tensor, before in zip(self.shared(), self._before, strict=True):
            tensor.copy_(before)
        self._before = []
