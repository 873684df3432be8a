"""Workers and several servers that share memory."""

from __future__ import annotations

import asyncio
import gc
import os

import numpy as np
import pytest

from paramserver.models.model import Params
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.gradient import Gradient
from tests.support.server.in_process import at_once
from tests.support.server.several_servers import Action, Call, Servers, train
from tests.support.workloads.wide_job import SIZE, make_job


@pytest.mark.long
def test_no_descriptor_stays_open_for_workers_that_are_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    job = make_job(train={"steps": 40})

    def count(_servers: Servers) -> None:
        gc.collect()
        found.append(len(os.listdir("/proc/self/fd")))

    found: list[int] = []
    actions: dict[int, Action] = {version: lambda servers: servers.kill_worker("b") for version in range(6, 36, 2)}
    actions |= {9: count, 35: count}
    # Nobody else takes a shard meanwhile, and keeps a slot for it.
    train(monkeypatch, job, 2, actions=actions, computes={"b": at_once}, shares=True)
    early, late = found
    assert late == early


@pytest.mark.long
def test_takeovers_with_and_without_shared_memory_give_the_same_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    job = make_job(train={"steps": 12})
    expected = train(monkeypatch, job, 1)
    actions: dict[int, Action] = {
        2: lambda servers: servers.workers["b"].cancel(),
        4: lambda servers: servers.kill_worker("b"),
        6: lambda servers: servers.workers["a"].cancel(),
        8: lambda servers: servers.kill_worker("a"),
    }
    assert train(monkeypatch, job, 2, actions=actions, shares=True, remote_workers=["b"]) == expected


@pytest.mark.long
def test_work_is_sent_only_after_slow_followers_reach_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    job = make_job()
    expected = train(monkeypatch, job, 1)

    async def write(call: Call, order: pb.FollowRequest) -> None:
        asyncio.get_running_loop().call_later(0.002, call._orders.put_nowait, order.SerializeToString())

    monkeypatch.setattr(Call, "write", write)
    for remote_workers in ([], ["b"]):
        assert train(monkeypatch, job, 2, shares=True, remote_workers=remote_workers) == expected


async def sometimes_nan(
    computation: GradientComputation, theta: Params, shard: int, step: int, out: Params
) -> Gradient:
    gradient = await at_once(computation, theta, shard, step, out)
    if (shard, step) == (1, 3):
        gradient.arrays["w"][SIZE - 5] = np.nan
    return gradient


@pytest.mark.exhaustive
@pytest.mark.parametrize("shares", [True, False])
@pytest.mark.parametrize("count", [1, 2])
def test_a_worker_reports_a_nan_gradient_that_the_servers_refused(
    monkeypatch: pytest.MonkeyPatch, count: int, shares: bool
) -> None:
    """The servers find the NaN before the worker does. It does not matter which partition holds it."""
    monkeypatch.setattr("paramserver.server.engine.health.failures.MAX_BAD_PUSHES", 1000)
    job = make_job()
    with pytest.raises(AssertionError, match="shard 1, step 3: gradient 'w' holds nan"):
        train(monkeypatch, job, count, computes=dict.fromkeys("ab", sometimes_nan), shares=shares)
