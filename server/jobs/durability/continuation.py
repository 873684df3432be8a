"""Continues a job that was stopped or has become longer, from the state that an undisturbed run would have reached.

When a job ends, the server sets the phase, returns L-BFGS to its best θ, and scores θ. With `train.updates`, it also
finishes a shorter last step. A longer job does none of this at that point, so continuing undoes it all.
"""

from __future__ import annotations

from dataclasses import replace
from operator import attrgetter
from pathlib import Path

import numpy as np

from paramserver.server.controller.history import History
from paramserver.server.engine.scoring.validation import Validation
from paramserver.server.engine.stopping import StopRule, all_complete, out_of_time
from paramserver.server.partition.optimizers import lbfgs
from paramserver.server.storage.untrusted_state import keep_only_snapshots, rewrite
from paramserver.snapshots.engine_state import EngineState
from paramserver.snapshots.parameters import Parameters
from paramserver.snapshots.snapshot import Snapshot, new_secret
from paramserver.wire.errors import RequestError
from paramserver.wire.job.identity import differences, identity_of
from paramserver.wire.job.length import finished_steps, schedule_of, steps_per_epoch, total_steps
from paramserver.wire.job.methods import custom_methods
from paramserver.wire.job.schema import LENGTH_KEYS, Job, TrainSection
from paramserver.wire.job.section import is_custom
from paramserver.wire.job.states import Ending


def continued_snapshot(snapshot: Snapshot, job: Job) -> Snapshot:
    """Return the snapshot from which `job` continues; the same object if nothing changes.

    `job` must be the same problem as the snapshot's job. It may be longer, and its files may have other names and
    versions. A stopped job trains again. A job that is done trains again only if it ended by running out of steps.

    With several servers, pass the coordinator's snapshot. Followers learn of the changes when the job begins.

    Raises:
        RequestError: if `job` is shorter, or would skip or repeat batches.
    """
    state = snapshot.engine
    parameters = snapshot.parameters
    train = None if snapshot.train is None else _policy_for(job, snapshot.train, snapshot.job)
    if (job, job.project, train) != (snapshot.job, snapshot.job.project, snapshot.train):
        _check_length(snapshot, job)
        _check_local_steps(snapshot, job)
        snapshot = replace(snapshot, job=job, train=train)
    if state is None:
        return snapshot
    if parameters is None:
        # The job was stopped before it had parameters.
        return Snapshot(snapshot.job_id, job, train=train, submitted_by=snapshot.submitted_by, secret=snapshot.secret)
    total = total_steps(job, [shard.rows for shard in state.shards])
    steps = finished_steps(snapshot.current_job, [shard.clock for shard in state.shards], state.empty_pushes)
    # More updates may fit into the same number of steps.
    has_more_updates = job.train.updates is not None and steps < state.finished_steps
    if total == state.total_steps and not has_more_updates and state.phase != "stopped":
        return snapshot
    cause, reason = _why_over(snapshot.current_job, state, parameters, steps, total) or ("", "")
    state = state.model_copy(update={"total_steps": total, "cause": cause, "reason": reason})
    if not reason:
        if has_more_updates:
            state = state.model_copy(update={"finished_steps": steps})
            snapshot = replace(
                snapshot, history=History.of(snapshot.history).columns(steps) if snapshot.history else None
            )
        return _undo_job_end(snapshot, state, parameters)
    is_validated = not job.is_scored_by_workers or state.validation.version == state.version
    is_scored = is_validated and not snapshot.current_job.has_final_loss
    is_done = state.phase == "done" or is_scored
    return replace(snapshot, engine=state.model_copy(update={"phase": "done" if is_done else "train"}))


def check_same_problem(saved: Job, job: Job) -> None:
    """Check that `job` differs from a saved job only as `continued_snapshot` allows.

    Raises:
        RequestError: if other keys differ. The message names them.
    """
    if differing := differences(_problem(saved), _problem(job)):
        raise RequestError(
            f"the job differs from the saved one: {'; '.join(differing)}. To continue, set these keys as they were; to "
            "train another job, choose a new run directory"
        )


def _problem(job: Job) -> dict[str, str]:
    """Return the part of its identity that a job must keep when it continues. Files may have other names."""
    identity = identity_of(job.model_copy(update={"versions": {}}))
    files = ["task.start", "data.source", "data.test", "data.validation", *custom_methods(job)]
    if is_custom(job.task.use):
        files.append("task.use")
    for key in identity.keys() & files:
        name = attrgetter(key)(job)
        if isinstance(name, str) and name:
            identity[key] = "a file"
    return {key: value for key, value in identity.items() if key.removeprefix("train.") not in LENGTH_KEYS}


def continue_in(path: Path, job: Job) -> None:
    """Change a state directory so that its next server continues with `job`, see `continued_snapshot`.

    `path` is a state directory, or holds those of several servers as `server-0`, `server-1`, … It may be missing. The
    server will load only code that `job` names. If a call is killed, call it again before the server starts.

    Raises:
        RequestError: if `job` is shorter, or the saved job was switched to code that `job` does not name.
        StateError: if a server uses the directory, or it cannot be read or written.
    """
    for folder in (path, *path.glob("server-*")):
        keep_only_snapshots(folder)
    # Followers get the job from the coordinator, so their files stay as they are.
    for folder in (path, path / "server-0"):
        _continue_in(folder, job)


