"""Trains jobs from snapshots, and makes their outcomes comparable."""

from __future__ import annotations

from typing import Any

from paramserver.models.loading.access import Access
from paramserver.server.engine import events as ev
from paramserver.snapshots.snapshot import Snapshot, parse
from paramserver.snapshots.table_files import whole_theta
from paramserver.wire.job.schema import Job
from tests.support.jobs import make_job
from tests.support.server.in_process import Training

Sections = dict[str, dict[str, Any]]

VALIDATED = {"validation": "builtin:linear", "batch_size": 0, "validate_every": 3}
WORDS = {"source": "tests.support.workloads.sparse_tasks:words", "batch_size": 0}
JOBS: dict[str, Sections] = {
    "adam": {"optimizer": {"name": "adam"}},
    "validation": {"data": VALIDATED, "optimizer": {"name": "sgd", "momentum": 0.9, "learning_rate": 0.3}},
    "early stopping": {
        "data": VALIDATED | {"validate_every": 2},
        "optimizer": {"name": "sgd", "momentum": 0.9, "learning_rate": 0.3},
        "stop": {"early_stopping": 1},
    },
    "lbfgs": {"data": VALIDATED, "optimizer": {"name": "lbfgs"}},
    "small gradient": {"data": {"batch_size": 0}, "optimizer": {"learning_rate": 0.7}, "stop": {"tolerance": 0.5}},
    "flat loss": {"data": {"batch_size": 0}, "optimizer": {"learning_rate": 1e-4}, "stop": {"tolerance": 0.01}},
    "tables": {
        "task": {"use": "tests.support.workloads.sparse_tasks:LogisticRows"},
        "data": WORDS | {"validation": "tests.support.workloads.sparse_tasks:words", "validate_every": 3},
        "optimizer": {"name": "adagrad", "learning_rate": 0.5},
    },
    "privacy": {"data": {"batch_of": "step"}, "privacy": {"noise": 1.0}},
}


def job_of(name: str, steps: int, **more: dict[str, Any]) -> Job:
    return make_job(**JOBS[name] | {"train": {"steps": steps}} | more)


def trained(start: Snapshot, stop_at: int | None = None) -> Snapshot:
    """Train from a snapshot, and return the last one as a server would read it from its disk."""

    def on_message(training: Training) -> None:
        if stop_at is not None and training.controller.engine.version >= stop_at:
            training.controller.feed(ev.StopRequested("enough"))

    training = Training(start, on_message=on_message, access=Access.unrestricted())
    if not training.controller.engine.ended:
        training.finish(None)
    assert training.controller.engine.phase != "failed", training.controller.engine.reason
    return parse(memoryview(b"".join(training.controller.snapshot().pieces(""))))


def beginning(job: Job) -> Snapshot:
    return Snapshot("job", job, secret=bytes(32) if job.privacy else b"")


def outcome(snapshot: Snapshot) -> dict[str, Any]:
    p, state, history = snapshot.parameters, snapshot.engine, snapshot.history
    assert p is not None
    assert state is not None
    assert history is not None
    best = {} if p.best is None else whole_theta(p.layout, [p.best])
    return {
        "end": (state.phase, state.version, state.total_steps, state.reason.split()[0].rstrip(":")),
        "theta": snapshot.theta_sha256,
        "optimizer": {name: array.tobytes() for name, array in p.optimizer_state.items()},
        "best": (state.validation, {name: array.tobytes() for name, array in best.items()}),
        "validations": [(each.version, each.step, each.loss) for each in snapshot.validations],
        "losses": history["loss"].tobytes(),
    }
