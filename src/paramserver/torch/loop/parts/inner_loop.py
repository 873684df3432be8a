"""The loops whose iterations are divided among the processes: over the parts of a batch, and `run.divide`."""

from __future__ import annotations

import logging
import math
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, nullcontext
from typing import Any

import torch

from paramserver.torch.loop.data.batch import DivisibleBatch, tensors_of
from paramserver.torch.loop.data.digests import is_same_data
from paramserver.torch.loop.data.loader import source_of
from paramserver.torch.loop.guards.parts import PartGuard
from paramserver.torch.loop.parts.rounds import Rounds, Values
from paramserver.torch.loop.parts.step import BatchPart, Step
from paramserver.torch.loop.parts.vector import GradientTransport, GradientVector
from paramserver.torch.loop.seeds import is_seeded, seed_of
from paramserver.torch.loop.state.layers import version_of
from paramserver.torch.loop.state.loop_state import LoopState
from paramserver.torch.loop.state.variables import Variables, copied
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once
from paramserver.worker.all_reduce.vectors import LocalSum

log = logging.getLogger(__name__)

CHANGED_BATCH_WARNING = (
    "an inner loop has changed its batch in place, and a second inner loop uses that batch. The change is lost if a "
    "part moves to another process or is computed again, so the result may be wrong. Change a copy in each loop instead"
)

#: A call of `add`: the index of its batch, the name of its `Variables`, and the values.
Addition = tuple[int, str, dict[str, Any]]

DIVIDE = "over run.divide"


