"""The loop of a script under `paramserver check`: it is short, and records its state at every step."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Generator, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from paramserver.launch.check.trial import WARNINGS_FILE, current_trial
from paramserver.launch.local.processes import wait_until
from paramserver.system.processes import kill
from paramserver.system.signals import exit_now
from paramserver.torch.loop.data.batch import DivisibleBatch
from paramserver.torch.loop.data.source import Source
from paramserver.torch.loop.loop import Loop
from paramserver.torch.loop.parts.step import Step

#: The steps are spread over this many epochs, because many mistakes show only after the first epoch.
_MAX_EPOCHS = 3

_DATA_LOADING_TIMEOUT_S = 300.0


class CheckedLoop(Loop):
    """Does one `Trial`, and then ends the process, so that the code after the loop does not run."""

    def __init__(self, *arguments: Any) -> None:
        self._trial = current_trial()
        self._folder = Path(self._trial.folder)
        # Wait for all processes, or the first could take every step while another is still loading its data.
        (self._folder / f"{os.getpid()}.ready").touch()
        wait_until(
            lambda: len([*self._folder.glob("*.ready")]) >= self._trial.processes, timeout_s=_DATA_LOADING_TIMEOUT_S
        )
        super().__init__(*arguments)

    def epochs(self, numbers: range, has_code: bool = True) -> Generator[int, None, None]:
        """Yield the epochs. Every trial begins with the objects and the seed of the first trial."""
        for name in ("guards", "loop", "run", "parts.step", "parts.inner_loop", "state"):
            handler = logging.FileHandler(self._folder / WARNINGS_FILE, encoding="utf-8")
            logging.getLogger(f"paramserver.torch.loop.{name}").addHandler(handler)
        initial_state_file = self._folder.with_name("first.safetensors")
        if not initial_state_file.exists():
            initial_state_file.write_bytes(b"".join(self.state.save()[1]))
        elif not self._resume.is_pending:
            self.state.restore(self.state.read([initial_state_file.read_bytes()]))
        return super().epochs(numbers, has_code)

    def _steps(self, source: Source, batch: DivisibleBatch | None) -> Iterator[Step]:
        position = self.state.position
        trial = self._trial
        max_steps = max(2, trial.steps // min(len(self.state.epochs), _MAX_EPOCHS) // (1 if position.calls == 1 else 3))
        yield from islice(super()._steps(source, batch), max_steps - position.index)

    def _checkpoint(self, batch: DivisibleBatch, is_urgent: bool = False) -> None:
        number = self.state.position.number
        kill_marker = self._folder / "killed"
        if number >= self._trial.steps:
            self.leave()
        self._write_state()
        super()._checkpoint(batch, is_urgent or number <= self._trial.kill_at)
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
