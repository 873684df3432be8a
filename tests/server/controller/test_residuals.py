"""Codecs with error feedback: a residual is lost when its worker dies."""

from __future__ import annotations

import asyncio
from typing import Any

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.server.engine import events as ev
from paramserver.wire.job.schema import Job
from tests.support.server.in_process import Training, at_once
from tests.support.server.single_process import DEADLINE_S
from tests.support.workloads.compressors import SIGN, TOP_K

WIRES: list[dict[str, Any]] = [
    {"push": TOP_K, "exact_every": 8},
    {"push": SIGN, "exact_every": 5},
    {"push": "int8", "pull": "bf16"},
]


def data() -> tuple[Any, Any]:
    rng = np.random.default_rng(4)
    x = rng.normal(size=(80, 12))
    return x, np.argmax(x[:, :5] + 0.3 * rng.normal(size=(80, 5)), axis=1)


def job(wire: dict[str, Any], **train: Any) -> Job:
    return Job.from_dict(
        {
            "task": {"use": "softmax_regression"},
            "data": {"source": f"{__name__}:data", "shards": 4, "batch_size": 7},
            "train": {"steps": 37, **train},
            "optimizer": {"name": "adam", "learning_rate": 0.05},
            "stop": {"tolerance": 1e-12},
            "wire": wire,
        }
    )


def undisturbed(wire: dict[str, Any]) -> Training:
    return Training(job(wire), access=Access.unrestricted()).finish(at_once)


def disturbed(asked: Job, plan: dict[int, str]) -> tuple[Training, list[int]]:
    """Train with workers that come and go: when the version first reaches a key of `plan`, its worker is replaced.

    Returns the training, and the version after every message.
    """
    versions: list[int] = []
    workers: dict[str, asyncio.Task[None]] = {}

    def replace(training: Training) -> None:
        versions.append(training.controller.engine.version)
        victim = plan.pop(versions[-1], None)
        if victim is not None:
            training.sessions.pop(victim)
            workers.pop(victim).cancel()
            training.controller.feed(ev.Left(victim, "it was killed"))
            workers[f"{victim}'"] = training.start_worker(f"{victim}'")

    async def train(training: Training) -> None:
        workers.update({name: training.start_worker(name) for name in ("a", "b")})
        async with asyncio.timeout(DEADLINE_S):
            await training.wait([])
        for worker in workers.values():
            worker.cancel()

    training = Training(asked, on_message=replace, access=Access.unrestricted())
    asyncio.run(train(training))
    return training, versions


@pytest.mark.exhaustive
@pytest.mark.parametrize("wire", [wire for wire in WIRES if "exact_every" in wire], ids=str)
@pytest.mark.parametrize("policy", [{}, {"mode": "async"}, {"backup_workers": 1}], ids=str)
def test_a_dead_worker_loses_its_residuals_but_no_step(wire: dict[str, Any], policy: dict[str, Any]) -> None:
    plan = {8: "b", 9: "a", 20: "b'"}
    training, versions = disturbed(job(wire, **policy), plan)
    assert not plan
    assert (training.controller.engine.phase, training.controller.engine.clocks) == ("done", [37] * 4)
    assert versions == sorted(versions), "θ never goes back"
    assert all(np.isfinite(value).all() for value in training.theta.values())


#: For 65 parameters: a value and its position; a scale and three numbers with signs; a scale and 65 levels.
PUSH_BYTES = {TOP_K: 4 + 4, SIGN: 4 + 3 * 4, "int8": 4 + 65}


@pytest.mark.parametrize("wire", WIRES, ids=str)
def test_the_server_counts_the_transferred_bytes(wire: dict[str, Any]) -> None:
    training = undisturbed(wire)
    (session,) = training.sessions.values()
    exact = 37 // wire["exact_every"] if "exact_every" in wire else 0
    # With a residual for each of the four shards, their gradients cannot be added.
    assert session.received == (4 if exact else 1) * (exact * 4 * 65 + (37 - exact) * PUSH_BYTES[wire["push"]])
