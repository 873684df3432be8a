"""Killing processes changes neither the validation scores nor the best parameters."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

import paramserver as ps
from tests.support.processes.gate import Gate

MODEL = """
from pathlib import Path
from paramserver.tabular.models.mlp import Mlp
from tests.support.processes.gate import Gate

class Gated(Mlp):
    def loss_and_grad(self, params, batch, out=None):
        Gate(Path(__file__).parent).wait(batch.place[2])
        return super().loss_and_grad(params, batch, out)
"""
JOB = {
    "task": {"use": "gated.py:Gated", "options": {"hidden": [8]}},
    "data": {
        "source": "builtin:digits/train",
        "validation": "builtin:digits/test",
        "batch_size": 128,
        "standardize": True,
    },
    "train": {"epochs": 30},
    "optimizer": {"name": "sgd", "learning_rate": 1.0},
    "stop": {"early_stopping": 6},
    "server": {"snapshot_every_s": 0.05},
}


def outcome(result: ps.Result) -> tuple[object, ...]:
    scored = [validation._replace(seconds=0) for validation in result.validations]
    assert result.best is not None
    return result.theta_sha256, result.reason, result.best._replace(seconds=0), scored


@pytest.mark.parametrize("servers", [pytest.param(1, marks=pytest.mark.long), 2])
@pytest.mark.ci
def test_kills_change_neither_the_scores_nor_the_best_parameters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, servers: int
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=os.pathsep)
    (tmp_path / "gated.py").write_text(MODEL)
    job = ps.Job.from_dict(JOB).in_folder(tmp_path)
    calm = ps.train(job, workers=0, run=tmp_path / "calm")
    assert calm.best is not None
    best = round(calm.best.epoch)
    assert 4 < best == calm.validations[-1].epoch - 6
    clusters: list[ps.LocalCluster] = []
    # Some processes die before the best parameters are known. The servers also die afterwards.
    due = {2: "worker-0", 4: "server", best + 2: "server", best + 4: "worker-1"}

    gate, epoch_steps = Gate(tmp_path), calm.validations[0].step
    gate.hold((min(due) + 1) * epoch_steps)

    def kill(update: ps.Update) -> None:
        if not due or update.step <= min(due) * epoch_steps:
            return
        # An update may still arrive from a server that is dead, and not restarted yet.
        if pids := [pid for name, pid in clusters[0].pids().items() if name.startswith(due[min(due)])]:
            os.kill(pids[-1], signal.SIGKILL)
            del due[min(due)]
            gate.hold((min(due, default=calm.steps) + 1) * epoch_steps)

    found = ps.train(job, workers=3, servers=servers, run=tmp_path / "run", progress=kill, on_start=clusters.append)
    assert not due
    assert outcome(found) == outcome(calm)
    assert outcome(ps.train(job, workers=3, servers=servers, run=tmp_path / "run")) == outcome(calm)
