"""One simulated run: servers, workers and a client, their faults, and the guarantees that must hold."""

from __future__ import annotations

import asyncio
import gc
import json
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from random import Random
from typing import Any
from unittest.mock import patch

import grpc
import numpy as np

from paramserver.client.connection.status import Status
from paramserver.models.loading.access import Access
from paramserver.pull_push.session_thread import RANK_IN_USE_HEARTBEATS
from paramserver.server.controller.controller import Controller
from paramserver.server.engine.events import GradientHeader
from paramserver.server.engine.health import failures
from paramserver.server.follower.follower import Follower
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.partition.store import Store
from paramserver.server.partition.worker_session import MAX_QUEUED_ANSWERS
from paramserver.server.storage.wal import WriteAheadLog
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Busy, ModelError, ParamserverError
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.schema import Job, TrainSection
from paramserver.wire.job.states import enum_name
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.transport.framing import decode_server_message
from paramserver.wire.transport.shared_memory import SharedVectorWriter
from paramserver.worker.exchange.gradient import Gradient
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.program_session import ProgramSession
from paramserver.worker.reconnect import work
from paramserver.worker.session import WorkerSession
from tests.simulation.host import Host
from tests.simulation.ledger import GradientComputation, check_rows, header, loss, options_of, samples
from tests.simulation.loop import Clock, Process
from tests.simulation.network import Context, Network
from tests.simulation.oracle import Oracle, Undecided, Violation
from tests.simulation.program import LedgerProgram
from tests.simulation.real import MAX_LAG_VERSIONS, surroundings
from tests.simulation.scenario import Fault, Focus, Scenario, draw, focus_of
from tests.simulation.situations import Situations

#: Every job must end within this many simulated seconds after the last fault. Leases, keepalives and connection
#: attempts expire one after another, and then everything may have to be recomputed.
PATIENCE_S = 150.0

#: More events than any run needs. Exceeding it indicates a livelock.
MAX_EVENTS = 20_000


#: Faults after which a lease is lost and comes back, or a gradient is refused.
DISORDERLY = {"stop worker", "stop server", "part", "switch"}


def _current(jobs: Any) -> Any:
    """Return the controller of a first server, or the command runner of a follower; None if it has no job."""
    return None if jobs is None else jobs.controller if isinstance(jobs, JobManager) else jobs.runner


