"""An engine with honest workers in virtual time. Each worker has a fixed time for a shard and for a transfer."""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count
from random import Random

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.sum_tree import sum_tree

#: The engine takes the time 0 for "never".
START = 1000.0

#: Seconds for the statistics of a shard or for the first θ, on every machine.
LOAD_S = 0.02


@dataclass
class Machine:
    """A worker. A test may change its times while the job runs."""

    name: str
    #: Seconds for one shard on one process, and for θ or one sum on its link.
    compute_s: float = 0.1
    transfer_s: float = 0.01
    processes: int = 1
    accepts: frozenset[int] | None = None
    #: Seconds from joining to its first pull, and further seconds for its first gradient.
    start_s: float = 0.001
    compile_s: float = 0.0
    #: Seconds to read a shard that is not in `cache`. Reading reports its progress unless it hangs.
    read_s: float = 0.0
    cache: set[int] = field(default_factory=set)
    hangs: bool = False
    #: The link speed, processes and computing time that the worker reports. None means the true value.
    bytes_per_s: float = 0.0
    claimed_processes: int | None = None
    claimed_computing_s: float | None = None


class VirtualCluster:
    """A job in plain `sync`, which must not run out of steps.

    Args:
        slowdown: the factor for the computing time of a step, on every machine.
        noise: every time is multiplied by a random factor between 1 and 1 + `noise`.
    """

    def __init__(
        self,
        *machines: Machine,
        shards: int = 12,
        steps: int = 10**6,
        balance: str = "speed",
        noise: float = 0.0,
        slowdown: Callable[[int], float] = lambda _step: 1.0,
    ) -> None:
        job = Job.from_dict(
            {
                "task": {"use": "anything"},
                "data": {"source": "anywhere", "shards": shards},
                "train": {"steps": steps},
                "server": {"balance": balance},
            }
        )
        self.engine, self.now = Engine(job, BUILT_IN), START
        self._tree, self._noise, self._slowdown, self._rng = sum_tree(shards), noise, slowdown, Random(0)
        self.machines: dict[str, Machine] = {}
        self._queue: list[tuple[float, int, str, Iterator[float]]] = []
        self._numbers = count()
        #: When each round closed, and how many sums the last one had.
        self.rounds: list[float] = []
        self.sums = 0
        self.revoked: list[ev.Revoke] = []
        self.warnings: list[str] = []
        #: The worker that sent the first θ.
        self.initialiser = ""
        self._feed(ev.Tick())
        for machine in machines:
            self.join(machine)

    @property
    def counts(self) -> dict[str, int]:
        """The number of shards of each worker."""
        return {name: len(worker.shards) for name, worker in self.engine.workers.items()}

    def join(self, m: Machine, reconnects: bool = False) -> None:
        """Start a worker."""
        self.machines[m.name] = m
        processes = m.processes if m.claimed_processes is None else m.claimed_processes
        joined = ev.Joined(m.name, m.accepts, processes=processes, bytes_per_s=m.bytes_per_s)
        if reconnects:
            joined = joined._replace(read_shards=frozenset(m.cache), reading_s=m.read_s)
        self._feed(joined)
        self._start(m.name, self._begin(m))

    def announce(self, name: str) -> None:
        """Tell the engine that a worker is starting its process."""
        self._feed(ev.Starting(name))

    def restart_server(self) -> None:
        """Continue from a snapshot, without workers."""
        state = self.engine.state(self.now)
        assert state is not None
        self.engine = Engine.restored(self.engine.job, BUILT_IN, state, self.engine.term, self.now)
        self.machines.clear()
        self._queue.clear()

    def kill(self, name: str) -> None:
        """End a worker in the middle of its work."""
        del self.machines[name]
        self._feed(ev.Left(name, "killed", died=True))

    def run(self, seconds: float) -> int:
        """Let time pass, and return the number of rounds in it."""
        began, until = self.now, self.now + seconds
        while not self.engine.ended:
            tick_at = max(self.now, self.engine.next_deadline())
            self.now = min(tick_at, self._queue[0][0] if self._queue else until, until)
            if self.now == until:
                break
            if self.now == tick_at:
                # Heartbeats always arrive in time.
                for name in self.machines:
                    self._feed(ev.Heartbeat(name))
                self._feed(ev.Tick())
            else:
                _, _, name, actions = heapq.heappop(self._queue)
                if name in self.machines and (pause_s := next(actions, None)) is not None:
                    self._start(name, actions, pause_s * (1 + self._noise * self._rng.random()))
        assert not self.engine.ended, self.engine.reason
        return len(self.rounds) - bisect_right(self.rounds, began)

    def _start(self, name: str, actions: Iterator[float], after_s: float = 0.0) -> None:
        heapq.heappush(self._queue, (self.now + after_s, next(self._numbers), name, actions))

    def _feed(self, event: ev.Event) -> None:
        for effect in self.engine.handle(event, self.now):
            match effect:
                case ev.Grant():
                    self._start(effect.worker, self._turn(self.machines[effect.worker], effect))
                case ev.Apply():
                    self.rounds.append(self.now)
                    self.sums = len(effect.gradients)
                case ev.Revoke():
                    self.revoked.append(effect)
                case ev.Warn(text):
                    self.warnings.append(text)

    def _begin(self, m: Machine) -> Iterator[float]:
        yield m.start_s
        self._feed(ev.Pulled(m.name))

    def _read(self, m: Machine) -> Iterator[float]:
        for percent in range(1, 101):
            yield 1e9 if m.hangs else m.read_s / 100
            self._feed(ev.ReadAdvanced(m.name, m.read_s * percent / 100, percent == 100, percent * 10**6, 10**8))

    def _turn(self, m: Machine, grant: ev.Grant) -> Iterator[float]:
        """Do the assignments, and yield the seconds that each part takes."""
        assigned, (kind, _, term, step) = {a.shard: a for a in grant.assignments}, grant.assignments[0]
        if kind is ev.Kind.GRADIENT:
            yield m.transfer_s
        began = self.now
        if m.read_s and not m.cache.issuperset(assigned):
            m.cache.update(assigned)
            yield from self._read(m)
        each_s = m.compute_s * self._slowdown(step) if kind is ev.Kind.GRADIENT else LOAD_S
        yield each_s * -(-len(assigned) // m.processes)
        if kind is ev.Kind.GRADIENT and m.compile_s:
            yield m.compile_s
            m.compile_s = 0.0
        timing = ev.Timing(self.now - began if m.claimed_computing_s is None else m.claimed_computing_s, began)
        if kind is ev.Kind.STATISTICS:
            for shard, assignment in assigned.items():
                self._feed(ev.StatsReceived(m.name, shard, assignment.term, 100))
        elif kind is ev.Kind.INITIAL:
            yield m.transfer_s
            self.initialiser = m.name
            self._feed(ev.Initialised(m.name, 0, term))
        else:
            nodes = self._tree.cover(assigned)
            for first, size in nodes:
                yield m.transfer_s
                c, *rest = (
                    ev.GradientHeader(m.name, shard, assigned[shard].term, step, grant.version, 1, 1.0)
                    for shard in range(first, first + size)
                )
                self._feed(ev.Pushed((c._replace(summed_with=tuple(rest)),), (first, size) == nodes[-1], timing))
            return
        self._feed(ev.Pulled(m.name, timing))
