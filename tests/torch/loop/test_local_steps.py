"""`join(local_steps=…)` matches separate replicas, and all processes end with the same model despite kills."""

from __future__ import annotations

import copy
import signal
from typing import Any

import pytest

from tests.support.scripts.held_steps import POINTS, release_step, waiting_at
from tests.support.scripts.runner import Scripts

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paramserver.torch import LocalSteps, join
from paramserver.torch.loop.outer_step import OuterStep
from paramserver.torch.loop.state.objects import Objects
from paramserver.wire.errors import NotFinite, RequestError
from paramserver.wire.tensors.codecs import Origin, codec_named, round_in_place


def regression(rows: int, rate: float = 0.05) -> tuple[Any, Any, Any]:
    torch.manual_seed(0)
    x, model = torch.randn(rows, 3), nn.Linear(3, 1)
    loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8)
    return model, torch.optim.SGD(model.parameters(), rate), loader


def flat(model: Any) -> Any:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def learn(step: Any, model: Any, optimizer: Any) -> None:
    for x, y in step:
        step.backward(nn.functional.mse_loss(model(x), y))
    optimizer.step()
    optimizer.zero_grad()


def test_three_epochs_equal_replicas_that_follow_the_schedule_and_are_averaged() -> None:
    model, optimizer, loader = regression(40)
    scheduler, replica = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), copy.deepcopy(model)
    theta, velocity, logged = flat(model), 0.0, []
    run = join(model, optimizer, scheduler, shards=2, local_steps=LocalSteps(3, outer_rate=0.8, outer_momentum=0.45))
    for _ in run.epochs(3):
        for step in run.steps(loader):
            learn(step, model, optimizer)
            scheduler.step()
            logged += [step.number] * run.is_main
    assert (logged, scheduler.last_epoch) == ([*range(15)], 15)

    batches = [*loader] * 3
    rounds = [(0, 2), (2, 5), (5, 7), (7, 10), (10, 12), (12, 15)]
    for numbers, momentum in zip(rounds, [0, 0, 0.25, 0.4, 0.45, 0.45], strict=True):
        start, ends = theta + momentum * velocity, []
        for rows in (slice(0, 4), slice(4, 8)):
            nn.utils.vector_to_parameters(start.clone(), replica.parameters())
            for number in range(*numbers):
                x, y = batches[number]
                replica.zero_grad()
                nn.functional.mse_loss(replica(x[rows]), y[rows]).backward()
                torch.optim.SGD(replica.parameters(), 0.05 * 0.9**number).step()
            ends.append(flat(replica))
        velocity = momentum * velocity + 0.8 * (sum(ends) / 2 - start)
        theta = theta + velocity
    torch.testing.assert_close(flat(model), theta)


def test_a_short_run_does_not_overshoot() -> None:
    """The local steps of the first round almost solve the problem, so momentum could only overshoot."""
    model, optimizer, loader = regression(160, rate=0.1)
    run, errors = join(model, optimizer, shards=2, local_steps=20), []
    for _ in run.epochs(4):
        for step in run.steps(loader):
            learn(step, model, optimizer)
        errors.append(float((flat(model) - torch.tensor([1.0, 1, 1, 0])).norm()))
    assert errors == sorted(errors, reverse=True)
    assert errors[0] < 0.2


def test_break_returns_to_the_last_exchange(caplog: pytest.LogCaptureFixture) -> None:
    found = []
    for rows in (16, 32):
        model, optimizer, _ = regression(32)
        loader = DataLoader(TensorDataset(*regression(32)[2].dataset[:rows]), batch_size=8)
        for step in join(model, optimizer, shards=4, local_steps=2).steps(loader):
            learn(step, model, optimizer)
            if step.number == 2:
                break
        found.append(flat(model))
    assert torch.equal(*found)
    assert caplog.text.count("as it was before step 2") == 1


def test_a_part_without_weight_adds_nothing_and_a_short_batch_leaves_no_shard_empty() -> None:
    model, optimizer, loader = regression(10)
    sizes = []
    for step in join(model, optimizer, shards=4, local_steps=2).steps(loader):
        for x, _ in step:
            step.backward(model(x).sum() / 0, weight=0)
            sizes.append(len(x))
        assert not model.weight.grad.any()
    assert sizes == [2] * 8


def test_divergence_and_wrong_settings_are_named() -> None:
    model, optimizer, loader = regression(80, rate=1e20)
    with pytest.raises(RequestError, match="bits=5; 4, 8 or 32"):
        LocalSteps(10, bits=5)
    with pytest.raises(RequestError, match="steps=0"):
        join(model, optimizer, local_steps=0)
    with pytest.raises(NotFinite, match="shard 0, 'weight' holds NaN"):
        [learn(step, model, optimizer) for step in join(model, optimizer, local_steps=10).steps(loader)]


@pytest.mark.parametrize("codec", ["int4", "int8"])
def test_running_statistics_survive_the_rounding_exactly(codec: str) -> None:
    model = nn.Sequential(nn.Linear(3, 50), nn.BatchNorm1d(50, momentum=1.0))
    model.register_buffer("mask", torch.full((2, 2), -torch.inf))
    outer = OuterStep(Objects([model]), LocalSteps(2))
    outer.begin_round()
    model(torch.randn(8, 3) / 100)
    expected = [buffer.clone() for buffer in model.buffers()]
    vector = torch.empty(outer.layout.size).numpy()
    outer.pack(outer.layout.views(vector), shard=0)
    assert round_in_place(codec_named(codec), vector, Origin(0, 0, 0, 0))
    model[1].reset_running_stats()
    outer.apply(outer.layout.views(vector), shards=1)
    assert all(map(torch.equal, model.buffers(), expected))


@pytest.mark.ci
def test_processes_that_join_late_and_survive_a_death_end_with_the_same_model(scripts: Scripts) -> None:
    control = scripts.server()
    first = scripts.script(POINTS, control.address, LOCAL_STEPS="5", DISTURB="wait update 1,wait update 11,die part 27")
    waiting_at(scripts, 1)
    second = scripts.script(POINTS, control.address, LOCAL_STEPS="5")
    release_step(scripts, control, 1, workers=2)
    waiting_at(scripts, 11)
    third = scripts.script(POINTS, control.address, LOCAL_STEPS="5")
    release_step(scripts, control, 11, workers=3)
    assert second.result() == third.result()
    assert first.wait() == -signal.SIGKILL
    assert "differed" not in first.output + second.output + third.output
    assert second.lines("part").count("39") + third.lines("part").count("39") == 4
    losses = [[float(line.split()[1]) for line in script.lines("epoch")] for script in (second, third)]
    assert losses[0][-2:] == losses[1][-2:]
    # Guessing has a loss of 1.1.
    assert losses[0][-1] < 0.6