class InnerLoop:
    """Runs this process's share of a loop. Afterwards, all processes have the same state.

    A part changes the state only through what it returns, so it does not matter where or how often it is computed.
    """

    def __init__(self, state: LoopState, rounds: Rounds, wire: GradientTransport) -> None:
        self.wire = wire
        self._state = state
        self._rounds = rounds
        self.guard = PartGuard(state.objects)
        #: The loop that is running, for messages; empty if none is.
        self.running = ""
        #: The parts that this process has computed in this step.
        self.computed_parts: set[int] = set()
        #: The arguments of the last `reset`, and the number of finished loops since then.
        self._place: tuple[object, ...] = ()
        self._passes = 0
        #: The parts of the step's batch that are loaded, each with its last pass and the first versions of its tensors.
        self._loaded_parts: dict[int, tuple[Any, int, list[tuple[Any, int]]]] = {}
        self._additions: list[Addition] = []
        self._index = 0
        #: The seed that was in force when the running loop began.
        self._seed = 0

    def check_ended(self) -> None:
        """Raise `RequestError` if a loop is still running."""
        if self.running:
            raise RequestError(
                f"the loop {self.running} must run to its end, and of the run's methods it may only call `add`. Move "
                "`break` and other calls after it"
            )

    def reset(self, *place: object) -> None:
        """Begin a step, an epoch, or the code after a loop. Its random numbers follow from `place`."""
        self.check_ended()
        self.computed_parts = set()
        self._loaded_parts = {}
        self._place = place
        self._passes = 0
        self._state.seed(*place)

    def add(self, variables: Variables, values: dict[str, Any]) -> None:
        """Add values to `Variables`. Inside an inner loop, they are collected until that loop ends."""
        owner = next((name for name, each in self._state.objects.others.items() if each is variables), None)
        if owner is None or not isinstance(variables, Variables):
            raise RequestError("the first argument of run.add must be Variables that you have passed to join")
        if unknown := values.keys() - vars(variables).keys():
            raise RequestError(f"these Variables have no {min(unknown)!r}: give it a first value, such as 0 or []")
        if self.running:
            self._additions.append((self._index, owner, copied(values)))
            self.guard.check_added(self._additions[-1][2])
        else:
            self.apply([{"additions": [(0, owner, copied(values))]}])

    def apply(self, results: Iterable[Values]) -> None:
        """Apply the additions of all shards, in the order of a plain loop, and the states of their parts."""
        results = [*results]
        additions = [addition for result in results for addition in result["additions"]]
        for _, owner, values in sorted(additions, key=lambda addition: addition[0]):
            totals = vars(self._state.objects.others[owner])
            for name, value in values.items():
                if isinstance(totals[name], list):
                    totals[name] += value
                else:
                    totals[name] = totals[name] + value
        states = self._state.parts | {each["part"]: each["state"] for each in results if "state" in each}
        self._state.parts = {part: state for part, state in states.items() if state is not None}

    def begin(self, step: Step, batch: DivisibleBatch) -> str:
        """Begin a loop over the parts of a step, and return its place for `Rounds`."""
        self.check_ended()
        position = self._state.position
        if step.number + 1 != position.number:
            raise RequestError("`for batch in step:` needs the current step. Do not put run.steps(…) in a list")
        self.running = "`for batch in step:`"
        self._index = step.index
        if self._state.shards > 1:
            self.guard.begin(step.index, batch.sizes, self._state.shards)
        return f"inner loop {self._passes + 1} of step {step.number} in epoch {self._state.epoch}{self._adopt_seed()}"

    def _adopt_seed(self) -> str:
        """Adopt a seed that the script has set, as for equal dropout in two passes. Describe it for messages."""
        self._seed = torch.initial_seed() if self._place or is_seeded() else self._state.position.seed
        if self._seed == self._state.last_seed:
            return ""
        return f" after torch.manual_seed({self._seed})"

    def end(self) -> None:
        """End a loop, with the same random numbers in all processes."""
        self._state.seed("after", self._place, self._passes)
        self.running = ""
        self._passes += 1

    def parts(self, step: Step, batch: DivisibleBatch) -> Iterator[Any]:
        """Yield this process's parts of a batch. Then give the parameters the gradient of all parts."""
        place = self.begin(step, batch)
        if self._state.shards == 1:
            # This is the plain loop. The round only tells the server of the step.
            results = [(yield from self.compute(step, batch, 0))]
            self._rounds.gather(place, lambda: {key: results[0][key] for key in ("loss", "weight", "rows")})
        else:
            while not (results := (yield from self._average(step, batch, place))):
                pass
            self.guard.end([each["loss"] for each in results])
        step.loss = mean_loss(results)
        self.apply(results)
        self.end()

    def _average(self, step: Step, batch: DivisibleBatch, place: str) -> Generator[Any, None, list[Values]]:
        """Return the results of all parts; none if they have to be computed again."""
        vector = GradientVector(self._state.objects, self.wire)
        has_computed = False

        def compute(part: int, out: LocalSum | None) -> Generator[Any, None, Values]:
            nonlocal has_computed
            if out is not None and part < len(batch.sizes):
                vector.begin_part(out)
                values = yield from self.compute(step, batch, part, vector)
                has_computed = True
                return {**values, **vector.pack(values["weight"], values["rows"])}
            if not has_computed:
                # The code after the loop may rely on the loop having run, so a process without a part repeats one.
                vector.begin_part()
                yield from self.compute(step, batch, 0, vector)
                has_computed = True
                vector.buffers.undo()
            if out is not None:
                out.values[:] = 0
            return {"loss": math.nan, "weight": 0, "rows": 0, "additions": []}

        results = yield from self._rounds.run(place, compute, batch.digest(), vector.encoding, vector.read)
        if vector.must_repeat(results):
            vector.begin_part()
            return []
        yield from compute(0, None)
        vector.apply(results)
        return results

    def compute(
        self, step: Step, batch: DivisibleBatch, number: int, vector: GradientVector | None = None
    ) -> Generator[Any, None, Values]:
        """Yield one part to the user's loop, and return its results other than gradients and buffers."""
        state = self._state
        self._additions = []
        self.computed_parts.add(number)
        # Reuse the last part of a short batch, because with local steps every shard needs a gradient.
        source = min(number, len(batch.sizes) - 1)
        data = self._load(step, batch, source)
        part = BatchPart(
            number=number,
            rows=batch.sizes[source],
            sizes=batch.sizes,
            state=copied(state.parts.get(number)),
            is_averaged=vector is not None,
            parameters=lambda: [*state.objects.tensors().parameters.values()],
        )
        step._current = part
        if vector is not None:
            part.sending = vector.sending
        with self.guard.examining(part):
            state.seed("part", self._seed, number)
            yield data
        step._current = None
        loss = sum(part.losses or [math.nan])
        weight = part.rows if part.weight is None else part.weight
        numbers = {"part": number, "loss": loss, "weight": weight, "rows": part.rows}
        return numbers | {"additions": self._additions, "state": copied(part.state)}

    def _load(self, step: Step, batch: DivisibleBatch, part: int) -> Any:
        if batch is not step._batch:
            return batch.load(part)
        data, used_in, versions = self._loaded_parts.get(part, (None, self._passes, []))
        if used_in == self._passes:
            # Load fresh data even when recomputing a part, because the loop may have changed the data in place.
            data = batch.load(part)
            versions = [(each, version_of(each)) for each in tensors_of(data)] if self._state.shards > 1 else []
        elif any(version_of(each) != version for each, version in versions):
            warn_once(log, CHANGED_BATCH_WARNING)
        self._loaded_parts[part] = data, self._passes, versions
        return data

    def divide(self, data: Iterable[Any], is_shared: bool) -> Iterator[Any]:
        """Yield this process's share of the batches. Without `is_shared`, it gets all of them, with the same result."""
        self.check_ended()
        position = self._state.position
        shards = self._state.shards if is_shared else 1
        if shards > 1 and isinstance(data, Iterator):
            raise RequestError(
                f"run.divide got a {type(data).__name__}, which can be read only once. After a failure, another "
                "process has to read it again: pass a DataLoader, a list or a number"
            )
        self.running = DIVIDE
        place = f"run.divide before step {position.number}{self._adopt_seed()}"
        seed = seed_of("divide", self._seed)

        def compute(shard: int, _out: LocalSum | None = None) -> Generator[Any, None, Values]:
            self._additions = []
            first = ""
            with closing(source_of(data, 1, seed)) as source:
                source.prefetch(lambda index: [0] if index % shards == shard else [])
                with self.guard.examining_validation() if shards > 1 else nullcontext():
                    for self._index, batch in enumerate(source):
                        first = first or batch.digest()
                        if self._index % shards == shard:
                            loaded = batch.load(0)
                            self._state.seed(seed, self._index)
                            yield loaded
            return {"additions": self._additions, "data": [first, self._index if first else 0]}

        if shards > 1:
            results = yield from self._rounds.run(place, compute)
        else:
            results = [(yield from compute(0))]
        if not all(all(map(is_same_data, each["data"], results[0]["data"])) for each in results):
            raise RequestError(f"the processes have different batches at {place}. Set the seed before a random split")
        self.guard.end_validation(shards == 1 or any(each["additions"] for each in results))
        self.apply(results)
        self.end()


def mean_loss(results: Iterable[Values]) -> float:
    """Return the weighted mean of the parts' losses; NaN if none has a weight."""
    counted = [each for each in results if each["weight"]]
    weight = sum(each["weight"] for each in counted)
    return float(sum(each["loss"] * (each["weight"] / weight) for each in counted)) if counted else math.nan
