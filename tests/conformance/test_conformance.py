"""Every feature gives the same bits for every transport and number of servers, also if a process is killed.

A cell is a feature of `conformance.table` in one setup: the transport is `grpc`, `stream` or `shm`, and θ is on 1, 2 or
3 servers. Every feature runs in all nine setups. The fault rotates with the feature and the setup: none, a killed
server or a killed worker, each after a snapshot and a few more steps. So every feature meets each fault three times,
and every setup meets each fault with a third of the features. The server that is killed rotates too. `.ci/run` runs
one cell of each feature, and `make test-all` all of them.

`REFUSED` lists the cells that the product refuses. They pass only if they are refused with the listed message.

The reference is the same job on one worker and one server, without sockets, files or partitions. Each cell must match
it in the hashes of the last and the best θ, the scores of all validations, and the version, clocks, samples, loss and
staleness histogram of the status.

Every feature that needs no model on the server also runs as a program, through `ps.connect`, with the same reference.
It runs once with each transport, and once with each number of servers.
"""

from __future__ import annotations

import asyncio
import functools
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from itertools import cycle, product
from pathlib import Path

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from paramserver.pull_push.connection import Connection
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.health.result_warnings import NO_BETTER_THAN_CONSTANT
from paramserver.server.jobs import followers
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.repartition import repartition
from paramserver.snapshots.table_files import whole_theta
from paramserver.training.in_process.client import LocalStream
from paramserver.wire.errors import JobError
from paramserver.wire.tensors.codecs import codec_named
from paramserver.wire.tensors.embeddings import Table
from paramserver.wire.tensors.layout import Array, Layout, theta_sha256
from paramserver.wire.tensors.partitions import divide
from paramserver.worker import reconnect
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange import servers
from paramserver.worker.exchange.gradient import Gradient
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.session import WorkerSession
from tests.conformance.one_loop import Killed, OneLoop, Outcome
from tests.conformance.programs import ModelProgram, ProgramLoop, suits_a_program
from tests.conformance.table import FEATURES, REFUSED, SHARDS, STEPS, Feature, make_job
from tests.support.server.in_process import Training, at_once, read_snapshots
from tests.support.workloads.models import ACCESS, SITES, Odd

Theta = dict[str, Array]

SETUPS = list(product(("grpc", "stream", "shm"), (1, 2, 3)))
RECOVERIES = ("undisturbed", "server", "worker")

#: (shard, step) before which a snapshot is taken, and before which the victim dies.
SAVED_AT, KILLED_AT = (0, 2), (1, 4)
#: (shard, step) before which a job moves to another number of servers. Every job is still training then.
MOVED_AT = (0, 4)


