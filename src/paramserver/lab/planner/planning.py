"""The function `plan`, which says how a job trains fastest."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from textwrap import indent
from typing import Any, NamedTuple

from paramserver.client.connection.client import Point
from paramserver.client.defaults import complete
from paramserver.lab.planner import trials
from paramserver.lab.planner.comparison import (
    SetUp,
    Target,
    choose,
    relative_steps,
    set_up,
    shown,
    target_of,
    why_not,
)
from paramserver.lab.planner.recipes import (
    Changes,
    as_toml,
    async_changes,
    can_be_divided,
    for_workers,
    most_shards,
    with_batch,
    with_changes,
)
from paramserver.lab.planner.trials import Trial
from paramserver.lab.simulation import SimulatedWorker
from paramserver.launch.local.cluster import check_counts
from paramserver.models.loading.access import Access
from paramserver.models.loading.model_names import method_loader
from paramserver.models.loading.user_code import check_may_start
from paramserver.server.engine.policies import make_policy
from paramserver.system.cores import usable_cores
from paramserver.training.in_process.client import likely_steps
from paramserver.training.in_process.speed import Network, Speed, Traffic, fixed_part
from paramserver.training.settings.private_calls import refuse_repeats
from paramserver.wire.errors import NotFinite, RequestError
from paramserver.wire.job.methods import resolve
from paramserver.wire.job.schema import Job

#: Seconds for the trial that sets the target loss, and the time limit for other trials to reach that loss.
LEARN_S, MOST_S = 3.0, 6.0
#: Seconds of the trials that only measure the speed.
SPEED_S = 1.0
#: If a process gets a core for less than this share of the time, other programs are disturbing the measurement.
LEAST_RUNNING = 0.85

#: Bytes of a value in each built-in codec. Other codecs are assumed to save nothing.
VALUE_BYTES = {"bf16": 2, "int8": 1, "int4": 0.5}

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Plan:
    """How a job trains fastest. `print` shows it as a table.

    Attributes:
        best: the set-up to use.
        set_ups: all set-ups that were compared, the fastest first.
        target: the goal by which the set-ups are compared, in words.
        measured_s: the measured seconds per step of the best set-ups, by title. Only with `check`.
        on_network: whether each worker has a machine of its own.
        warning: why the forecast may be wrong; empty if there is no reason.
        server: address of the server whose workers were measured; empty for workers on this machine.
    """

    best: SetUp
    set_ups: Sequence[SetUp]
    target: str
    measured_s: dict[str, float]
    on_network: bool = False
    warning: str = ""
    server: str = ""

    def summary(self) -> dict[str, Any]:
        """Return the plan for JSON."""
        return {
            "target": self.target,
            "best": self.best.title,
            "set_ups": [
                {"title": each.title, "seconds": _finite(each.seconds)}
                | {key: _finite(value) for key, value in asdict(each).items()}
                | {"why_not": "" if each is self.best else why_not(each, self.best)}
                for each in self.set_ups
            ],
            "measured_step_s": self.measured_s,
            "warning": self.warning,
        }

    def __str__(self) -> str:
        return self.as_text()

    def as_text(self, job_file: str = "JOB.toml") -> str:
        """Return a table of the best set-ups, and how to train with the chosen one."""
        rows = shown(self.set_ups, self.best)
        width = max(len(each.title) for each in rows)
        checked = f"  {'measured':>9}" if self.measured_s else ""
        lines = [f"Time to {self.target}:", "", f"{'':{width}}  {'seconds':>8}  {'steps':>9}  {'a step':>9}{checked}"]
        for each in rows:
            is_endless = math.isinf(each.steps)
            seconds, steps = ("–", "–") if is_endless else (f"{each.seconds:,.1f}", f"{each.steps:,.0f}")
            line = f"{each.title:{width}}  {seconds:>8}  {steps:>9}  {_duration(each.step_s):>9}"
            if checked:
                line += f"  {_duration(self.measured_s[each.title]) if each.title in self.measured_s else '':>9}"
            lines.append(line if each is self.best else f"{line}  {why_not(each, self.best)}")
        lines += ["", *([f"Warning: {self.warning}.", ""] if self.warning else []), self._advice(job_file)]
        if changes := as_toml({**self.best.changes, **self.best.shards}):
            lines += ["Change these lines of the job file:", "", indent(changes, "    ")]
        return "\n".join(lines).rstrip()

    def _advice(self, job_file: str) -> str:
        best = self.best
        of_server = "the server's " if best.workers and self.server else ""
        others = "the server's workers" if self.server else "more workers"
        pays = "" if best.workers else f"; {others} do not pay"
        if of_server:
            commands = [f"paramserver train {job_file} --server {self.server}"]
        elif best.servers > 1:
            commands = [f"srun -N{best.workers} paramserver run {job_file} runs/first --server-per-machine"]
        elif best.workers > 1 and self.on_network:
            processes = f" --processes {best.processes}" * (best.processes > 1)
            commands = [
                "first machine$ paramserver serve --listen 0.0.0.0:50051",
                f"every machine$ paramserver work --server FIRST:50051{processes}",
                f"first machine$ paramserver train {job_file} --server 127.0.0.1:50051",
            ]
        else:
            commands = [f"paramserver train {job_file} --workers {best.workers * best.processes}"]
        return "\n".join([f"Use {of_server}{best.title}{pays}:", "", *(f"    {each}" for each in commands), ""])


class Workers(NamedTuple):
    """The workers that are compared with one process."""

    #: The worker counts to compare, in ascending order.
    counts: Sequence[int]
    #: The counts that are measured. The others are forecast.
    measured: Sequence[int]
    cores: int
    #: Trains a job with a number of workers for some seconds.
    train: Callable[[Job, int, float], Trial]
    #: Number of computing processes of each measured worker.
    processes: int = 1


def plan(
    job: Job,
    workers: int | None = None,
    network: Network | None = None,
    check: bool = False,
    progress: Callable[[str], object] = log.info,
    server: str | None = None,
) -> Plan:
    """Find out which mode and how many workers train a job fastest. This takes about half a minute.

    The job trains for a few seconds in several set-ups. The result says how long each takes to reach the same loss.

    Example:
        The output depends on the machine.

        >>> import paramserver as ps
        >>> job = ps.Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "builtin:digits"}})
        >>> print(ps.plan(job, workers=4))  # doctest: +SKIP

    Args:
        job: the job.
        workers: the largest number of workers to compare; by default one for each core.
        network: the network between machines like this one, each with one worker. The plan then also compares numbers
            of processes for each worker, and one server with a server on every machine. By default, all workers run
            on this machine.
        check: whether to train with the two best set-ups for a few more seconds, to check the forecast.
        progress: called with a line of text that says what is measured next.
        server: address of a running server. The job trains there for a moment, and the plan compares all workers of the
            server with one process on this machine. Like any job, this replaces the last job of the server: without a
            state directory, the server then no longer has the parameters of that job.

    Raises:
        RequestError: if an argument is out of range, `server` is combined with `workers` or `network`, or the job has
            fewer shards than the server has workers.
        Busy: if the server runs another job.
        NotReady: if the server has no workers.
        Unreachable: if the server does not answer.
        ParamserverError: if the job fails.
    """
    check_may_start("plan()")
    refuse_repeats(job.privacy, "plan")
    if server is not None and (workers is not None or network is not None):
        raise RequestError("server= measures the workers and the network of a server: leave out workers= and network=")
    job = complete(job, Access.unrestricted(job.folder)).in_folder(job.folder)
    compared = _on_this_machine(workers, network) if server is None else _of_server(server, job)
    most = compared.counts[-1]
    progress("one process")
    alone = trials.in_this_process(job, LEARN_S)
    target, described = _target(job, alone)
    speed = _measure(job, alone, compared, network, progress)
    counts = [0, *compared.counts]

    def forecast(counts: Sequence[int], at: Speed, changes: Changes, losses: Sequence[float]) -> list[SetUp]:
        """Return the set-ups for each worker count. `losses` come from a trial with these changes."""
        steps, own = _steps(job, alone) * relative_steps(target, alone.losses, losses), with_changes(job, changes)
        return [
            set_up(each, count, steps, changes, for_workers(own, count * each.processes))
            for count in counts
            for each in _variants(own, at, count)
        ]

    def is_enough(points: Sequence[Point]) -> bool:
        return target.reached([point.loss for point in points]) is not None

    set_ups = forecast(counts, speed, {}, alone.losses)
    if larger := with_batch(job, 2):
        progress("twice the batch")
        with suppress(NotFinite):
            trial = trials.in_this_process(with_changes(job, larger), MOST_S, is_enough)
            set_ups += forecast(counts, speed.with_gradients(trial.step_s), larger, trial.losses)
    if most > 1 and (free := async_changes(job)):
        progress(f"{most} workers that do not wait for each other")
        at, losses = _without_waiting(job, free, speed, compared, is_enough)
        set_ups += forecast([most], at, free, losses)
    set_ups.sort(key=lambda each: each.seconds)
    best = choose(set_ups)
    measured_s = {}
    for each in shown(set_ups, best)[:2] if check and network is None else ():
        progress(f"{each.title}, once more")
        measured_s[each.title] = _train(with_changes(job, {**each.changes, **each.shards}), each, compared).step_s
    return Plan(best, set_ups, described, measured_s, network is not None, _warning(alone), server or "")


def _on_this_machine(workers: int | None, network: Network | None) -> Workers:
    """Return up to `workers` processes on this machine. With `network`, they stand in for separate machines."""
    cores = usable_cores()
    most = cores if workers is None else workers
    check_counts(most)
    here = most if network is None else min(most, cores)
    # Between machines, there is no shared memory.
    train = partial(trials.with_workers, transport="auto" if network is None else "stream")
    return Workers(_counts_up_to(most), sorted({1, min(2, here), here}), cores, train)


def _counts_up_to(most: int) -> list[int]:
    return sorted({*range(1, min(most, 4) + 1), *(1 << power for power in range(most.bit_length())), most})


def _variants(job: Job, speed: Speed, workers: int) -> list[Speed]:
    """Return the ways to run this many workers: on a network, also with several processes and a server each."""
    if not workers:
        return [replace(speed, processes=1)]
    if speed.network is None:
        return [speed]
    # More processes make gradients staler, and the trial without waiting had one for each worker.
    most = max(1, int(min(speed.cores, most_shards(job) / workers))) if speed.traffic.waits else 1
    return [
        replace(speed, processes=processes, server_per_machine=is_divided)
        for processes in _counts_up_to(most)
        for is_divided in ((False, True) if workers > 1 and can_be_divided(job) else (False,))
    ]


def _of_server(server: str, job: Job) -> Workers:
    """Return all workers of a running server, see `trials.workers_of`."""
    each = trials.workers_of(server, job.data.shards)
    workers = len(each)
    processes = max(1, min(sum(each), job.data.shards) // workers)
    # If they share cores, the measured step shows it.
    return Workers([workers], [workers], workers * processes, partial(trials.on_server, server=server), processes)


def _warning(alone: Trial) -> str:
    if alone.running >= LEAST_RUNNING:
        return ""
    others = 100 * (1 - alone.running)
    return f"one process had to wait for a core {others:.0f} % of the time: repeat this when no other program is busy"


def _target(job: Job, alone: Trial) -> tuple[Target, str]:
    """Return the loss by which set-ups are compared, and a description."""
    wanted = job.stop.target_loss
    if wanted is not None and alone.is_over and alone.losses[-1] <= wanted:
        return Target(wanted), f"reach loss {wanted:g}, the target of the job"
    target, whole = target_of(alone.losses), _steps(job, alone)
    how = "" if alone.is_over else f" (estimated from {len(alone.losses):,} steps)"
    return target, f"reach the loss that one process has after {whole:,} steps{how}"


def _steps(job: Job, alone: Trial) -> int:
    """Return the steps of the whole training."""
    return len(alone.losses) if alone.is_over else likely_steps(job, alone.total_steps, alone.parameters)


def _measure(
    job: Job, alone: Trial, compared: Workers, network: Network | None, progress: Callable[[str], object]
) -> Speed:
    """Measure the speed with workers, and with half the batch."""
    batches_s, cores = {1.0: alone.step_s}, compared.cores
    if smaller := with_batch(job, 0.5):
        progress("half the batch")
        batches_s[0.5] = trials.in_this_process(with_changes(job, smaller), SPEED_S / 2).step_s
    speed = Speed(alone.step_s, job.data.shards, cores, fixed_s=fixed_part(batches_s), processes=compared.processes)
    speed = replace(speed, traffic=_traffic(job, alone), network=network)
    steps_s, start_s = {}, {0: alone.start_s}
    for workers in compared.measured:
        progress(f"{workers} worker{'s' * (workers > 1)}")
        trial = compared.train(with_changes(job, for_workers(job, workers)), workers, _seconds(speed))
        steps_s[workers], start_s[workers] = trial.step_s, trial.start_s
    return replace(speed, start_s=start_s).with_measured(steps_s)


def _traffic(job: Job, alone: Trial) -> Traffic:
    """Return what the workers of a job send and receive."""
    methods = resolve(job, method_loader(Access.unrestricted(job.folder)))
    policy = make_policy(job.train, methods, job.data.shards)
    pull_bytes, push_bytes = (
        round(alone.parameters * VALUE_BYTES[codec]) if codec in VALUE_BYTES else alone.size
        for codec in (job.wire.pull, job.wire.push)
    )
    return Traffic(alone.parameters, pull_bytes, push_bytes, policy.sums, policy.rounds)


def _seconds(speed: Speed) -> float:
    """Return the length of a trial that only measures the speed of workers."""
    return max(SPEED_S, 5 * speed.alone_s)


def _without_waiting(
    job: Job, changes: Changes, speed: Speed, compared: Workers, is_enough: Callable[[Sequence[Point]], bool]
) -> tuple[Speed, Sequence[float]]:
    """Return the speed of workers that do not wait for each other, and the losses of a simulated training."""
    own, workers = with_changes(job, changes), compared.counts[-1]
    own = with_changes(own, for_workers(own, workers))
    try:
        if speed.network is None:
            speed = speed.with_measured({workers: compared.train(own, workers, _seconds(speed)).step_s})
        speed = replace(speed, traffic=replace(speed.traffic, sums=False, waits=False))
        # In a step, each process computes the gradients of its shards one after the other.
        gradient_s = speed.step_s(workers) * workers * speed.processes / own.data.shards
        simulated = [SimulatedWorker(gradient_s, processes=speed.processes)] * workers
        return speed, trials.simulated(own, simulated, MOST_S, is_enough)
    except NotFinite:
        return speed, []


def _train(job: Job, each: SetUp, compared: Workers) -> Trial:
    """Train with a set-up for some seconds."""
    seconds = max(2 * SPEED_S, 5 * each.step_s)
    return compared.train(job, each.workers, seconds) if each.workers else trials.in_this_process(job, seconds)


def _finite(value: Any) -> Any:
    """Return None for infinity, which JSON does not have."""
    return None if value == math.inf else value


def _duration(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds >= 1 else f"{1000 * seconds:.3g} ms"
