"""The function `plan`, which says how a job trains fastest."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from textwrap import indent
from typing import Any

from paramserver.client.connection.client import FINAL_STATES
from paramserver.lab.planner.recipes import RECIPES, as_toml, for_workers, with_changes
from paramserver.lab.planner.set_ups import SetUp, choose, note, relative_steps, scored_curve, step_seconds, target_of
from paramserver.lab.trials.runner import run_in_real_time
from paramserver.lab.trials.table import as_cell, as_table
from paramserver.lab.trials.trial import Trial
from paramserver.launch.local.cluster import check_counts
from paramserver.models.loading.access import Access
from paramserver.models.loading.start_guard import check_may_start
from paramserver.server.engine.health.result_warnings import DIVERGED
from paramserver.system.cores import usable_cores
from paramserver.training.client import Client
from paramserver.training.settings.defaults import complete
from paramserver.training.settings.private_calls import refuse_repeats
from paramserver.training.train_call import has_large_data
from paramserver.wire.errors import Busy, JobFailed, NotFinite, NotReady, RequestError
from paramserver.wire.job.schema import Job

#: Duration of the trials whose losses are compared.
LOSS_TRIAL_S = 3.0
#: Duration of the trials that only measure the speed.
SPEED_TRIAL_S = 2.0
#: If a process gets a core for less than this share of the time, other programs are disturbing the measurement.
MIN_CPU_SHARE = 0.85

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Plan:
    """How a job trains fastest. `print` shows it as a table.

    Attributes:
        best: the set-up to use.
        set_ups: all set-ups that were tried, the fastest first.
        target: the goal by which the set-ups are compared, in words.
        warning: why the times may be wrong; empty if there is no reason.
        server: address of the server whose workers were measured; empty for workers on this machine.
    """

    best: SetUp
    set_ups: Sequence[SetUp]
    target: str
    warning: str = ""
    server: str = ""

    def summary(self) -> dict[str, Any]:
        """Return the plan for JSON, which has None instead of infinity."""
        rows = [{**each._asdict(), "seconds": each.seconds, "note": note(each, self.best)} for each in self.set_ups]
        set_ups = [{key: None if value == math.inf else value for key, value in row.items()} for row in rows]
        return {"target": self.target, "best": self.best.title, "set_ups": set_ups, "warning": self.warning}

    def __str__(self) -> str:
        return self.as_text()

    def as_text(self, job_file: str = "JOB.toml") -> str:
        """Return a table of the set-ups, and how to train with the chosen one."""
        best = self.best
        lines = [["set-up", "seconds", "start, s", "steps", "a step, ms", "note"]]
        for set_up in self.set_ups:
            parts = (set_up.start_s, round(set_up.steps, 0), 1000 * set_up.step_s)
            cells = [as_cell(value) if math.isfinite(value) else "" for value in parts]
            lines.append([set_up.title, as_cell(set_up.seconds), *cells, note(set_up, best)])
        paragraphs = [f"Time to {self.target}:", as_table(lines)]
        if self.warning:
            paragraphs.append(f"Warning: {self.warning}.")
        option = f"--server {self.server}" if self.server and best.workers else f"--workers {best.workers}"
        command = f"    paramserver train {job_file} {option}"
        if best.changes:
            lines_to_change = indent(as_toml(best.changes), "    ")
            paragraphs += [
                f"Use {best.title}. Change these lines of the job file:",
                lines_to_change,
                "Then run:",
                command,
            ]
        else:
            paragraphs += [f"Use {best.title}:", command]
        return "\n\n".join(paragraphs)


def plan(
    job: Job, workers: int | None = None, *, server: str | None = None, progress: Callable[[str], object] = log.info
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
        workers: the largest number of workers to try on this machine; by default one for each core.
        server: address of a running server. The job trains there for a moment, and the plan compares all workers of the
            server with one process on this machine. Like any job, this replaces the last job of the server: without a
            state directory, the server then no longer has the parameters of that job. With more than 100 MB of data,
            nothing trains on this machine.
        progress: called with the title of the set-up that is tried next.

    Raises:
        RequestError: if `workers` is out of range, or is combined with `server`.
        Busy: if the server runs another job.
        NotReady: if the server has no workers.
        Unreachable: if the server does not answer.
        ParamserverError: if the job fails.
    """
    check_may_start("plan()")
    refuse_repeats(job.privacy, "plan")
    if server is not None and workers is not None:
        raise RequestError(f"workers is {workers}, but a plan for a server uses the server's workers: leave it out")
    job.check_without_sites("`plan`")
    job = complete(job, Access.unrestricted(job.folder)).in_folder(job.folder)
    if server is None:
        max_workers = usable_cores() if workers is None else workers
        counts = _counts_up_to(max_workers)
    else:
        counts = [_count_available_workers(server)]
    # A trial in this process would read all the data.
    only_on_server = server is not None and has_large_data(job, Access.unrestricted(job.folder))
    trials = _Trials(job, server, progress, counts[0] if only_on_server else 0)
    fastest = trials.set_ups[0] if only_on_server else trials.add(counts[0])
    for count in counts[1:]:
        # If more workers do not make a step shorter, even more will not either.
        set_up = trials.add(count)
        if set_up.step_s >= fastest.step_s:
            break
        fastest = set_up
    for count, recipe in ((0, "twice the batch"), (fastest.workers, "twice the batch"), (fastest.workers, "async")):
        if only_on_server and not count:
            continue
        if RECIPES[recipe](with_changes(job, for_workers(job, count))):
            trials.add(count, recipe)
    set_ups = sorted(trials.set_ups, key=lambda each: each.seconds)
    baseline = trials.baseline
    subject = "the job" if only_on_server else "one process"
    target = f"reach the loss that {subject} has after {baseline.total_steps:,} steps"
    if len(baseline.curve) < baseline.total_steps:
        target += f" (estimated from {len(baseline.curve):,} steps)"
    warning = "" if only_on_server else _cpu_contention_warning(baseline)
    return Plan(choose(set_ups), set_ups, target, warning, server or "")