@pytest.fixture(autouse=True)
def _at_once(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Shorten the pauses before reconnecting, and use one BLAS thread so that sums have a fixed order."""
    monkeypatch.setattr(reconnect, "FIRST_BACKOFF_S", 0.01)
    monkeypatch.setattr(followers, "MIN_BACKOFF_S", 0.01)
    # A job with a tolerance must last until the second kill.
    monkeypatch.setattr("paramserver.server.engine.stopping.PATIENCE", 5)
    with threadpool_limits(limits=1):
        yield


class Turns:
    """Lets workers compute one gradient at a time, in shard order, once all of them are waiting with their θ."""

    def __init__(self, order: Sequence[int], engine: Callable[[], Engine]) -> None:
        self._order, self._engine = order, engine
        self._waiting: set[int] = set()
        self._taken = 0

    async def wait(self, shard: int) -> None:
        self._waiting.add(shard)
        while not self._is_next(shard):
            await asyncio.sleep(0.0005)
        self._waiting.discard(shard)
        self._taken += 1

    def _is_next(self, shard: int) -> bool:
        engine = self._engine()
        if engine.reason:
            # The job is over, and refuses the gradient.
            return True
        at_work = {
            s for s, clock in enumerate(engine.clocks) if clock < engine.total_steps or engine.job.train.weighted
        }
        while self._next not in at_work:
            self._taken += 1
        return shard == self._next and at_work <= self._waiting

    @property
    def _next(self) -> int:
        return self._order[self._taken % len(self._order)]


def workers_of(feature: Feature) -> list[WorkerIdentity]:
    sites = cycle(SITES if make_job(feature, 1).data.sites else [""])
    return [WorkerIdentity(f"w{n}", (n,) if feature.turns else (), next(sites)) for n in range(feature.workers)]


@functools.cache
def reference(number: int, is_program: bool = False) -> Outcome:
    """Train with one worker, one for each site, or in turns, without sockets, files, partitions or kills.

    With `is_program`, return the outcome for a program, which has no final loss and may count updates.
    """
    feature = FEATURES[number]
    training = Training(make_job(feature, 1), ACCESS)
    turns, switches = Turns(feature.turns, lambda: training.controller.engine), dict(feature.switches)

    async def compute(computation: GradientComputation, theta: Theta, shard: int, step: int, out: Theta) -> Gradient:
        if feature.turns:
            await turns.wait(shard)
        if (changes := switches.pop((shard, step), None)) is not None:
            training.controller.change_settings(changes)
        return await at_once(computation, theta, shard, step, out)

    async def train_at_sites() -> None:
        # They join in another order than those of `workers_of`.
        sessions = [WorkerSession(WorkerIdentity(site, site=site), SITES[site], compute) for site in reversed(SITES)]
        await training.wait([asyncio.create_task(each.follow(LocalStream(training))) for each in sessions])

    if training.controller.job.data.sites:
        asyncio.run(train_at_sites())
    else:
        training.finish(*[compute] * (feature.workers if feature.turns else 1))
    assert not switches
    controller, engine = training.controller, training.controller.engine
    assert controller.store is not None
    last = controller.store.frozen(best=False)
    best = controller.store.best or last
    last_hash, best_hash = (theta_sha256(whole_theta(controller.store.layout, [each])) for each in (last, best))
    validations = tuple(
        (v.step, v.version, {"loss": v.loss} | {metric.name: metric.value for metric in v.metrics})
        for v in controller.history.validations
    )
    assert bool(validations) == bool(controller.job.data.validation)
    assert not engine.is_loss_recent
    loss = controller.history.columns()["loss"][-1] if is_program else engine.loss
    counts_updates = is_program and (feature.counts_updates or controller.job.train.weighted)
    reason = f"all {engine.version} updates are complete" if counts_updates else engine.reason
    if is_program:
        reason = reason.removesuffix(f", but {NO_BETTER_THAN_CONSTANT}")
    return Outcome(
        *(engine.phase, reason, engine.version, tuple(engine.clocks), engine.samples, loss),
        tuple(sorted(engine.staleness.items())),
        last_hash,
        validations,
        (best.version, best_hash),
    )


class Faults:
    """The faults of a training. Each happens once."""

    def __init__(self, feature: Feature, recovery: str, victim: int) -> None:
        self.recovery, self.victim = recovery, victim
        self.switches = dict(feature.switches)
        self.done: set[tuple[int, int]] = set()
        self.turns: Turns | None = None
        self._saving = asyncio.Lock()

    async def __call__(self, loop: OneLoop, shard: int, step: int) -> None:
        if self.turns is not None:
            await self.turns.wait(shard)
        at = (shard, step)
        if (changes := self.switches.pop(at, None)) is not None:
            await loop.jobs.change_settings(changes)
            await loop.jobs.persistence.until_idle()
        if self.recovery == "undisturbed" or at in self.done or at not in (SAVED_AT, KILLED_AT):
            return
        self.done.add(at)
        # Without a barrier, either point may come first. Always save first, because a kill makes a snapshot fail.
        async with self._saving:
            if at == SAVED_AT or SAVED_AT not in self.done:
                self.done.add(SAVED_AT)
                await loop.jobs.persistence.save()
        if at == SAVED_AT:
            return
        if self.recovery == "server":
            await loop.servers[self.victim].kill()
        else:
            raise Killed


def cells() -> Iterator[pytest.param]:
    for number, feature in enumerate(FEATURES):
        if feature.counts_updates:
            continue
        for place, (transport, partitions) in enumerate(SETUPS):
            recovery = RECOVERIES[(number + place + place // 3) % 3] if feature.recovers else "undisturbed"
            victim = (number // 3 + place) % partitions
            name = f"{feature.name}-{transport}-{partitions}-{recovery}"
            marks = () if place == number % len(SETUPS) else pytest.mark.long
            yield pytest.param(number, transport, partitions, recovery, victim, id=name, marks=marks)


@pytest.mark.parametrize(("number", "transport", "partitions", "recovery", "victim"), list(cells()))
@pytest.mark.ci
def test_every_cell_gives_the_bits_of_the_reference(
    tmp_path: Path, number: int, transport: str, partitions: int, recovery: str, victim: int
) -> None:
    feature = FEATURES[number]
    faults = Faults(feature, recovery, victim)
    loop = OneLoop(tmp_path, transport, partitions, faults)
    refused = REFUSED.get(feature.name) if partitions > 1 else None
    if refused is not None:
        assert_refused(loop, feature, partitions, refused)
        return
    if feature.turns:
        faults.turns = Turns(feature.turns, lambda: loop.engine)
    outcome = asyncio.run(loop.train(make_job(feature, partitions), workers_of(feature)))
    assert_matches_reference(outcome, number)
    assert_setup_was_used(loop, faults, transport)


def assert_matches_reference(outcome: Outcome, number: int, is_program: bool = False) -> None:
    expected = reference(number, is_program)
    if FEATURES[number].delays_vary:
        assert sum(count for _, count in outcome.staleness) == SHARDS * STEPS
        outcome = outcome._replace(staleness=expected.staleness)
    assert outcome == expected
    assert outcome.state == "done", outcome.reason


def assert_setup_was_used(loop: OneLoop, faults: Faults, transport: str) -> None:
    assert not faults.switches
    if faults.recovery != "undisturbed":
        assert faults.done == {SAVED_AT, KILLED_AT}
        assert loop.deaths == (faults.recovery == "worker")
    assert {each[0] for each in loop.sharing} == {transport == "shm"}


def program_cells() -> Iterator[pytest.param]:
    usual = {"sync", "async-log", "tally-ssp", "adam", "lbfgs", "int8", "tables", "weighted", "updates-log"}
    for number, feature in enumerate(FEATURES):
        if not suits_a_program(feature):
            continue
        # A feature that no job has meets every fault with every number of servers here.
        for place, transport in enumerate(("grpc", "stream", "shm") * (3 if feature.counts_updates else 1)):
            partitions = 1 if feature.name in REFUSED else 1 + (number + place) % 3
            recovery = RECOVERIES[(number // 3 + place + place // 3) % 3] if feature.recovers else "undisturbed"
            # A single worker computes all shards, so it cannot have a rank.
            has_ranks = bool(feature.turns) or (feature.workers > 1 and (number + place) % 2 == 0)
            name = f"{feature.name}-{transport}-{partitions}-{recovery}-{'ranks' if has_ranks else 'no-ranks'}"
            marks = () if feature.name in usual and place == number // 3 % 3 else pytest.mark.long
            yield pytest.param(number, transport, partitions, recovery, has_ranks, id=name, marks=marks)


@pytest.mark.parametrize(("number", "transport", "partitions", "recovery", "has_ranks"), list(program_cells()))
@pytest.mark.ci
def test_a_program_gives_the_bits_of_the_reference(
    tmp_path: Path,
    number: int,
    transport: str,
    partitions: int,
    recovery: str,
    has_ranks: bool,
    caplog: pytest.LogCaptureFixture,
) -> None:
    feature = FEATURES[number]
    job, faults = make_job(feature, 1), Faults(feature, recovery, number % partitions)
    program, loop = ModelProgram(job, feature.counts_updates), ProgramLoop(tmp_path, transport, partitions, faults)
    if feature.turns:
        faults.turns = Turns(feature.turns, lambda: loop.engine)
    ranks = range(job.data.shards) if has_ranks else [None] * feature.workers
    outcome = asyncio.run(loop.run(program.take_step, ranks, workers=job.data.shards, **program.arguments))
    assert theta_sha256(loop.theta) == outcome.theta_sha256 == outcome.best[1]
    digest = theta_sha256(program.with_model_names(loop.theta))
    assert_matches_reference(outcome._replace(theta_sha256=digest, best=(outcome.best[0], digest)), number, True)
    assert not re.search("diverged|stalled|never pushed|init is ignored|has no effect", caplog.text)
    assert ("has not found the minimum" in caplog.text) == outcome.reason.endswith("the minimum needs more")
    assert_setup_was_used(loop, faults, transport)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sync", "ssp", "async"])
@pytest.mark.parametrize(
    ("transport", "partitions", "recovery"), [("grpc", 2, "worker"), ("stream", 1, "server"), ("shm", 2, "server")]
)
def test_a_program_with_only_a_table_counts_every_push_once(
    tmp_path: Path, mode: str, transport: str, partitions: int, recovery: str
) -> None:
    def has_data(rank: int, step: int) -> bool:
        # No rank has data for step 3.
        return step not in (rank, 3)

    def double_own_row(server: Connection, rank: int, step: int, meet_faults: Callable[[], None]) -> None:
        meet_faults()
        row = server.pull(rows={"t": [rank]})["t"]
        server.push({"t": ([rank], -row - step - 1)} if has_data(rank, step) else None)

    expected = np.zeros((SHARDS, 1))
    for rank, step in product(range(SHARDS), range(STEPS)):
        if has_data(rank, step):
            expected[rank] = 2 * expected[rank] + step + 1

    faults = Faults(Feature("only a table", {}), recovery, partitions - 1)
    loop = ProgramLoop(tmp_path, transport, partitions, faults)
    settings = {"mode": mode, "workers": SHARDS, "steps": STEPS, "reduce": "sum", "learning_rate": 1.0}
    asyncio.run(loop.run(double_own_row, range(SHARDS), tables={"t": Table(1)}, **settings))
    assert loop.theta["t.keys"].tolist() == list(range(SHARDS))
    assert loop.theta["t.rows"].tolist() == expected.tolist()
    assert_setup_was_used(loop, faults, transport)


@pytest.mark.long
@pytest.mark.parametrize("near", [0, 1, 2])
@pytest.mark.parametrize("name", ["adam", "bf16", "int8", "odd-int8", "tables-int8", "async-int8-log"])
def test_a_worker_that_shares_memory_with_one_of_three_servers_gives_the_same_bits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, near: int
) -> None:
    number = [feature.name for feature in FEATURES].index(name)
    feature = FEATURES[number]
    loop = OneLoop(tmp_path, "shm", 3, Faults(feature, "worker", 0))

    connect = servers.Servers.connect

    async def connect_if_near(self: servers.Servers, transport: str) -> None:
        for server in self:
            if server.stream.address != loop.servers[near].address:
                server.welcome.memory_secret = b"of another machine"
        await connect(self, transport)

    monkeypatch.setattr(servers.Servers, "connect", connect_if_near)
    workers = workers_of(feature)
    assert asyncio.run(loop.train(make_job(feature, 3), workers)) == reference(number)
    assert loop.sharing == {tuple(server == near for server in range(3))}
    assert loop.deaths == 1


@pytest.mark.parametrize("partitions", [2, 3])
def test_the_partitions_of_odd_int8_begin_within_buckets(partitions: int) -> None:
    layout = Layout(list(Odd.SHAPES.items()), "float32")
    codec = codec_named("int8")
    assert codec is not None
    assert all(part.start > codec.block and part.start % codec.block for part in divide(layout, partitions)[1:])


def moves() -> Iterator[pytest.param]:
    usual = {
        "adam",
        "lbfgs",
        "tables-forgetting",
        "validated-overshooting",
        "validated-tables",
        "backups-changed",
        "wide",
    }
    pairs = cycle([(1, 3), (3, 2), (2, 1), (2, 3), (1, 2), (3, 1), (2, 7)])
    for number, feature in enumerate(FEATURES):
        if feature.recovers and feature.name not in REFUSED and not (feature.delays_vary or feature.counts_updates):
            before, after = next(pairs)
            marks = () if feature.name in usual else pytest.mark.long
            yield pytest.param(number, before, after, id=f"{feature.name}-{before}-{after}", marks=marks)


@pytest.mark.long
@pytest.mark.parametrize(("number", "before", "after"), list(moves()))
def test_a_snapshot_continues_on_another_number_of_servers_with_the_same_bits(
    tmp_path: Path, number: int, before: int, after: int
) -> None:
    feature, saved = FEATURES[number], []
    faults = Faults(feature, "undisturbed", 0)
    workers = workers_of(feature)

    async def save(loop: OneLoop, shard: int, step: int) -> None:
        await faults(loop, shard, step)
        if (shard, step) == MOVED_AT:
            await loop.jobs.persistence.save()
            saved.extend(read_snapshots(server.state)[-1] for server in loop.servers)
            await loop.jobs.queue.stop("it is saved")
            await asyncio.Future()

    asyncio.run(OneLoop(tmp_path / "before", "stream", before, save).train(make_job(feature, before), workers))
    assert 0 < saved[0].finished_steps < STEPS
    loop = OneLoop(tmp_path / "after", "stream", after, faults)
    for server, snapshot in zip(loop.servers, repartition(saved, after), strict=True):
        with closing(StateDirectory(server.state)) as directory:
            directory.snapshots.begin(snapshot)
    outcome = asyncio.run(loop.train(make_job(feature, after), workers))
    assert outcome == reference(number)
    assert loop.first_step == saved[0].finished_steps


def test_every_refused_cell_names_a_known_feature() -> None:
    assert set(REFUSED) <= {feature.name for feature in FEATURES}


def assert_refused(loop: OneLoop, feature: Feature, partitions: int, message: str) -> None:
    try:
        job = make_job(feature, partitions)
    except JobError as error:
        reason = str(error)
    else:
        reason = asyncio.run(loop.train(job, [WorkerIdentity("w")])).reason
    assert re.search(message, reason), f"{feature.name} is not refused as expected; it ended with: {reason!r}"
