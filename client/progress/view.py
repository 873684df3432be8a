"""Reads the status of a server."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from paramserver.client.connection.client import as_validation
from paramserver.client.connection.status import JobSummary, Status, WorkerStatus
from paramserver.client.privacy import Privacy, privacy_of
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import LOOP_TASK, Job, TrainSection
from paramserver.wire.security.printable import printable
from paramserver.wire.transport.address import address_for_clients

#: After this time without a worker for a shard, the user is told to start one.
WITHOUT_WORKER_S = 10.0
_MOST_NAMED = 4
_MOST_AWAITED = 2
_COARSE_S = 0.5

#: `StepRate` averages over this time.
_WINDOW_S = 5.0


def summary(status: Status) -> dict[str, Any]:
    """Return what `paramserver status --json` prints.

    Some keys need an explanation: `step` is that of the slowest shard, `steps` the planned number, `clock` the next
    step of each shard, `left` the workers that have left, `staleness` the number of applied gradients by their age in
    versions, `rejected` the number of refused pushes by reason, `tables` the number of rows of each embedding table,
    and `partitions` the servers that share the parameters, the coordinator first. `validation` is the latest
    validation, and `best` the one with the best score. `idle_workers` is advice if there are more workers than shards.
    `cause` is `reason` in one word, and `refusals` names the workers that have another version of the protocol.
    `fallbacks` says which connections are slower than they could be, and what helps.

    A worker's `activity` is "computes" (`work` says what, such as "step 7"), "waits" (`waits_for` lists the workers it
    waits for, the slowest first) or "finished" (all its steps are done). `activity_s` says for how long.
    `computing_s`, `sending_s`, `receiving_s` and `waiting_s` are its times in this job. `bottleneck` says what has
    limited the speed of the last steps.
    """
    return {
        "job": status.job_id or None,
        "name": status.name or None,
        "key": status.key or None,
        "submitted_by": status.submitted_by or None,
        "waiting_jobs": status.waiting_jobs,
        "state": status.state,
        "cause": status.cause or None,
        "reason": status.reason,
        "mode": mode(status) or None,
        "version": status.version,
        "step": step(status),
        "steps": None if is_loop(status) else status.total_steps,
        "loss": status.loss if status.HasField("loss") else None,
        "seconds": status.seconds,
        "samples": status.samples,
        "validation": as_validation(status.validation).record() if status.HasField("validation") else None,
        "best": as_validation(status.best).record() if status.HasField("best") else None,
        "privacy": asdict(private) if isinstance(private := privacy(status), Privacy) else private,
        "clock": list(status.clock),
        "workers": [
            _fields(worker, "activity", "work", "waits", "failure") | ({} if worker.activity else {"activity_s": None})
            for worker in status.workers
        ],
        "bottleneck": status.bottleneck or None,
        "idle_workers": idle_workers(status) or None,
        "left": [_left(worker) for worker in status.left],
        "refusals": list(status.refusals),
        "fallbacks": list(status.fallbacks),
        "platforms": [*map(_fields, status.platforms)],
        "unrepeatable": status.unrepeatable or None,
        "shards": [_fields(shard, "worker") for shard in status.shards],
        "waiting_for": [_fields(wait, "worker") for wait in status.waiting_for],
        "staleness": {str(delay): count for delay, count in sorted(status.staleness.items())},
        "rejected": dict(sorted(status.rejected.items())),
        "bytes": {"received": status.bytes_received, "sent": status.bytes_sent},
        "tables": dict(sorted(status.table_rows.items())),
        "durability": status.durability or None,
        "partitions": [_fields(partition, "address") for partition in status.partitions],
    }


def job_summary(job: JobSummary) -> dict[str, Any]:
    """Return a job as `paramserver jobs --json` prints it. Times are seconds since 1970."""
    return _fields(job, "submitted_at", "started_at", "ended_at", "reason", "submitted_by")


def _fields(message: Any, *optional: str) -> dict[str, Any]:
    """Return the fields of a message for JSON; None for those that are unset, or `optional` and empty."""
    fields: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        name, value = field.name, getattr(message, field.name)
        if (field.has_presence and not message.HasField(name)) or (name in optional and not value):
            fields[name] = None
        elif name.startswith("bytes_"):
            fields.setdefault("bytes", {})[name.removeprefix("bytes_")] = value
        elif isinstance(value, pb.Platform):
            fields[name] = _fields(value)
        elif isinstance(value, Mapping):
            fields[name] = dict(sorted(value.items()))
        else:
            fields[name] = value if isinstance(value, str | int | float) else list(value)
    return fields


def _left(worker: WorkerStatus) -> dict[str, Any]:
    fields = _fields(worker, "work") | {"left_s": worker.activity_s}
    return {key: fields[key] for key in ("name", "state", "left_s", "work", "pushes", "rejected", "reasons")}


def platforms(status: Status) -> list[str]:
    """Return a line for each system and set of versions that the connected workers have, with their names."""
    names: dict[str, list[str]] = {}
    for worker in status.workers:
        if worker.platform.versions:
            names.setdefault(platform_text(worker.platform), []).append(worker.name)
    if len(names) == 1:
        return [f"workers: {text}" for text in names]
    return [f"{each[0]}{f' and {len(each) - 1} more' * (len(each) > 1)}: {text}" for text, each in names.items()]


def platform_text(platform: pb.Platform) -> str:
    """Return the system and the versions of a platform."""
    return f"{platform.system}; {platform.versions}"


def privacy(status: Status) -> Privacy | str | None:
    """Return the guarantee of a private job, or why it is not known; None for other jobs."""
    if "privacy" not in json.loads(status.job_json or "{}"):
        return None
    if not status.total_steps:
        return "ε is known once the workers have counted the rows"
    rows = status.stats.rows or sum(shard.rows for shard in status.shards)
    try:
        return privacy_of(Job.from_json(status.job_json), rows)
    except RequestError as error:
        return str(error)


def validation(status: Status) -> str:
    """Return the last validation and the best epoch in words; empty before the first."""
    if not status.HasField("validation"):
        return ""
    last = as_validation(status.validation)
    scores = ", ".join(f"{name} {value:.4g}" for name, value in last.scores.items())
    best = f" (best: epoch {status.best.epoch:.4g})" if status.HasField("best") else ""
    return f"validation after epoch {last.epoch:.4g}: {scores}{best}"


def activity(worker: WorkerStatus) -> str:
    """Return in a few words what a worker does, or why it does nothing."""
    if worker.state != "ready":
        return _state(worker)
    match worker.activity:
        case "computes":
            return f"computes {worker.work}"
        case "waits":
            names = ", ".join([*worker.waits_for[:_MOST_AWAITED], *["…"][: len(worker.waits_for) - _MOST_AWAITED]])
            return f"waits for {names or 'a worker to join'}"
        case "finished":
            return "has finished all its steps"
    return worker.state


def time_shares(worker: WorkerStatus) -> list[float]:
    """Return a worker's shares of computing, sending, receiving and waiting; empty before its first step."""
    seconds = worker.computing_s, worker.sending_s, worker.receiving_s, worker.waiting_s
    return [each / sum(seconds) for each in seconds] if sum(seconds) else []