class _Trials:
    """The set-ups that have been tried. The first one sets the target; it has `workers` workers and no recipe."""

    def __init__(self, job: Job, server: str | None, progress: Callable[[str], object], workers: int) -> None:
        self._job = job
        self._server = server
        self._progress = progress
        changes = for_workers(job, workers)
        baseline = self.baseline = self._run(_title(workers), with_changes(job, changes), workers, LOSS_TRIAL_S)
        self._curve = scored_curve(baseline.curve, baseline.score, target_of(baseline.curve).points)
        self._target = target_of(self._curve)
        self.set_ups = [
            SetUp(
                baseline.method,
                workers,
                "",
                changes,
                baseline.total_steps,
                step_seconds(baseline.curve),
                baseline.start_s,
            )
        ]

    def add(self, workers: int, recipe: str = "") -> SetUp:
        """Try a number of workers with a recipe, and return the set-up."""
        changes = for_workers(self._job, workers)
        if recipe:
            changes = {**changes, **RECIPES[recipe](with_changes(self._job, changes))}
            if self._job.optimizer.limit_rate:
                # Such a job adapts its own rate to the curvature.
                changes = {name: value for name, value in changes.items() if not name.endswith("learning_rate")}
        title = _title(workers)
        set_up = SetUp(f"{title}, {recipe}" if recipe else title, workers, recipe, changes)
        try:
            set_up = self._measure(set_up)
        except (NotFinite, JobFailed) as error:
            if not recipe or not (isinstance(error, NotFinite) or DIVERGED in str(error)):
                raise
        self.set_ups.append(set_up)
        return set_up

    def _measure(self, set_up: SetUp) -> SetUp:
        # The steps depend only on the recipe, and the start only on the workers. Measuring again would only add noise.
        steps = next((each.steps for each in self.set_ups if each.recipe == set_up.recipe), None)
        if steps == math.inf:
            return set_up
        limit_s = LOSS_TRIAL_S if steps is None else SPEED_TRIAL_S
        trial = self._run(set_up.title, with_changes(self._job, set_up.changes), set_up.workers, limit_s)
        if steps is None:
            if not math.isfinite(trial.score):
                return set_up
            curve = scored_curve(trial.curve, trial.score, self._target.points)
            steps = self.baseline.total_steps * relative_steps(self._target, self._curve, curve)
        start_s = next((each.start_s for each in self.set_ups if each.workers == set_up.workers), trial.start_s)
        return set_up._replace(steps=steps, step_s=step_seconds(trial.curve), start_s=start_s)

    def _run(self, title: str, job: Job, workers: int, limit_s: float) -> Trial:
        self._progress(title)
        job = with_changes(job, {"data.test": "", "server.durability": "none"})
        if self._server is None or not workers:
            return run_in_real_time(title, job, limit_s, workers=workers)
        # Check again that the server is free: another job may have started since the last trial.
        _count_available_workers(self._server)
        return run_in_real_time(title, job, limit_s, server=self._server)


def _title(workers: int) -> str:
    noun = "workers" if workers > 1 else "worker"
    return f"{workers} {noun}" if workers else "one process"


def _counts_up_to(max_workers: int) -> list[int]:
    """Return the numbers of workers to try on this machine: 2, 4, 8 and so on, and `max_workers`."""
    check_counts(max_workers)
    return sorted({*(1 << power for power in range(1, max_workers.bit_length())), max_workers})


def _count_available_workers(server: str) -> int:
    """Check that a server can start a job now, and return the number of its workers."""
    with Client(server) as client:
        status = client.status()
    if status.job_id and status.state not in FINAL_STATES:
        owner = f" of {status.submitted_by}" if status.submitted_by else ""
        raise Busy(f"the server at {server} runs job {status.name}{owner}: repeat this when the job has ended")
    if not status.workers:
        raise NotReady(f"the server at {server} has no workers: start some with `paramserver work --server {server}`")
    return len(status.workers)


def _cpu_contention_warning(baseline: Trial) -> str:
    if baseline.running >= MIN_CPU_SHARE:
        return ""
    others = 100 * (1 - baseline.running)
    return f"one process had to wait for a core {others:.0f} % of the time: repeat this when the machine is idle"
