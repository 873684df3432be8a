"""One loop of a script: from the admission of this process, through the epochs and steps, to the last state."""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import torch

from paramserver.system.signals import Interruption
from paramserver.torch.loop.data.batch import DivisibleBatch
from paramserver.torch.loop.data.loader import generators_of, source_of
from paramserver.torch.loop.data.source import Source
from paramserver.torch.loop.early_exit import instruction, is_left_on_purpose
from paramserver.torch.loop.guards.optimizers import guard_optimizers
from paramserver.torch.loop.guards.variables import Watch, listed, warn_of_aliases, warn_of_persistent_workers
from paramserver.torch.loop.parts.inner_loop import DIVIDE, InnerLoop
from paramserver.torch.loop.parts.rounds import Rounds, restarting
from paramserver.torch.loop.parts.step import Step
from paramserver.torch.loop.parts.vector import GradientTransport
from paramserver.torch.loop.replica import process
from paramserver.torch.loop.replica.peers import Alone, FellBehind, Peers
from paramserver.torch.loop.resume import Resume
from paramserver.torch.loop.seeds import seed_of
from paramserver.torch.loop.state.loop_state import LoopState, Position
from paramserver.torch.loop.state.objects import Objects
from paramserver.torch.loop.state.variables import copied
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

IRREPRODUCIBLE_DATA_WARNING = (
    "loading the same examples twice gave different results, although the generators of random, numpy.random and torch "
    "had the same seeds. The dataset probably has a generator of its own. Training continues, but the result depends "
    "on the number of processes, and cannot be repeated bit for bit"
)

UNSAVED_VARIABLES_WARNING = (
    "%s: this loop changes %s, which a restarted process would not get back. Keep such values in Variables, or in an "
    "object with a state_dict, and pass that to join. Pass iterators to run.steps, as in run.steps(zip(a, b))"
)

DIVIDE_ON_MAIN_WARNING = (
    "under `if run.is_main`, run.divide gives only some of the batches. Collect results with run.add"
)


