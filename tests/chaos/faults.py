"""Trains a job twice, the second time with killed processes, and compares the bits."""

from __future__ import annotations

import logging
import os
import random
import signal
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import psutil

from paramserver.api.train import train
from paramserver.client.connection.updates import Update
from paramserver.client.progress.terminal import Progress
from paramserver.launch.local.cluster import LocalCluster
from paramserver.training.results.result import Result
from paramserver.training.settings.private_calls import refuse_repeats
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job

log = logging.getLogger(__name__)

LONGEST_FREEZE_S = 0.5

#: All kills happen in this share of the steps, so that there is time to recover from the last one.
KILLED_SHARE = 0.7

#: Upper limit for the time between snapshots, so that most recoveries start in the middle of the run.
SNAPSHOT_EVERY_S = 0.25

#: Called with a description of each fault.
OnEvent = Callable[[str], None]


@dataclass(frozen=True)
class ChaosReport:
    """The comparison of the two runs."""

    passed: bool
    #: Why it passed or failed, in one sentence.
    reason: str
    seed: int
    #: Number of `kill -9` by process name.
    kills: dict[str, int]
    #: Number of processes that were stopped for a moment.
    freezes: int
    theta_sha256: str
    #: Hash of the run without faults.
    undisturbed_sha256: str


class Chaos:
    """Injects faults at steps that the seed chooses.

    Each fault kills a process, the server or a worker. After every second kill another process is frozen for a moment.
    """

    def __init__(self, seed: int, kills: int, total_steps: int, on_event: OnEvent) -> None:
        self._random = random.Random(seed)
        last = max(1, int(KILLED_SHARE * total_steps))
        #: Steps of the next kills, in descending order.
        self._due = sorted((self._random.randint(1, last) for _ in range(kills)), reverse=True)
        self._on_event = on_event
        self._wake_timers: list[threading.Timer] = []
        self.kills: dict[str, int] = {}
        self.freezes = 0

    def inject(self, step: int, pids: dict[str, int]) -> None:
        """Inject the faults that are due at `step` into the running processes."""
        alive = dict(pids)
        while self._due and step >= self._due[-1] and alive:
            self._due.pop()
            victim = self._choose(sorted(alive))
            self._send(signal.SIGKILL, alive.pop(victim), victim)
            self.kills[victim] = self.kills.get(victim, 0) + 1
            self._on_event(f"step {step}: kill -9 {victim}")
            if alive and sum(self.kills.values()) % 2:
                self._freeze(step, alive)

    def end(self) -> None:
        """Wait until all frozen processes run again."""
        for timer in self._wake_timers:
            timer.join()

    def _choose(self, names: list[str]) -> str:
        workers = [name for name in names if name.startswith("worker")]
        servers = [name for name in names if name not in workers]
        # Half of the kills hit a server, however many workers there are.
        if servers and (not workers or self._random.random() < 0.5):
            return servers[0] if len(servers) == 1 else self._random.choice(servers)
        return self._random.choice(workers)

    def _freeze(self, step: int, pids: dict[str, int]) -> None:
        name, seconds = self._random.choice(sorted(pids)), self._random.uniform(0, LONGEST_FREEZE_S)
        self._on_event(f"step {step}: freeze {name} for {seconds:.2f} s")
        self._send(signal.SIGSTOP, pids[name], name)
        timer = threading.Timer(seconds, self._send, (signal.SIGCONT, pids[name], name))
        timer.start()
        self._wake_timers.append(timer)
        self.freezes += 1

    @staticmethod
    def _send(number: signal.Signals, pid: int, name: str) -> None:
        try:
            # A worker computes in its child.
            freezes = number in (signal.SIGSTOP, signal.SIGCONT)
            for each in (pid, *(child.pid for child in psutil.Process(pid).children() if freezes)):
                os.kill(each, number)
        except (ProcessLookupError, psutil.NoSuchProcess):
            log.info("%s (process %d) ended before %s", name, pid, number.name)


def run_chaos(
    job: Job,
    kills: int,
    seed: int,
    run: Path,
    workers: int = 2,
    base: str | Path | None = None,
    progress: Progress | None = None,
    on_event: OnEvent = lambda _: None,
) -> ChaosReport:
    """Train a job without faults and then with random ones, and check that θ has the same bits.

    Args:
        job: the job; it needs mode sync and snapshots.
        kills: number of processes to kill.
        seed: seed of the random faults.
        run: directory for both runs, empty or new.
        workers: number of worker processes.
        base: directory for relative paths of the job, see `train`.
        progress: called with every update of both runs.
        on_event: called with a description of each fault.

    Raises:
        RequestError: if the job has another mode or no snapshots; also for the reasons that `train` has.
        JobFailed: if a run fails.
    """
    refuse_repeats(job.privacy, "chaos")
    if job.server.durability == "none":
        raise RequestError("the job cannot survive a killed server with server.durability = 'none'; use 'snapshot'")
    if job.train.mode != "sync":
        raise RequestError(f"the bits are repeatable only in mode sync, but the job has mode {job.train.mode}")
    if kills < 1:
        raise RequestError(f"kills is {kills}, allowed are 1 and more")
    undisturbed = train(job, workers=workers, run=run / "undisturbed", base=base, progress=progress)
    # With the defaults that `train` has filled in.
    job = undisturbed.job
    every_s = min(job.server.snapshot_every_s or SNAPSHOT_EVERY_S, SNAPSHOT_EVERY_S)
    often = job.model_copy(update={"server": job.server.model_copy(update={"snapshot_every_s": every_s})})
    chaos = Chaos(seed, kills, undisturbed.steps, on_event)
    clusters: list[LocalCluster] = []

    def on_update(update: Update) -> None:
        if progress is not None:
            progress(update)
        step = update.points[-1].step if update.points else update.step
        chaos.inject(step, clusters[0].pids())

    try:
        disturbed = train(
            often,
            workers=workers,
            run=run / "disturbed",
            progress=on_update,
            restarts=2 * kills,
            on_start=clusters.append,
        )
    finally:
        chaos.end()
    difference = _difference(undisturbed, disturbed)
    killed = sum(chaos.kills.values())
    if not difference and killed < kills:
        difference = f"only {killed} of {kills} kills happened before the job ended; use a longer job"
    return ChaosReport(
        passed=not difference,
        reason=difference or "the parameters are bit-identical to those of the undisturbed run",
        seed=seed,
        kills=chaos.kills,
        freezes=chaos.freezes,
        theta_sha256=disturbed.theta_sha256,
        undisturbed_sha256=undisturbed.theta_sha256,
    )


def _difference(undisturbed: Result, disturbed: Result) -> str:
    """Describe the first unexpected difference between the runs. Return an empty string if there is none."""

    def facts(result: Result) -> dict[str, object]:
        return {"status": result.status, "steps": result.steps, "θ": result.theta_sha256}

    expected = facts(undisturbed)
    for name, value in facts(disturbed).items():
        if value != expected[name]:
            return f"{name}: {value}, and {expected[name]} in the undisturbed run"
    return ""
