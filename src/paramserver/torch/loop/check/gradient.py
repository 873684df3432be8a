"""The loop of a trial that adds up gradients, and notes whatever could explain a difference in them."""

from __future__ import annotations

import json
import random
from collections.abc import Generator, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, default_collate

from paramserver.launch.check.trial import CONDITIONS_FILE, GRADIENT_FILE, Conditions
from paramserver.torch.loop.check.steps import CheckedLoop
from paramserver.torch.loop.data.batch import DivisibleBatch
from paramserver.torch.loop.data.loader import loads_rows
from paramserver.torch.loop.parts.step import Step
from paramserver.torch.loop.seeds import seed_all
from paramserver.torch.loop.state.digest import digest
from paramserver.torch.loop.state.state_file import dumps, loads


class GradientLoop(CheckedLoop):
    """Computes the gradients of the first batches, each with the initial objects and with the model in eval mode.

    Eval mode turns off dropout and the statistics of a batch. One batch would not be enough: its parts may have equal
    numbers of tokens by chance, which hides a missing weight.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._obstacle = ""
        self._is_low_precision = False
        self._parts = 0
        self._gradient: Any = 0
        self._initial_parameters = b""

    def steps(self, data: Iterable[Any]) -> Generator[Step, None, None]:
        """Yield the first steps of this call, and then end the process."""
        objects = self.state.objects
        initial_state = dumps(objects.state())
        self._initial_parameters = digest(objects.tensors().parameters)
        if isinstance(data, DataLoader) and not loads_rows(data) and data.collate_fn is not default_collate:
            self._note("the loader's collate_fn gets one part at a time, and may draw random numbers")
        for step in super().steps(data):
            if None in (self.state.position.data or {}).values():
                self._note("the dataset has a random generator of its own")
            step._parts = self._recorded_parts
            yield step
            objects.restore(loads(initial_state, objects.device))
        self.leave()

    def _note(self, obstacle: str) -> None:
        self._obstacle = self._obstacle or obstacle

    def _recorded_parts(self, step: Step, batch: DivisibleBatch) -> Iterator[object]:
        if digest(self.state.objects.tensors().parameters) != self._initial_parameters:
            # An optimizer such as Adam magnifies rounding, so this gradient would differ even for a correct loss.
            yield from self.inner.parts(step, batch)
            return
        for layer in self.state.objects.layers.all().values():
            # cuDNN computes the gradient of a recurrent layer only in train mode.
            layer.training = isinstance(layer, torch.nn.RNNBase) and not layer.dropout
        # TF32, the default for convolutions on a GPU, has only ten bits.
        torch.backends.cudnn.allow_tf32 = False
        torch.set_float32_matmul_precision("highest")

        def load(part: int) -> Any:
            self.state.seed("load")
            data = batch.load(part)
            if self._has_drawn():
                self._note("loading the data draws random numbers, which differ between the parts and the whole batch")
            return data

        with torch.nn.modules.module.register_module_forward_pre_hook(self._on_layer):
            for data in self.inner.parts(step, batch._replace(load=load)):
                yield data
                if self._has_drawn():
                    self._note("the inner loop draws random numbers, even with the model in eval mode")
        self._parts = max(self._parts, len(batch.sizes))
        self._add_gradient()

    def _on_layer(self, layer: torch.nn.Module, _inputs: object) -> None:
        if isinstance(layer, torch.nn.modules.batchnorm._BatchNorm) and (layer.training or layer.running_mean is None):
            self._note("batch normalisation uses the statistics of each part, even with the model in eval mode")
        self._is_low_precision |= torch.is_autocast_enabled(self.state.objects.device.type)

    def _has_drawn(self) -> bool:
        """Return whether the global generators have advanced since they were seeded, and seed them again."""
        states = self._random_states()
        seed_all(torch.initial_seed())
        return states != self._random_states()

    def _random_states(self) -> bytes:
        device = self.state.objects.device
        on_device = None if device.type == "cpu" else torch.get_device_module(device).get_rng_state(device)
        return digest([random.getstate(), np.random.get_state(), torch.get_rng_state(), on_device])

    def _add_gradient(self) -> None:
        trained = self.state.objects.trained.values()
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad.to_dense() for p in trained]
        self._gradient += torch.cat([each.detach().float().cpu().flatten() for each in gradients]).numpy()
        self._is_low_precision |= self.inner.wire.uses_bfloat16 or any(p.element_size() < 4 for p in trained)

    def _finish(self) -> None:
        if self._parts:
            np.save(self._folder / GRADIENT_FILE, self._gradient)
            conditions = Conditions(self._parts, self._obstacle, self._is_low_precision)
            (self._folder / CONDITIONS_FILE).write_text(json.dumps(conditions), encoding="utf-8")
        super()._finish()