class World:
    """A run of one seed."""

    def __init__(self, seed: int, trace: Callable[[str], None] | None = None, focus: Focus | None = None) -> None:
        self.seed = seed
        self._trace = trace
        self._rng = Random(seed)
        self._focus = focus or focus_of(seed)
        self.scenario: Scenario = draw(self._rng, self._focus)
        self.situations = Situations()
        s = self.scenario
        self.clock = Clock()
        self.network = Network(self.clock, Random(seed + 1), s.latency_s, s.unreliable, self._focus.doubled)
        count = s.partitions
        self.hosts = [
            Host(self, n, count, self._rng, lambda: self._rng.expovariate(1 / s.disk_s)) for n in range(count)
        ]
        #: The address of the coordinator, which clients use.
        self._first = self.hosts[0]
        self._addresses = tuple(host.name for host in self.hosts)
        #: Identifies the last observed connection between the coordinator and its followers.
        self._led = b""
        #: How often the coordinator has connected to its followers.
        self._leads = 0
        self.oracles: dict[str, Oracle] = {}
        self._workers: dict[int, Process] = {}
        self._names: dict[int, str] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._slow: dict[int, float] = {}
        self._worker_count = 0
        #: The site or the rank of each worker; 0 if the job has neither.
        self._site_of: dict[int, int] = {}
        #: The job that the client is submitting or watching. The workers of a program take part only in that job.
        self._job_id, self._job = "job 1", s.jobs[0]
        self._client = Process("client", self.clock, lambda: 0.0)
        self._dead_processes: list[Process] = []
        #: If not 0, switch the policy as soon as a round is open.
        self._switch_in_round = 0
        #: Workers whose next computation fails. The affected job may fail.
        self._failing_workers: set[int] = set()
        self._jobs_with_failures: set[str] = set()
        #: These hosts lose power right after the next acknowledgement to the client or a worker.
        self._power_cut_hosts: list[Host] = []
        #: Whether no fault could justify assigning the same work twice on the same stream.
        self._is_orderly = not s.unreliable and not {f.kind for f in s.faults} & DISORDERLY
        self._asked: set[tuple[object, ...]] = set()
        #: The violations found so far.
        self.broken: list[str] = []
        self._calm = False
        self._finished = False
        self.events = 0

    def run(self) -> None:
        """Run until all jobs have ended.

        Raises:
            Violation: if a promise is broken.
            Undecided: if the job cannot end by itself.
        """
        s = self.scenario
        store = type("ObservedStore", (_ObservedStore,), {"world": self})
        engine = self.situations.engine_class()
        rng = Random(self.seed + 2)
        # If messages are reordered, valid pushes can look invalid.
        bad_pushes = patch.object(failures, "MAX_BAD_PUSHES", 1 << 30 if s.unreliable else failures.MAX_BAD_PUSHES)
        with (
            bad_pushes,
            surroundings(self.clock, self.network, rng, s.chunk_bytes, store, engine, lambda: self._job_id),
        ):
            # Garbage collection finalizes coroutines at times that the seed does not determine.
            collects = gc.isenabled()
            gc.disable()
            try:
                self._begin()
                self._go()
                self._end()
            finally:
                if collects:
                    gc.enable()
                hosts = [process for host in self.hosts for process in (*host.dead_processes, host.process)]
                for process in [*self._dead_processes, *self._workers.values(), self._client, *hosts]:
                    if process is not None:
                        process.clean_up()

    def tell(self, text: str) -> None:
        """Write a line of the trace."""
        if self._trace is not None:
            self._trace(f"{self.clock.now - 1000.0:10.4f}  {text}")

    def _begin(self) -> None:
        start = self.clock.now
        if self._trace:
            self.tell(self.scenario.describe)
        for host in self.hosts:
            host.start()
        for _ in range(self.scenario.workers):
            self._start_worker()
        self._by_client(self._drive())
        for fault in self.scenario.faults:
            self.clock.at(start + fault.at, None, lambda fault=fault: self._inject(fault))
        self.clock.at(start + self.scenario.calm_at, None, self._end_faults)

    def _go(self) -> None:
        # If the network delays some messages by a whole lease, workers keep losing their shards, and with them whole
        # sums. Jobs must still end, but they take longer.
        loses_leases = any(job.server.lease_s <= 10 * self.scenario.latency_s for job in self.scenario.jobs)
        patience_s = PATIENCE_S * (2 if loses_leases else 1)
        deadline = self.clock.now + self.scenario.calm_at + patience_s
        clock = self.clock
        while not self._finished:
            process = clock.step()
            self.events += 1
            if process is not None:
                if self.broken:
                    raise Violation(self.broken[0])
                if process.errors:
                    raise Violation(f"{process.name}: {process.errors[0]}")
                for host in self.hosts:
                    if process is host.process:
                        self._look(host)
            if clock.now > deadline or self.events > MAX_EVENTS:
                if self._has_nothing_in_common:
                    raise Undecided(self._why())
                raise Violation(f"no end {patience_s:g} s after the last fault ({self.events} events): {self._why()}")

    @property
    def _has_nothing_in_common(self) -> bool:
        is_corrupted = any(oracle.corrupted for oracle in self.oracles.values())
        return is_corrupted and self._jobs is not None and "nothing was deleted" in self._jobs.wait_reason

    def _end(self) -> None:
        """Kill servers once more, to check that a reported end is durable."""
        if self._first.process is None:
            return
        job = self.scenario.jobs[-1]
        leads = self._leads
        victims = self._victims(self._rng.randrange(1 << 16))
        power = self._rng.random() < 0.5
        for host in victims:
            host.kill(power)
        for host in victims:
            host.start()
        if job.server.durability == "none":
            return
        for _ in range(200 if len(self.hosts) == 1 else MAX_EVENTS):
            process = self.clock.step()
            if process is self._first.process and self._jobs is not None:
                self._look(self._first)
                if len(self.hosts) == 1 or self._leads > leads:
                    break
        if self._jobs is None or self._jobs.controller is None:
            raise Violation("the last job is gone")

    def _victims(self, number: int) -> list[Host]:
        """Choose one server, or all of several."""
        chosen = number // 7 % (len(self.hosts) + 1)
        return self.hosts if chosen == len(self.hosts) else [self.hosts[chosen]]

    def _why(self) -> str:
        if self._jobs is None or self._jobs.controller is None:
            return "the server has no job"
        engine = self._jobs.controller.engine
        waits = "; ".join(wait.reason for wait in engine.waits(self.clock.now))
        waits += self._jobs.wait_reason
        return f"phase {engine.phase}, clocks {engine.clocks}, version {engine.version}; {waits}"

    # The servers.

    @property
    def _jobs(self) -> JobManager | None:
        return self._first.decides

    def server_started(self, host: Host) -> None:
        self.tell(f"{host.name} starts{self._describe_run(host)}")
        if len(self.hosts) == 1:
            self._check_start()

    def server_died(self, host: Host) -> None:
        if host is self._first:
            for oracle in self.oracles.values():
                oracle.server_died()
        # With a log, acknowledged gradients could not be recovered from an older snapshot that the log does not
        # continue.
        logs = any(job.server.durability == "log" for job in self.scenario.jobs)
        if host.corrupts_snapshot and not logs and host.flip_newest():
            for oracle in self.oracles.values():
                oracle.disk_corrupted()

    def server_ended(self, host: Host) -> None:
        """Require what a server had in memory to be durable, since it has stopped without reporting a loss."""
        runner = host.jobs.runner if isinstance(host.jobs, Follower) else None
        # With the log, a follower may have updates that were promised to no worker.
        if runner is not None and not runner.engine.ended and runner.wal is None:
            self.oracles[runner.job_id].promise_version(runner.engine.version)
        jobs = host.decides
        if jobs is not None and jobs.controller is not None and jobs.followers.all_connected and not self._disk_failed:
            run = jobs.controller
            if run.engine.phase in ("train", "done", "stopped"):
                self.oracles[run.job_id].promise_version(run.engine.version)

    @property
    def _disk_failed(self) -> bool:
        """Return whether a server has reported a failed write."""
        return any(host.disk_failed_since_boot for host in self.hosts)

    def _check_start(self) -> None:
        """Once all servers are running, check that everything acknowledged was restored."""
        jobs = self._jobs
        assert jobs is not None
        run = jobs.controller
        submitted = [oracle for oracle in self.oracles.values() if oracle.submitted]
        if not submitted or not submitted[-1].survives:
            return
        if run is None:
            raise Violation("a job that was accepted is gone")
        oracle = self.oracles[run.job_id]
        if list(self.oracles.values()).index(oracle) < list(self.oracles.values()).index(submitted[-1]):
            raise Violation(f"job {run.job_id} came back in place of a later one")
        if run.job.train not in oracle.policies and not oracle.corrupted:
            raise Violation(f"the policy is {run.job.train}, promised was one of {oracle.policies}")
        if run.inbox.closed_by is not None:
            # The job has ended and its parameters are gone. That is allowed after the next job was submitted.
            is_last = oracle is list(self.oracles.values())[-1]
            if not oracle.corrupted and is_last and run.engine.phase != "failed":
                raise Violation(f"what was promised to be kept is gone: {run.inbox.closed_by}")
        elif run.store is not None:
            oracle.started(run.store.version)
        elif oracle.promised_version:
            raise Violation(f"came back without θ, version {oracle.promised_version} was promised to be kept")
        if oracle.promised_end is not None and oracle.promised_end != (run.engine.phase, run.engine.version):
            raise Violation(f"the job ended with {oracle.promised_end}, and came back{self._describe_run(self._first)}")

    def _describe_run(self, host: Host) -> str:
        if (run := _current(host.jobs)) is None:
            return ""
        engine = run.engine
        return f" with job {run.job_id}, phase {engine.phase}, version {engine.version}, clocks {engine.clocks}"

    def _promise_when_written(self, oracle: Oracle, version: int) -> None:
        """Require a version to be durable once the disk operations before the message have finished."""
        server = self._first.process
        assert server is not None

        def promise() -> None:
            if server.alive:
                oracle.promise_version(version)
                self._cut_pending_power()

        if server.io_time <= self.clock.now:
            oracle.promise_version(version)
        # A server that is killed before then has promised nothing.
        self.clock.at(max(server.io_time, self.clock.now), None, promise)

    def _number_of(self, context: Context) -> int:
        worker = context.processes[0]
        return next(number for number, process in self._workers.items() if process is worker)

    def work_goes_out(self, message: bytes, context: Context) -> None:
        number = self._number_of(context)
        work = decode_server_message(message)[0].work
        assert self._jobs is not None
        assert self._jobs.controller is not None
        oracle = self.oracles[self._jobs.controller.job_id]
        for assignment in work.assignments:
            if assignment.kind == pb.Assignment.KIND_GRADIENT:
                oracle.assigned(assignment.shard, assignment.term, assignment.step, number)
                asked = (context.number, assignment.shard, assignment.term, assignment.step, work.version)
                if self._is_orderly and asked in self._asked:
                    what = f"step {assignment.step} of shard {assignment.shard}"
                    self.broken.append(f"the server asks worker {number} twice for {what}")
                self._asked.add(asked)
                if self._trace:
                    what = f"step {assignment.step} of shard {assignment.shard} at version {work.version}"
                    self.tell(f"server asks worker {number} for {what}, term {assignment.term}")

    def acknowledgement_goes_out(self, message: bytes) -> None:
        """Require an acknowledged gradient to be durable, with everything that was applied before it."""
        c = decode_server_message(message)[0].acknowledged
        assert self._jobs is not None
        assert self._jobs.controller is not None
        run = self._jobs.controller
        oracle = self.oracles[run.job_id]
        if oracle.shape.updates and not oracle.shape.has_data(c.shard, c.step):
            return
        version = oracle.version_with(c.shard, c.step)
        if run.job.server.durability == "log":
            self._promise_when_written(oracle, min(version, oracle.logged_version))

    def _look(self, host: Host) -> None:
        """Check what must hold after every event of a server."""
        jobs = host.jobs
        if jobs is None:
            return
        self.situations.look(host.number, jobs)
        for session in jobs.sessions.values():
            if len(session._outbox) > MAX_QUEUED_ANSWERS + MAX_LAG_VERSIONS:
                raise Violation(f"{len(session._outbox)} answers wait for worker {session.name}")
        if isinstance(jobs, JobManager):
            self._look_at_lead(jobs)
            if not jobs.followers.all_connected:
                # The servers are still agreeing on where the next run begins.
                return
        run = _current(jobs)
        if run is None or run.store is None:
            return
        oracle = self.oracles[run.job_id]
        engine = run.engine
        part = oracle.parts[host.number]
        # The coordinator's engine has decided on an update, but has not sent the command yet.
        ahead = engine.version - run.store.version
        if not 0 <= ahead <= (isinstance(run, Controller) and bool(run.remotes)) or run.store.version != part.version:
            raise Violation(f"engine at {engine.version}, store at {run.store.version}, θ at {part.version}")
        if isinstance(jobs, Follower):
            first = self._jobs
            # Until the servers agree on where to begin, the coordinator still has the previous run.
            is_led = (
                isinstance(first, JobManager) and first.followers.all_connected and first.cluster == jobs.cluster != b""
            )
            if (
                is_led
                and first is not None
                and first.controller is not None
                and engine.version > first.controller.engine.version
            ):
                raise Violation(f"{host.name} is at {engine.version}, nobody ordered that")
            return
        if isinstance(run.wal, WriteAheadLog) and run.job.train.mode != "sync":
            behind = run.wal._promised - run.wal.durable
            if behind > MAX_LAG_VERSIONS + len(engine.shards):
                raise Violation(f"training is {behind} versions ahead of the disk, allowed are {MAX_LAG_VERSIONS}")
        if len(engine.barrier.arrived) > len(engine.shards):
            raise Violation(f"{len(engine.barrier.arrived)} gradients are in a round of {len(engine.shards)} shards")
        if self._switch_in_round and engine.barrier.arrived:
            number, self._switch_in_round = self._switch_in_round, 0
            self._by_client(self._switch(number))

    def _look_at_lead(self, jobs: JobManager) -> None:
        if jobs.followers.all_connected and jobs.cluster != self._led:
            self._led = jobs.cluster
            self._leads += 1
            self.tell(f"all servers are connected{self._describe_run(self._first)}")
            self._check_start()
        run = jobs.controller
        if run is not None:
            # Only current leases may have gradients that some servers lack. Ended leases must be forgotten.
            most = 2 * len(run.engine.shards)
            incomplete, where = len(run.pending._arrivals._here), sum(map(len, run.pending._arrivals._holders.values()))
            if max(incomplete, where, len(run.pending._arrivals._complete)) > most:
                raise Violation(f"{incomplete} gradients wait for other servers")

    # The workers.

    @property
    def _has_ranks(self) -> bool:
        return self._job.program is not None and self._job.program.has_ranks

    @property
    def _sites(self) -> range:
        """The sites or the ranks. Each needs its own worker."""
        return range(self._job.data.shards if self._has_ranks else self._job.data.sites or 1)

    def _start_worker(self, site: int | None = None) -> None:
        """Start a worker, by default at one of the sites with the fewest workers."""
        self._worker_count += 1
        number = self._worker_count
        taken = {self._names[other] for other in self._workers}
        seat = next(seat for seat in range(len(taken) + 1) if f"w{seat}" not in taken)
        is_program = self._job.program is not None
        name = f"w{seat}" if self.scenario.keeps_names and not is_program else f"w{number}"
        if site is None:
            # The last site comes first, so that the order of arrival is not the order of the shards.
            site = min(reversed(self._sites), key=[self._site_of[other] for other in self._workers].count)
        self._site_of[number] = site
        site_name = f"site {site}" if self.scenario.jobs[0].data.sites else ""
        process = Process(f"worker {number}", self.clock, lambda: self._rng.expovariate(1 / self.scenario.compute_s))
        self._workers[number], self._names[number] = process, name
        self._slow[number] = 1.0
        session = self._program_session(number) if is_program else self._worker_session(number, site_name)
        self.tell(f"worker {number} starts as {name} {site_name}")

        async def main() -> None:
            try:
                # With so few workers, the interval of heartbeats is one second.
                await work(lambda: self._addresses, session, 1e9, RANK_IN_USE_HEARTBEATS if is_program else None)
            except ParamserverError as error:
                self.tell(f"worker {number} gives up: {error}")
                is_rank_taken = self._has_ranks and isinstance(error, Busy)
                if not self.scenario.unreliable and not is_rank_taken:
                    process.errors.append(f"gives up: {error!r}")
            self.clock.at(self.clock.now, None, lambda: self._worker_exits(number))

        self._tasks[number] = process.start(main())
        self._tasks[number].add_done_callback(_retrieve(process))

    def _worker_session(self, number: int, site_name: str) -> WorkerSession:
        name, site = self._names[number], self._site_of[number]
        worker_session = _AcknowledgedSession(
            WorkerIdentity(name, site=site_name, instance=number, acknowledge=True),
            compute=self._compute_of(number),
            access=Access.unrestricted(objects={"site": site}),
        )
        worker_session.runner.processes = self._rng.choice((1, 1, 2, 3))
        if self._focus.together and self._rng.random() < self._focus.together:
            worker_session.runner.last_step_s = 0.0
        return worker_session

    def _program_session(self, number: int) -> ProgramSession:
        job_id, job, process = self._job_id, self._job, self._workers[number]
        rank = self._site_of[number] if self._has_ranks else None

        def on_give_back(given: pb.Assignment) -> None:
            self._asked = {asked for asked in self._asked if asked[1:4] != (given.shard, given.term, given.step)}

        def on_end() -> None:
            process.start(self._poll(process, job_id)).add_done_callback(_retrieve(process))

        computation = GradientComputation(job, Access.unrestricted(objects={"site": 0}))
        program = LedgerProgram(computation, self._compute_of(number), rank, self._rng, on_give_back, on_end)
        accepts, acknowledge = () if rank is None else (rank,), job.train.mode != "sync"
        identity = WorkerIdentity(
            self._names[number], accepts, acknowledge=acknowledge, program=job_id, instance=number
        )
        return ProgramSession(identity, program.init(), program)

    async def _poll(self, process: Process, job_id: str) -> None:
        """Ask whether a program may leave its loop. If it may, the result must be durable."""
        request = pb.PollProgramRequest(job_id=job_id, shards=range(self.oracles[job_id].job.data.shards))
        try:
            async for reply in self.network.call(process, self._first.name, "PollProgram", request):
                if reply.state in (pb.JOB_STATE_DONE, pb.JOB_STATE_STOPPED) and reply.clocks:
                    self.tell(f"{process.name}: the result of {job_id} is saved")
                    clocks = tuple(reply.clocks[shard] for shard in request.shards)
                    self.oracles[job_id].program_ended(enum_name(pb.JobState, reply.state), clocks)
                    self._cut_pending_power()
        except grpc.aio.AioRpcError as error:
            self.tell(f"{process.name}: poll: {error.code().name}: {error.details()}")

    def _replace_programs(self) -> None:
        """Replace the workers of the previous job with those of the current one."""
        for number in sorted(self._workers):
            self._kill_worker(number)
        for _ in self._sites if self._has_ranks else range(self.scenario.workers or 1):
            self._start_worker()

    def _worker_exits(self, number: int) -> None:
        if number in self._workers:
            self._kill_worker(number)
            if self._calm:
                self._start_missing_workers()

    def _start_missing_workers(self) -> None:
        """Make sure that every shard has a worker that can read it."""
        for site in sorted({*self._sites} - {self._site_of[number] for number in self._workers}):
            self._start_worker(site)

    def _compute_of(self, number: int) -> Any:
        process = self._workers[number]

        async def compute(
            computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, _out: dict[str, Array]
        ) -> Gradient:
            shape = computation.shape
            oracle = self.oracles[f"job {shape.number}"]
            if shard // computation.job.data.shards_per_site != computation.site:
                raise Violation(f"a worker of site {computation.site} computes shard {shard}")
            held = shape.flat(theta)
            versions = oracle.versions_of(held)
            await asyncio.sleep(self._rng.expovariate(1 / self.scenario.compute_s) * self._slow[number])
            if number in self._failing_workers:
                self._failing_workers.discard(number)
                self._jobs_with_failures.add(f"job {shape.number}")
                raise ModelError("sick")
            if shape.flat(theta).tobytes() != held.tobytes():
                raise Violation("θ changed under a worker's hands")
            count = samples(shard, step)
            parts = shape.cut(held)
            sums = [header(shape, p, v, shard, step, number) for p, v in zip(parts, versions, strict=True)]
            arrays = shape.layout.views(np.concatenate(sums) / count)
            if computation.tables:
                # The row of the last gradient stays as it is.
                arrays["rows"] = np.array([[-1.0 / count], [0.0]])
            return Gradient(loss(shape, parts[0], shard, step), arrays, count)

        async def watched(*arguments: Any) -> Gradient:
            try:
                return await compute(*arguments)
            except Violation as violation:
                # The worker would only report it as a failure and keep running.
                process.errors.append(repr(violation))
                raise

        return watched

    def _kill_worker(self, number: int) -> None:
        process = self._workers.pop(number)
        self.tell(f"worker {number} is gone")
        process.kill()
        self._dead_processes.append(process)

    # The client.

    def _promised(self, what: str) -> None:
        """Handle an acknowledgement to the client."""
        self.tell(f"client: {what}")
        self._cut_pending_power()

    def _cut_pending_power(self) -> None:
        """Cut the power of the hosts that were waiting for an acknowledgement."""
        hosts, self._power_cut_hosts = self._power_cut_hosts, []
        for host in hosts:
            host.kill(power=True)
            host.start_in(0.1)

    def _by_client(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._client.start(coroutine).add_done_callback(_retrieve(self._client))

    async def _drive(self) -> None:
        for number, job in enumerate(self.scenario.jobs, start=1):
            job_id = f"job {number}"
            oracle = self.oracles[job_id] = Oracle(job, self.broken)
            self._job_id, self._job = job_id, job
            if job.program is not None and number > 1:
                self.clock.at(self.clock.now, None, self._replace_programs)
            while True:
                await self._submit(number)
                oracle.submitted = True
                self._promised(f"{job_id} is accepted")
                if await self._watch(job_id, oracle):
                    break
                # The job was not durable, and the server died.
                oracle.submitted = False
        self._finished = True

    async def _submit(self, number: int) -> None:
        text = self._job.to_json()
        if self._job.program is None:
            await self._ask("Submit", pb.SubmitRequest(job_id=self._job_id, job_json=text))
        else:
            await self._ask("OpenProgram", pb.OpenProgramRequest(name=f"run-{number}", job_json=text, finished_ok=True))

    def _call(self, method: str, request: Any) -> AsyncIterator[Any]:
        return self.network.call(self._client, self._first.name, method, request)

    async def _ask(self, method: str, request: Any) -> Any:
        """Call until there is an answer."""
        while True:
            try:
                async for reply in self._call(method, request):
                    return reply
            except grpc.aio.AioRpcError as error:
                self.tell(f"client: {method}: {error.code().name}: {error.details()}")
            await asyncio.sleep(0.2)

    async def _watch(self, job_id: str, oracle: Oracle) -> bool:
        """Watch a job to its end; False if it is gone."""
        step = 0
        while True:
            try:
                # By its id: if the end of the previous job was not saved, that job trains again first.
                async for reply in self._call("Watch", pb.WatchRequest(job_id=job_id, after_step=step)):
                    status = Status(reply.status)
                    if status.job_id != job_id:
                        raise Violation(f"{status.job_id or 'no job'} is in the place of {job_id}")
                    for point in reply.points:
                        if point.step != step + 1:
                            raise Violation(f"a watcher sees step {point.step} after {step}")
                        step = point.step
                    if status.state in ("done", "failed", "stopped") and not reply.points:
                        self._check_end(status, oracle)
                        return True
            except grpc.aio.AioRpcError as error:
                # The code of `JobLost`.
                if error.code() is grpc.StatusCode.OUT_OF_RANGE:
                    if oracle.survives:
                        raise Violation("a job that was accepted is gone") from None
                    return False
            await asyncio.sleep(0.1)

    def _check_end(self, status: Status, oracle: Oracle) -> None:
        self.tell(f"client: {status.job_id} is {status.state}: {status.reason}")
        if status.state == "failed":
            # Without durability, the job fails when any of several servers is lost.
            is_lost = not oracle.survives and self._leads > 1 and "nothing of the job is kept" in status.reason
            if status.job_id not in self._jobs_with_failures and not is_lost:
                raise Violation(f"the job failed: {status.reason}")
            return
        if oracle.survives and not self._disk_failed:
            oracle.promise_end(status.state, status.version)
        run = self._jobs.controller if self._jobs is not None else None
        if run is not None and run.job_id == status.job_id and run.engine.ended and not oracle.corrupted:
            columns = run.history.columns()
            oracle.ended(status.state, columns["step"].tolist(), columns["loss"].tolist())
            if run.job.data.validation and status.state == "done":
                self._check_best(run, oracle)
            elif run.job.has_final_loss and not run.engine.is_loss_recent and oracle.survives:
                oracle.final_loss(run.engine.loss, [part.thetas[run.engine.version] for part in oracle.parts])

    def _check_best(self, run: Controller, oracle: Oracle) -> None:
        runs = [_current(host.jobs) for host in self.hosts]
        stores = [each.store for each in runs if each is not None]
        if len(stores) < len(self.hosts) or not (oracle.survives or len(self.hosts) == 1):
            # A server is down, or the job did not wait for the last command.
            return
        kept = [store.best.theta for store in stores if store is not None and store.best is not None]
        validations = [(each.version, each.loss) for each in run.history.validations]
        if len(kept) < len(stores):
            raise Violation(f"{len(kept)} of {len(stores)} servers keep the best θ")
        if run.job.has_final_loss and not run.engine.is_loss_recent:
            oracle.final_loss(run.engine.loss, kept)
        best = run.engine.validation.state.best_version
        if run.job.data.sites:
            oracle.validated_in_parts(validations, best, kept, run.engine.test_scores["loss"])
        elif run.job.task.options["divided"]:
            oracle.validated_in_parts(validations, best, kept, None)
        else:
            oracle.validated(validations, best, kept)

    async def _checkpoint(self) -> None:
        if not self.oracles:
            return
        oracle = list(self.oracles.values())[-1]
        # The answer does not say which job it is about.
        is_sure = oracle.submitted
        try:
            async for reply in self._call("Snapshot", pb.SnapshotRequest()):
                if is_sure:
                    oracle.promise_version(reply.version)
                self._promised(f"checkpoint of version {reply.version}")
        except grpc.aio.AioRpcError as error:
            self.tell(f"client: checkpoint: {error.code().name}: {error.details()}")

    async def _export(self) -> None:
        theta, version, job_id = b"", 0, ""
        try:
            async for reply in self._call("Pull", pb.PullRequest()):
                payload = b"" if reply.HasField("rows") else reply.payload
                theta, version, job_id = theta + payload, reply.version or version, reply.job_id or job_id
        except grpc.aio.AioRpcError as error:
            self.tell(f"client: export: {error.code().name}: {error.details()}")
            return
        oracle = self.oracles[job_id]
        oracle.exported(version, np.frombuffer(theta))
        if oracle.job.server.durability == "log":
            oracle.promise_version(min(version, oracle.logged_version))
        self._promised(f"θ of version {version}")

    async def _stop_job(self) -> None:
        try:
            async for _ in self._call("Stop", pb.StopRequest(reason="asked to")):
                self.tell("client: the job is stopped")
        except grpc.aio.AioRpcError as error:
            self.tell(f"client: stop: {error.code().name}: {error.details()}")

    async def _switch(self, number: int) -> None:
        if not self.oracles or len(self.scenario.jobs) > 1:
            return
        (oracle,) = self.oracles.values()
        job = oracle.job
        if job.optimizer.momentum:
            return
        rng, count = Random(number), job.data.sites or job.data.shards
        changes: dict[str, Any] = {
            "mode": rng.choice(("sync", "ssp", "async")),
            "backup_workers": -rng.randint(0, count) % count,
            "staleness": rng.randint(0, 2),
            "max_delay": rng.choice((0, 1, 3)),
        }
        if oracle.shape.updates:
            changes |= {"mode": "async", "max_delay": 0 if job.train.weighted else changes["max_delay"]}
        after = TrainSection(**{**job.train.model_dump(), **changes})
        oracle.switching(after, self.clock.now)
        try:
            async for reply in self._call("Set", pb.SetRequest(changes_json=json.dumps(changes))):
                told = Job.from_json(reply.job_json).train
                if told not in oracle.policies and not oracle.corrupted:
                    raise Violation(f"after a switch to {after} the server has {told}")
                if oracle.survives and not self._disk_failed:
                    oracle.switched(after, self.clock.now)
                self._promised(f"policy is {changes}")
        except grpc.aio.AioRpcError as error:
            self.tell(f"client: switch: {error.code().name}: {error.details()}")

    # The faults.

    def _inject(self, fault: Fault) -> None:
        now, workers = self.clock.now, sorted(self._workers)
        host = self.hosts[fault.number // 7 % len(self.hosts)]
        worker = workers[fault.number % len(workers)] if workers else 0
        if self._trace:
            self.tell(f"fault: {fault.kind} ({fault.number}) for {fault.duration_s:.2f} s")
        match fault.kind:
            case "kill server" | "cut power":
                for victim in self._victims(fault.number):
                    if victim.process is not None:
                        victim.kill(fault.kind == "cut power")
                        victim.start_in(fault.duration_s)
            case "kill server while it writes" | "cut power while it writes":
                host.trap = fault.number % 20, fault.kind.startswith("cut")
            case "end server":
                host.end()
            case "stop server":
                self._stop(host.process, fault.duration_s)
            case "kill worker" if workers:
                self._kill_worker(worker)
                self.clock.at(now + fault.duration_s, None, self._start_worker)
            case "stop worker" if workers:
                self._stop(self._workers[worker], fault.duration_s * 3)
            case "slow worker" if workers:
                self._slow[worker] = 20.0
            case "part":
                one, other = self._ends_of_a_cut(fault.number)
                if one is not None and other is not None:
                    self.network.part(one, other)
                    pair = frozenset((one.name, other.name))
                    self.clock.at(now + fault.duration_s * 5, None, lambda: self.network.heal(pair))
            case "reset" if self.network.connections:
                self.network.connections[fault.number % len(self.network.connections)].reset()
            case "join":
                self._start_worker()
            case "leave" if workers:
                self._tasks[worker].cancel()
                self._workers[worker].wake()
            case "fail disk":
                host.disk_fails = True
                self.clock.at(now + fault.duration_s, None, lambda: setattr(host, "disk_fails", False))
            case "cut power after a promise":
                self._power_cut_hosts = self._victims(fault.number)
                if fault.number % 2:
                    self._by_client(self._checkpoint())
            case "rot":
                host.corrupts_snapshot = True
            case "export":
                self._by_client(self._export())
            case "checkpoint":
                self._by_client(self._checkpoint())
            case "switch" if fault.number % 2:
                self._switch_in_round = fault.number
            case "switch":
                self._by_client(self._switch(fault.number))
            case "stop job":
                self._by_client(self._stop_job())
            case "sicken worker" if workers:
                self._failing_workers.add(worker)

    def _ends_of_a_cut(self, number: int) -> tuple[Process | None, Process | None]:
        """Choose two processes that talk to each other."""
        first, *followers = [host.process for host in self.hosts]
        workers = [self._workers[number] for number in sorted(self._workers)]
        pairs = [(first, other) for other in (self._client, *workers, *followers)]
        pairs += [(follower, worker) for follower in followers for worker in workers]
        return pairs[number % len(pairs)]

    def _stop(self, process: Process | None, seconds: float) -> None:
        if process is None or process.stopped:
            return
        process.stop()
        self.network.stopped(process)
        self.clock.at(self.clock.now + seconds, None, process.resume)

    def _end_faults(self) -> None:
        self.tell("all is well from now on")
        self._calm = True
        self._power_cut_hosts = []
        for host in self.hosts:
            host.trap, host.disk_fails, host.corrupts_snapshot = None, False, False
        self.network.heal()
        self.network.unreliable = False
        for connection in list(self.network.connections) if self.scenario.unreliable else []:
            connection.reset()
        for process in [*(host.process for host in self.hosts), *self._workers.values()]:
            if process is not None and process.stopped:
                process.resume()
        for number in self._slow:
            self._slow[number] = 1.0
        for host in self.hosts:
            if host.process is None:
                host.start()
        self._failing_workers.clear()
        if self._jobs_with_failures:
            # A worker that has failed gets no more work from its job.
            for site in self._sites:
                self._start_worker(site)
        self._start_missing_workers()


class _AcknowledgedSession(WorkerSession):
    """Ignores acknowledgements. A simulated worker asks for them only to show the oracle what must be durable."""

    async def on_message(self, message: pb.TrainResponse, payload: memoryview) -> None:
        if not message.HasField("acknowledged"):
            await super().on_message(message, payload)


class _ObservedStore(Store):
    """The real store, with checks."""

    world: World

    def __init__(
        self, job: Job, methods: Methods, layout: Layout, theta: Any, total_steps: int, tables: Any = None
    ) -> None:
        super().__init__(job, methods, layout, theta, total_steps, tables)
        self._oracle = self.world.oracles[f"job {options_of(job)['number']}"]
        self._train = job.train
        self._host = self.world.hosts[layout.start // self._oracle.shape.size]
        jobs = self._host.jobs
        self._lead = b"" if jobs is None else jobs.cluster
        if isinstance(theta, SharedVectorWriter):
            self._oracle.begun(self._host.number, self.theta)

    def change_settings(self, job: Job, keeps_gradients: bool = False) -> None:
        super().change_settings(job, keeps_gradients)
        self._train = job.train

    def restore(self, version: int, optimizer_state: Any) -> None:
        super().restore(version, optimizer_state)
        self._oracle.restored(self._host.number, version, self.theta)
        self._check_rows()

    def apply(
        self,
        version: int,
        step: int,
        gradients: Sequence[GradientHeader],
        squares: float | None = None,
        noise: Any = None,
        weight: float = 1.0,
    ) -> float | None:
        norm = super().apply(version, step, gradients, squares, noise, weight)
        jobs, gradients = self._host.jobs, [each for c in gradients for each in (c, *c.summed_with)]
        if (current := _current(jobs)) is None or current.store is not self:
            # The log is being replayed by a run that has no workers yet.
            self._oracle.restored(self._host.number, version, self.theta)
            self._check_rows()
            return norm
        if self.world._trace:
            named = [(c.shard, c.step) for c in gradients]
            self.world.tell(f"{self._host.name}: version {version} of {named}")
        self._oracle.updated(self._host.number, self._lead, version, gradients, self.theta, self._train)
        self._check_rows()
        return norm

    def _check_rows(self) -> None:
        if self.tables is not None:
            wrong = check_rows(self._oracle.shape, self.theta, self.tables)
            if wrong:
                raise self._oracle._broken(wrong)


def _retrieve(process: Process) -> Callable[[asyncio.Task[None]], None]:
    def look(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            process.errors.append(repr(task.exception()))

    return look