def _state(worker: WorkerStatus) -> str:
    if worker.state == "slow":
        return "slow: steps are faster without it"
    return f"{worker.state}: {worker.failure}" if worker.failure else worker.state


def slowest_first(status: Status) -> list[WorkerStatus]:
    """Return the workers in the order of their progress.

    The order is coarse, so that workers that are about equally fast keep their places.
    """
    clock = status.clock
    last = status.total_steps or max(clock, default=0)
    coarse = max(1, max(clock, default=0) // 10)

    def progress(worker: WorkerStatus) -> tuple[int, float]:
        done = min((clock[shard] for shard in worker.shards if shard < len(clock)), default=last)
        computed_s = worker.activity_s if worker.activity == "computes" else 0.0
        return (done - min(clock, default=0)) // coarse, -(computed_s // _COARSE_S)

    return sorted(status.workers, key=progress)


def step(status: Status) -> int:
    """Return the number of steps that all shards have finished."""
    return min(status.clock, default=0)


def mode(status: Status) -> str:
    """Return the mode of the job; empty without a job."""
    if not status.job_json:
        return ""
    # Not parsed as a `Job`, because the JSON may have keys from a newer version. It omits keys at their defaults.
    return str(json.loads(status.job_json).get("train", {}).get("mode", TrainSection().mode))


def model(status: Status) -> str:
    """Return the model of the job; empty without a job."""
    if is_loop(status):
        options = json.loads(status.job_json)["task"].get("options", {})
        return printable(str(options.get("name") or options.get("script", "")).partition(" (")[0]) or "training loop"
    return printable(json.loads(status.job_json)["task"]["use"].rpartition(":")[2]) if status.job_json else ""


def is_loop(status: Status) -> bool:
    """Return whether the job is a script that calls `paramserver.torch.join`."""
    return bool(json.loads(status.job_json or "{}").get("task", {}).get("use") == LOOP_TASK)


def steps_done(status: Status) -> str:
    """Return the step, and the planned number of steps if the job has one."""
    return str(step(status)) if is_loop(status) else f"{step(status)}/{status.total_steps or '?'}"


def mean_staleness(status: Status) -> float:
    """Return the mean age of the applied gradients in versions; 0 before the first."""
    count = sum(status.staleness.values())
    return sum(delay * n for delay, n in status.staleness.items()) / count if count else 0.0


def missing_workers(status: Status, server: str) -> str:
    """Return how to start a worker, if a shard has had none for ten seconds; otherwise an empty string."""
    waits = [wait for wait in status.waiting_for if not wait.worker and wait.since_s >= WITHOUT_WORKER_S]
    if not waits:
        return ""
    start = f"start one with: paramserver work --server {address_for_clients(server)}"
    if is_loop(status):
        start = f"start one with: paramserver launch --server {address_for_clients(server)} SCRIPT"
    if not status.workers and status.left:
        # The model may have killed them, and would kill the next one too.
        return f"no worker is connected any more: find out why the last ones ended, then {start}"
    if not status.workers:
        return f"no worker has joined; {start}"
    workers = ", ".join(f"{worker.name} ({_state(worker)})" for worker in status.workers[:_MOST_NAMED])
    shards = ", ".join(str(wait.shard) for wait in waits[:_MOST_NAMED])
    return f"no worker takes shard {shards}; they failed, or their --shards exclude it: {workers}; {start}"


def idle_workers(status: Status) -> str:
    """Return advice on using all workers if the job has fewer shards than ready workers, or else an empty string."""
    has_sites = bool(json.loads(status.job_json or "{}").get("data", {}).get("sites"))
    processes = sum(max(1, worker.processes) for worker in status.workers if worker.state == "ready")
    if is_loop(status):
        return idle_processes(processes, len(status.clock))
    return idle_advice(processes, len(status.clock), has_sites)


def idle_processes(processes: int, shards: int) -> str:
    """Return advice on using all processes of a user's loop if there are fewer shards, or else an empty string."""
    if processes <= shards:
        return ""
    return (
        f"idle: {processes - shards} of {processes} processes, because a batch has only {shards} parts; "
        f"call join(…, shards={processes}) to use all of them"
    )


def idle_advice(workers: int, shards: int, has_sites: bool) -> str:
    """Return advice on using all workers if there are fewer shards, or else an empty string."""
    # If the data stays at its sites, the sites determine the number of shards.
    if has_sites or not 0 < shards < workers:
        return ""
    return (
        f"idle: {workers - shards} of {workers} workers, because each needs its own shard; "
        f"set shards={workers} to use all of them"
    )


class StepRate:
    """Steps per second over the last few seconds, by the server's clock."""

    def __init__(self) -> None:
        #: (seconds of training, step), both in ascending order.
        self._samples: deque[tuple[float, int]] = deque()

    def add(self, status: Status) -> None:
        """Add the newest status."""
        sample = status.seconds, step(status)
        # A new job, or a server that continues from its last snapshot.
        if self._samples and (sample[0] < self._samples[-1][0] or sample[1] < self._samples[-1][1]):
            self._samples.clear()
        self._samples.append(sample)
        while len(self._samples) > 2 and self._samples[1][0] < sample[0] - _WINDOW_S:
            self._samples.popleft()

    @property
    def steps_per_s(self) -> float:
        """The rate; 0 until it is known."""
        if not self._samples:
            return 0.0
        (start_s, first), (end_s, last) = self._samples[0], self._samples[-1]
        return (last - first) / (end_s - start_s) if end_s > start_s else 0.0
