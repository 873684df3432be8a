"""The loop of a script under `paramserver check`: it is short, and records its state at every step."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch

from paramserver.launch.local.processes import wait_until
from paramserver.launch.script_check import CHECK_VARIABLE, GRADIENT_FILE, WARNINGS_FILE, Trial
from paramserver.system.processes import kill
from paramserver.system.signals import exit_now
from paramserver.torch.loop.data.batch import DivisibleBatch
from paramserver.torch.loop.data.source import Source
from paramserver.torch.loop.guards.files import saving_only
from paramserver.torch.loop.loop import Loop
from paramserver.torch.loop.parts.step import Step

#: The steps are spread over this many epochs, because many mistakes show only after the first epoch.
_MAX_EPOCHS = 3

_DATA_LOADING_TIMEOUT_S = 300.0


class CheckedLoop(Loop):
    """Does one `Trial`, and then ends the process, so that the code after the loop does not run."""

    def __init__(self, *arguments: Any) -> None:
        self._trial = Trial(*json.loads(os.environ[CHECK_VARIABLE]))
        self._folder = Path(self._trial.folder)
        # Wait for all processes, or the first could take every step while another is still loading its data.
        (self._folder / f"{os.getpid()}.ready").touch()
        wait_until(
            lambda: len([*self._folder.glob("*.ready")]) >= self._trial.processes, timeout_s=_DATA_LOADING_TIMEOUT_S
        )
        # Allow saving only inside the project's copy, so that this short trial cannot overwrite a real model.
        self._until_exit = ExitStack()
        root = self._folder.parent.resolve()
        self._until_exit.enter_context(saving_only(lambda file: file.resolve().is_relative_to(root)))
        super().__init__(*arguments)

    def epochs(self, count: int, has_code: bool = True) -> Generator[int, None, None]:
        """Yield the epochs. Every trial begins with the objects and the seed of the first trial."""
        for name in ("guards", "loop", "parts.step", "parts.inner_loop", "state"):
            handler = logging.FileHandler(self._folder / WARNINGS_FILE, encoding="utf-8")
            logging.getLogger(f"{__package__}.{name}").addHandler(handler)
        initial_state_file = self._folder.with_name("first.safetensors")
        if not initial_state_file.exists():
            initial_state_file.write_bytes(b"".join(self.state.save()[1]))
        elif not self._resume.is_pending:
            self.state.restore(self.state.read([initial_state_file.read_bytes()]))
        return super().epochs(count, has_code)

    def _steps(self, source: Source, batch: DivisibleBatch | None, is_counted: bool) -> Iterator[Step]:
        position = self.state.position
        trial = self._trial
        max_steps = max(2, trial.steps // min(self.state.epochs, _MAX_EPOCHS) // (1 if position.calls == 1 else 3))
        for step in islice(super()._steps(source, batch, is_counted), max_steps - position.index):
            if not step.number:
                step._parts = self._first_parts
            yield step

    def _first_parts(self, step: Step, batch: DivisibleBatch) -> Iterator[object]:
        """Record the first gradient. Dropout is off for it, because it would hide every other difference."""
        step._parts = self.inner.parts
        layers = self.state.objects.layers.all().values()
        kinds = torch.nn.modules.dropout._DropoutNd, torch.nn.MultiheadAttention
        dropouts = [each.eval() for each in layers if isinstance(each, kinds) and each.training]
        yield from self.inner.parts(step, batch)
        for layer in dropouts:
            layer.train()
        if self.peers.is_main:
            parameters = self.state.objects.tensors().parameters.values()
            gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in parameters if p.requires_grad]
            np.save(
                self._folder / GRADIENT_FILE,
                torch.cat([each.detach().float().cpu().flatten() for each in gradients]).numpy(),
            )

    def _checkpoint(self, batch: DivisibleBatch, is_counted: bool, is_urgent: bool = False) -> None:
        number = self.state.position.number
        kill_marker = self._folder / "killed"
        if number >= self._trial.steps:
            self.leave()
        self._write_state()
        super()._checkpoint(batch, is_counted, is_urgent or number <= self._trial.kill_at)
        if number == self._trial.kill_at and not kill_marker.exists():
            kill_marker.touch()
            kill(os.getpid())

    def _write_state(self) -> None:
        with (self._folder / f"{os.getpid()}.jsonl").open("a", encoding="utf-8") as file:
            print(json.dumps([self.state.position.number, self.state.digests()]), file=file)

    def _finish(self) -> None:
        self._write_state()
        super()._finish()
        (self._folder / f"{os.getpid()}.done").touch()
        self.close()
        exit_now(0)