class Loop:
    """One call of `run.epochs`, or of `run.steps` outside of it. The server keeps a state for each.

    Every process runs the whole loop with its own objects. They stay equal because each batch is divided into a fixed
    number of parts, whose gradients are always added in the same order, and because random numbers follow from the
    position in the run. So it does not matter which process computes a part.

    A process that has missed steps takes them with the sums of the others. If those are gone, it starts its script
    again and joins like a new one, because a generator cannot skip the code after its loop; see `Resume`.

    Args:
        number: the number of this loop in its script; None unless a worker has started the script.
        first_step: the number of steps in the earlier loops of the run.
    """

    def __init__(
        self, objects: Objects, peers: Peers, wire: GradientTransport, number: int | None, first_step: int
    ) -> None:
        self.peers = peers
        self._rounds = Rounds(peers, objects.device)
        self.is_alone = isinstance(peers, Alone)
        self.has_begun = self.is_closed = self._is_in_steps = False
        #: A digest of the last state; empty unless the loop has ended.
        self.result = ""
        #: Why the last state was not saved after `break`.
        self.error: BaseException | None = None
        #: Whether `run.is_main` has returned False to the script during this step.
        self._has_skipped_main_code = False
        self._interruption: Interruption | None = None
        #: The plain variables that the earlier epochs have changed.
        self._unsaved_variables: set[str] = set()
        #: The variables that a warning has already named.
        self._reported_variables: set[str] = set()
        with ExitStack() as stack, restarting():
            stack.callback(peers.leave)
            start = peers.enter()
            self.state = self._new_state(objects, Position(torch.initial_seed(), first_step), start.shards)
            self._resume = Resume(self.state, start, number, peers)
            stack.push(self._resume.guards)
            self._stack = stack.pop_all()
        self.inner = InnerLoop(self.state, self._rounds, wire)

    def _new_state(self, objects: Objects, position: Position, shards: int) -> LoopState:
        return LoopState(objects, position, shards)

    @property
    def has_rounds(self) -> bool:
        """Whether the loop is open, and was not finished before this process came."""
        return not (self.is_closed or self._resume.is_finished)

    def ask_is_main(self) -> bool:
        """Return whether this is the main process, and record if the script is told that it is not."""
        if self.inner.running == DIVIDE and self.state.shards > 1 and self.has_rounds:
            warn_once(log, DIVIDE_ON_MAIN_WARNING)
        self._has_skipped_main_code |= not self.peers.is_main
        return self.peers.is_main and not self._resume.is_checking_data

    def epochs(self, numbers: range, has_code: bool = True) -> Generator[int, None, None]:
        """Yield the epochs that are left, and then end the loop. Without `has_code`, an epoch has only its steps."""
        state = self.state
        self.has_begun = True
        state.epochs = numbers
        if torch.initial_seed() != state.last_seed and not self._resume.is_pending:
            state.position.seed = torch.initial_seed()
        head = instruction()
        try:
            yield from self._resume.check_finished_run(self.inner)
            self._resume.enter_epoch()
            is_shared = not self.is_alone or state.shards > 1
            self._stack.callback(guard_optimizers(state, lambda: bool(self.inner.running), is_shared))
            if not self.is_alone:
                self._resume.compare_constants(
                    state.objects.layers.first_checksums() | Watch(state.objects).checksums()
                )
                self._interruption = self._stack.enter_context(closing(Interruption(lambda: self.peers.is_main)))
            while state.epoch in numbers and not (state.position.has_left or self._resume.is_finished):
                yield from self._epoch(has_code)
            self._finish()
        except GeneratorExit:
            if is_left_on_purpose(head):
                self._leave_after_break()
            raise
        finally:
            self.close()

    def _leave_after_break(self) -> None:
        try:
            self.leave()
        except (Exception, KeyboardInterrupt) as error:
            # Python ignores an exception from a generator that `break` closes, and the script would continue.
            error.add_note("The state could not be saved after `break`, so the run is not finished.")
            self.error = error
            process.fail(error)

    def _epoch(self, has_code: bool) -> Iterator[int]:
        state = self.state
        watch = None if self.is_alone else Watch(self.state.objects, has_results=True)
        if self._resume.is_pending:
            self._resume.guard_moments()
        elif not self.is_alone:
            state.record_epoch_start(has_code)
        self.inner.reset("epoch", state.position.epoch)
        yield state.epoch
        self._check_open()
        if self._resume.is_pending:
            raise RequestError("the saved state is in a step of this epoch, but the epoch has ended without any step")
        if watch:
            self._unsaved_variables.update(self._find_unsaved(watch))
        position = state.position
        state.parts = {}
        state.unsaved = lambda: sorted(self._unsaved_variables)
        position.epoch += 1
        position.index = 0
        position.calls = 0
        position.data = None
        position.before_steps = []

    def _find_unsaved(self, watch: Watch) -> list[str]:
        """Return the plain variables that a loop has changed, and warn before a restart loses them."""
        warn_of_aliases(self.state.objects)
        warn_of_persistent_workers(watch)
        names = watch.changed()
        if new := [each for each in names if each not in self._reported_variables]:
            self._reported_variables.update(new)
            log.warning(UNSAVED_VARIABLES_WARNING, watch.line, listed(new))
        return names

    def _check_open(self) -> None:
        self.inner.check_ended()
        if self.is_closed:
            raise RequestError("this loop was ended by another run. Call join again only after the loop")

    def steps(self, data: Iterable[Any]) -> Generator[Step, None, None]:
        """Yield the steps that are left."""
        self._check_open()
        if self._is_in_steps:
            raise RequestError("run.steps was called while another loop over it is open. To validate, use run.divide")
        state = self.state
        position = self.state.position
        self._is_in_steps = True
        seed = seed_of(position.seed, "order", position.epoch, position.calls)
        for generator in generators_of(data):
            # Restore the generator afterwards, so that its state does not depend on whether the loop was skipped.
            self._stack.callback(generator.set_state, generator.get_state())
        try:
            with closing(source_of(data, state.shards, seed)) as source:
                if (first := next(source, None)) is not None:
                    yield from self._steps(source, self._open(source, first))
        finally:
            self._is_in_steps = False
            state.batch_digest = str
            state.unsaved = lambda: sorted(self._unsaved_variables)
        self.inner.reset("after steps", state.position.epoch, state.position.number)

    def _open(self, source: Source, first: DivisibleBatch) -> DivisibleBatch:
        """Return the batch at which this process begins."""
        state = self.state
        if not state.position.calls:
            fingerprint = source.fingerprint(first)
            if None in fingerprint.values():
                warn_once(log, IRREPRODUCIBLE_DATA_WARNING)
            if (batch := self._resume.reach_step(source, first, fingerprint)) is None:
                state.position.data = fingerprint
                if not state.position.epoch:
                    state.position.first_data = fingerprint
            if not self.is_alone:
                watch = Watch(state.objects, has_results=True)
                state.unsaved = lambda: sorted(
                    {*self._unsaved_variables, *(self._find_unsaved(watch) if state.position.index else ())}
                )
            if batch is not None:
                return batch
        state.position.calls += 1
        state.position.index = 0
        state.parts = {}
        return first

    def _steps(self, source: Source, batch: DivisibleBatch | None) -> Iterator[Step]:
        while batch is not None:
            self._checkpoint(batch)
            yield self._next_step(batch, self.inner.parts)
            self._check_open()
            source.expect(self.inner.computed_parts)
            batch = next(source, None)

    def _next_step(self, batch: DivisibleBatch, parts: Any) -> Step:
        position = self.state.position
        self._has_skipped_main_code = False
        self.inner.reset("step", position.number)
        position.index += 1
        position.number += 1
        return Step(position.number - 1, position.index - 1, batch, self.state.shards, parts)

    def _checkpoint(self, batch: DivisibleBatch, is_urgent: bool = False) -> None:
        """Save or compare the state if it is time, and if a late process could reach this step."""
        if self.state.position.calls > 1:
            return
        is_interrupted = self._interruption is not None and bool(self._interruption.number)
        self.state.batch_digest = batch.digest
        with restarting():
            self.peers.checkpoint(self.state, is_urgent or is_interrupted)
        if is_interrupted:
            self.close()

    def divide(self, data: Iterable[Any]) -> Iterator[Any]:
        """Return this process's share of the batches; all of them if the loop is not running."""
        return self.inner.divide(data, self.has_begun and not (self.is_closed or self._resume.is_pending))

    def broadcast(self, value: Any, call: str = "run.broadcast") -> Any:
        """Return the main process's value in every process. `call` names the user's call in messages."""
        self.inner.check_ended()
        position = self.state.position
        if self._resume.is_pending:
            return self._resume.repeat_broadcast(self.has_begun, value)

        def offer() -> dict[str, Any]:
            if self.peers.is_main and self._has_skipped_main_code:
                raise FellBehind("this process has become the main one after it has skipped the code for that")
            return {"value": value} if self.peers.is_main else {}

        place = f"{call} before step {position.number} in epoch {self.state.epoch}"
        # Retry until a value is offered: there may briefly be no main process, or it may have no shard.
        while not (offers := [each["value"] for each in self._rounds.gather(place, offer) if each]):
            pass
        if not position.calls:
            broadcasts = position.before_steps if self.has_begun else position.before_loop
            broadcasts.append(copied(offers[0]))
        return offers[0]

    def leave(self) -> None:
        """End the loop early, as `break` does. `join` calls this for a loop that the script has not closed."""
        if self.has_begun and not (self.is_closed or self.inner.running or self._resume.is_pending):
            self.state.position.has_left = True
            self._finish()
        self.close()

    def _finish(self) -> None:
        with restarting():
            self.peers.finish(self.state)
        self.result = "" if self.is_alone else self.state.digest().hex()
        # Reseed, so that later code, such as a random split, behaves the same whether or not this process trained.
        self.inner.reset("end")

    def close(self) -> None:
        """Stop taking part. It may be called again."""
        self.is_closed = True
        self.state.forget_epoch_start()
        self.peers.leave()
        self._stack.close()
