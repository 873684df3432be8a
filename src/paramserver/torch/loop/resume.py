"""Takes a process to the step of a saved state, and checks on the way that the state belongs to its data."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, NoReturn

from paramserver.torch.loop.data.batch import DivisibleBatch
from paramserver.torch.loop.data.digests import exact, is_same_data
from paramserver.torch.loop.data.source import Source
from paramserver.torch.loop.guards.variables import listed
from paramserver.torch.loop.parts.inner_loop import InnerLoop
from paramserver.torch.loop.parts.rounds import DATA_MISMATCH_ADVICE
from paramserver.torch.loop.replica import process
from paramserver.torch.loop.replica.peers import LoopStart, Peers
from paramserver.torch.loop.state.identity import DATA, EPOCHS, hashed, hashed_data
from paramserver.torch.loop.state.loop_state import LoopState, Position
from paramserver.torch.loop.state.variables import copied
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

FINISHED_WARNING = (
    "%s is finished already, so nothing is trained: the script continues with its saved state.%s To train again, give "
    "it another name with --name"
)

NOT_RESTORED_WARNING = (
    "a process has started from a saved state, which does not include {}. Results that depend on those values "
    "may be wrong. Keep such values in Variables, or in an object with a state_dict, and pass that to join"
)

CONSTANT_MISMATCH_WARNING = (
    "`%s` is not the same here as in the process that saved the state. If it is random, set the seeds of torch, "
    "numpy and random at the top of the script. Otherwise keep it in Variables, and pass those to join"
)

EPOCH_COUNT_ADVICE = "Give it all epochs every time, because it skips the finished ones itself"

NO_MOMENTS_WARNING = (
    "the script saves or uses an optimizer at the top of an epoch, where a restarted process does not have its moments "
    "yet. Move that code after the steps"
)


class Resume:
    """Lets a process run the code before the saved step with the objects that the others had there.

    1. The code before the loop sees the first objects.
    2. `enter_epoch` restores those from the top of the saved epoch, so that the code there collects the same data.
    3. `reach_step` skips the earlier batches, and restores the objects of the saved step.

    Args:
        number: the number of the loop in its script; None unless a worker can start the script again.
    """

    def __init__(self, state: LoopState, start: LoopStart, number: int | None, peers: Peers) -> None:
        self._state = state
        self._start = start._replace(state=None)
        self._number = number
        self._peers = peers
        self._saved_state = {} if start.state is None else state.read(start.state)
        self._target = Position(**copied(self._saved_state["position"])) if self._saved_state else state.position
        #: The guards that are active while this process repeats the code before the saved step.
        self.guards = ExitStack()
        self._known_facts = process.learnt.get(str(number), {})
        self.is_finished = start.is_finished
        state.position.seed = self._target.seed
        if start.takes_over:
            self._saved_state["position"] |= {"data": None, "first_data": None}
        may_differ = number is not None and start.is_finished and start.is_earlier and not start.takes_over
        #: Whether this process only looks at its data, to find out whether a finished run was trained on them.
        self.is_checking_data = may_differ and bool(self._target.first_data) and DATA not in self._known_facts

    @property
    def is_pending(self) -> bool:
        """Whether the process has yet to reach the saved state. Until then, it takes part in no round."""
        return bool(self._saved_state)

    def repeat_broadcast(self, is_in_loop: bool, local_value: Any) -> Any:
        """Return the saved result of the next `broadcast`; `local_value` if an edited script has an additional call."""
        values = self._target.before_steps if is_in_loop else self._target.before_loop
        if not values or (is_in_loop and self.is_checking_data):
            return local_value
        if (
            self._start.is_earlier
            and self._peers.is_main
            and not is_in_loop
            and hashed(local_value) != hashed(values[0])
        ):
            log.warning(
                "run.broadcast before the loop returns the value from the first start of this run, not a new one"
            )
        return values.pop(0)

    def check_finished_run(self, inner: InnerLoop) -> Iterator[int]:
        """Yield the first epoch if `is_checking_data`. The data are known only there, and the script starts again."""
        if self.is_checking_data:
            process.hide_output()
            inner.reset("epoch", 0)
            yield self._state.epochs.start
            self._start_again({DATA: "none"})

    def enter_epoch(self) -> None:
        """Restore the state at the top of the saved epoch, or at the end of the loop."""
        if not (saved := self._saved_state):
            return
        self._check_length({})
        epochs = self._state.epochs
        saved_epochs = range(*saved["epochs"])
        if (epochs.stop < saved_epochs.stop or epochs.start != saved_epochs.start) and not self._start.takes_over:
            text = (
                f"run.epochs got {_as_arguments(epochs)}, but {_as_arguments(saved_epochs)} when the state was saved. "
                f"{EPOCH_COUNT_ADVICE}"
            )
            if not self._start.is_earlier:
                raise RequestError(text)
            log.warning("%s", text)
        process.has_skipped |= self._target.number > self._state.position.number
        if saved["unsaved"] and (self._peers.is_main or not self.is_finished):
            warn_once(log, NOT_RESTORED_WARNING.format(listed(saved["unsaved"])))
        if saved["top"] and self._target.epoch < len(epochs):
            self._state.restore_epoch_start(saved)
            self._state.position.epoch = self._target.epoch
        else:
            self._state.restore(saved)
            self._saved_state = {}

    def compare_constants(self, checksums: dict[str, int]) -> None:
        """Warn if the loop uses a plain tensor or array that differs between the processes."""
        self._state.constants = checksums
        saved = {} if self._start.takes_over else self._saved_state.get("constants", {})
        differing = [name for name in checksums if name in saved and saved[name] != checksums[name]]
        if differing:
            log.warning(CONSTANT_MISMATCH_WARNING, differing[0])

    def guard_moments(self) -> None:
        """Warn if the script uses an optimizer's state before `reach_step`."""
        for optimizer in self._state.objects.optimizers.values():
            if self._target.epoch and hasattr(optimizer, "_optimizer_state_dict_pre_hooks"):
                self.guards.enter_context(
                    optimizer.register_state_dict_pre_hook(lambda _: warn_once(log, NO_MOMENTS_WARNING))
                )
                self.guards.enter_context(
                    optimizer.register_step_pre_hook(lambda *_: warn_once(log, NO_MOMENTS_WARNING))
                )

    def reach_step(self, source: Source, first: DivisibleBatch, fingerprint: dict[str, Any]) -> DivisibleBatch | None:
        """Restore the saved state, and return its batch; None if there is nothing to restore.

        Raises:
            RequestError: if this process's data differ from the running job's.
        """
        if self.is_checking_data:
            first_data = self._target.first_data or {}
            self._check_length(
                {DATA: hashed_data(fingerprint if _differences(fingerprint, first_data) else first_data)}
            )
        if not (saved := self._saved_state):
            return None
        saved_fingerprint = saved["position"]["data"] or fingerprint
        index = self._target.index
        differing = _differences(fingerprint, saved_fingerprint)
        batch = source.skip(index - 1) if index and not differing else first
        if batch is None:
            differing = [f"batch {index} is missing"]
        elif not (differing or self._start.takes_over or is_same_data(batch.digest(), saved["batch"])):
            differing = [f"batch {index} is different"]
        if differing and self._start.is_earlier and not self._start.takes_over:
            self._start_again({DATA: hashed([hashed_data(fingerprint), index])})
        if differing:
            raise RequestError(
                f"this process has other data than the run ({'; '.join(differing)}). {DATA_MISMATCH_ADVICE}"
            )
        self.guards.close()
        self._state.restore(saved)
        self._state.position.data = saved_fingerprint
        self._saved_state = {}
        return batch

    def _check_length(self, facts: dict[str, Any]) -> None:
        """Start again if the state of an earlier start has more epochs than this one, or has ended too early for it."""
        position = self._target
        start = self._start
        count = len(self._state.epochs)
        if not start.is_earlier:
            return
        epochs_begun = position.epoch + 1 if position.index > 0 else position.epoch
        if epochs_begun > count and not start.takes_over:
            self._start_again({EPOCHS: str(count)} | facts)
        if start.is_finished and position.epoch < count and not position.has_left:
            self._start_again({"is_longer": True} | facts)
        if facts:
            self._start_again(facts)
        if start.is_finished and self._peers.is_main:
            unchecked = "" if DATA in self._known_facts else " Its data were not compared."
            log.warning(
                FINISHED_WARNING, f"loop {self._number + 1} of this run" if self._number else "this run", unchecked
            )
        elif position.number and self._peers.is_main:
            epoch = self._state.epochs.start + position.epoch
            log.warning("continuing from the saved state, at step %d in epoch %d", position.number, epoch)

    def _start_again(self, facts: dict[str, Any]) -> NoReturn:
        """Restart the script to send the server new facts about this loop, since the objects have already changed."""
        self._peers.leave()
        if self._number is None or facts.items() <= self._known_facts.items():
            raise RequestError(
                f"the saved state of this run has {'other data' if DATA in facts else 'another number of epochs'}. "
                "Give join another name, or start the script with `paramserver launch`"
            )
        process.start_again(self._number, facts)


def _differences(fingerprint: dict[str, Any], saved: dict[str, Any]) -> list[str]:
    """Describe how a fingerprint of the data differs from a saved one."""
    return [
        f"{key}: {exact(value)} here, {exact(saved[key])} there"
        for key, value in fingerprint.items()
        if None not in (value, saved.get(key)) and not is_same_data(value, saved[key])
    ]


def _as_arguments(epochs: range) -> str:
    return f"({epochs.start}, {epochs.stop})" if epochs.start else str(epochs.stop)