def _continue_in(folder: Path, job: Job) -> None:
    saved: list[Job] = []

    def checked(train: TrainSection) -> TrainSection:
        for key in ("mode", "aggregate"):
            name = getattr(train, key)
            if is_custom(name) and name != getattr(job.train, key):
                raise RequestError(
                    f"the job in {folder} was switched to train.{key} = {name!r}, which is code that this job does "
                    f"not name: continue it on a server that you start with `paramserver serve --state {folder}`"
                )
        return train

    def change(snapshot: Snapshot) -> Snapshot:
        saved.append(snapshot.job)
        changed = continued_snapshot(snapshot, job)
        checked(changed.train or job.train)
        return changed

    def change_policy(train: TrainSection) -> TrainSection:
        return checked(_policy_for(job, train, saved[0] if saved else job))

    rewrite(folder, change, change_policy)


def _policy_for(job: Job, train: TrainSection, saved: Job) -> TrainSection:
    """Adapt a policy of the job `saved`: use the length of `job`, and its names for methods that were not switched."""
    keys = [key for key in ("mode", "aggregate") if getattr(train, key) == getattr(saved.train, key)]
    return train.model_copy(update={key: getattr(job.train, key) for key in (*LENGTH_KEYS, *keys)})


def _check_length(snapshot: Snapshot, job: Job) -> None:
    saved = snapshot.job.train
    requested = job.train
    state = snapshot.engine
    if state is not None and snapshot.parameters is not None:
        is_shorter = total_steps(job, [shard.rows for shard in state.shards]) < state.total_steps
    else:
        pairs = (requested.epochs, saved.epochs), (requested.steps, saved.steps)
        is_shorter = any(new and old and new < old for new, old in pairs)
    if requested.updates and saved.updates:
        is_shorter = requested.updates < saved.updates
    if is_shorter:
        raise RequestError(
            f"{_describe_length(requested)} is shorter than {_describe_length(saved)}, with which job "
            f"{snapshot.job_id} was started: a job can continue only with the same or a greater length. For a "
            "shorter one, choose a new run directory"
        )


def _check_local_steps(snapshot: Snapshot, job: Job) -> None:
    """Refuse a new length that would change the batches of steps that were already taken."""
    state = snapshot.engine
    if state is None or snapshot.parameters is None or job.train.local_steps == 1:
        return
    rows = [shard.rows for shard in state.shards]
    steps = max(shard.clock for shard in state.shards)
    trained = schedule_of(snapshot.job, rows).epochs_after(steps)
    expected = schedule_of(job, rows).epochs_after(steps)
    if trained != expected:
        raise RequestError(
            f"job {snapshot.job_id} cannot continue with {_describe_length(job.train)}: its last exchange was after "
            f"{trained:g} epochs, but with this length and train.local_steps = {job.train.local_steps} it would be "
            f"after {expected:g}. Choose a new run directory; to keep what was learnt, name this run as task.start"
        )


def _describe_length(train: TrainSection) -> str:
    if train.updates is not None:
        return f"train.updates = {train.updates}"
    if train.steps is not None:
        return f"train.steps = {train.steps}"
    return "the default of train.epochs" if train.epochs is None else f"train.epochs = {train.epochs:g}"


def _why_over(job: Job, state: EngineState, parameters: Parameters, steps: int, total: int) -> Ending | None:
    """Return why an undisturbed job of `total` steps would have ended in this state, after `steps`; None if not."""
    if state.phase != "stopped" and state.finished_steps < state.total_steps:
        return Ending(state.cause, state.reason) if state.reason else None
    if ending := StopRule(job.stop, state.flat_losses, state.small_gradients).why_over(job, state.loss):
        return ending
    if job.optimizer.uses_line_search and (ending := lbfgs.outcome(lbfgs.LbfgsState(**parameters.optimizer_state))):
        return ending
    per_epoch = steps_per_epoch(job, [shard.rows for shard in state.shards])
    if ending := Validation(job, per_epoch, state.validation.before_extra or state.validation).why_stop():
        return ending
    if 0 < job.stop.max_seconds <= state.elapsed_s:
        return out_of_time(job.stop.max_seconds)
    if steps >= total:
        return all_complete(job, total)
    return None


def _undo_job_end(snapshot: Snapshot, state: EngineState, parameters: Parameters) -> Snapshot:
    """Undo what the end of the job has done to a snapshot."""
    validation = state.validation
    validations = snapshot.validations
    version = state.version
    if validation.before_extra is not None:
        if validation.best_version == validation.version:
            parameters = replace(parameters, best=parameters.former_best, former_best=None)
        validation = validation.before_extra
        validations = validations[:-1]
    if snapshot.job.optimizer.uses_line_search and version > state.finished_steps:
        trial = lbfgs.trial(lbfgs.LbfgsState(**parameters.optimizer_state))
        parameters = replace(parameters, theta=np.asarray(trial, parameters.layout.dtype))
        version = version - 1
    state = state.model_copy(
        update={"phase": "train", "version": version, "validation": validation, "final_loss": None}
    )
    # Generate a new secret if a finished private job has erased its own. Any secret will do, because no step is
    # repeated.
    secret = snapshot.secret or new_secret(snapshot.job)
    return replace(snapshot, engine=state, parameters=parameters, validations=validations, secret=secret)
