"""A loop in a single process gives the gradients of a plain loop, and names what it does not support."""

from __future__ import annotations

import copy
import itertools
import logging
import math
from collections import defaultdict
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from tqdm import tqdm

from paramserver.wire.errors import RequestError, StateError

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402
from torch.utils.data import (  # noqa: E402
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    TensorDataset,
)

from paramserver.torch import Variables, join  # noqa: E402
from paramserver.torch.loop.data.batch import part_sizes  # noqa: E402

X = torch.arange(48.0).reshape(16, 3).sin()
LOADER = DataLoader(TensorDataset(X, X.sum(1, keepdim=True)), batch_size=16)


def model_and_optimizer() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Linear(3, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


@pytest.mark.parametrize(
    ("rows", "full", "sizes"),
    [(32, 32, [8] * 4), (30, 30, [8, 8, 8, 6]), (9, 32, [9]), (17, 32, [8, 9]), (5, 5, [2, 3]), (1, 1, [1])],
)
def test_parts_have_pairs_of_rows_and_short_batches_fewer_parts(rows: int, full: int, sizes: list[int]) -> None:
    assert part_sizes(rows, full, shards=4) == sizes


def test_an_unused_parameter_has_no_gradient_and_a_partly_used_one_has_the_correct_gradient() -> None:
    model = nn.ModuleList([nn.Linear(3, 1) for _ in range(3)])
    plain = copy.deepcopy(model)

    def loss(layers: nn.ModuleList, x: torch.Tensor) -> torch.Tensor:
        is_first = (x == X[0]).all(1)
        return (layers[0](x).sum() + (layers[1](x[is_first]).sum() if is_first.any() else 0)) / len(x)

    for step in join(model, shards=4).steps(LOADER):
        for x, _ in step:
            step.backward(loss(model, x))
    (expected := loss(plain, X)).backward()
    assert step.loss == pytest.approx(expected.item())
    assert model[2].weight.grad is None
    torch.testing.assert_close([p.grad for p in model[:2].parameters()], [p.grad for p in plain[:2].parameters()])


LABELS = torch.tensor([0] * 5 + [1, 2] * 5 + [0])
WEIGHT = torch.tensor([1.0, 2.0, 9.0])


@pytest.mark.parametrize(
    ("loss", "weight"),
    [
        (lambda out, y: cross_entropy(out, y.where(y > 0, -100)), lambda y: (y > 0).sum()),
        (lambda out, y: cross_entropy(out, y, ignore_index=2, label_smoothing=0.1) / 2, lambda y: (y != 2).sum()),
        (lambda out, y: cross_entropy(out[y > 0], y[y > 0]), lambda y: (y > 0).sum()),
        (nn.CrossEntropyLoss(WEIGHT), lambda y: WEIGHT[y].sum()),
    ],
    ids=["padding", "ignore_index", "selected", "class weights"],
)
def test_an_uneven_cross_entropy_is_asked_for_its_weight_and_is_right_with_it(loss: Any, weight: Any) -> None:
    def gradient(weight: Any, shards: int) -> Any:
        model = copy.deepcopy(plain)
        for step in join(model, shards=shards).steps(DataLoader(TensorDataset(X, LABELS), batch_size=16)):
            for x, y in step:
                step.backward(loss(model(x), y), weight=weight(y))
        return model.weight.grad

    plain = nn.Linear(3, 3)
    with pytest.raises(RequestError, match=r"as in step\.backward\(loss, weight="):
        gradient(lambda _: None, shards=4)
    stated, whole = gradient(weight, shards=4), gradient(lambda _: None, shards=1)
    loss(plain(X), LABELS).backward()
    torch.testing.assert_close([stated, whole], [plain.weight.grad] * 2)


@pytest.mark.parametrize(
    "loss",
    [
        lambda out, y: cross_entropy(out, y, label_smoothing=0.1) + 0 * cross_entropy(out, 2 - y),
        lambda out, y: cross_entropy(out, y, WEIGHT, reduction="none").mean(),
        lambda out, y: cross_entropy(out[..., None].expand(-1, -1, 5), y[:, None].expand(-1, 5)),
    ],
    ids=["two terms", "weighted rows", "tokens"],
)
def test_a_cross_entropy_over_rows_needs_no_weight(loss: Any) -> None:
    model = nn.Linear(3, 3)
    plain = copy.deepcopy(model)
    for step in join(model, shards=4).steps(DataLoader(TensorDataset(X, LABELS), batch_size=16)):
        for x, y in step:
            step.backward(loss(model(x), y))
    loss(plain(X), LABELS).backward()
    torch.testing.assert_close(model.weight.grad, plain.weight.grad)


def test_the_loader_decides_which_rows_are_trained_on() -> None:
    def rows_seen(**options: Any) -> list[int]:
        steps = join(nn.Linear(3, 1), shards=4).steps(DataLoader(range(70), **options))
        return [row for step in steps for part in step for row in part.tolist()]

    assert sorted(rows_seen(batch_size=8, sampler=SubsetRandomSampler(range(30)))) == [*range(30)]
    assert len(rows_seen(batch_size=8, sampler=RandomSampler(range(70), True, 200))) == 200
    assert rows_seen(batch_size=16, drop_last=True) == [*range(64)]
    assert rows_seen(batch_sampler=[[3, 1], [2]]) == [3, 1, 2]


def test_a_grad_scaler_skips_a_step_in_which_one_part_overflows() -> None:
    model, optimizer = model_and_optimizer()
    scaler, weights = torch.amp.GradScaler("cpu", init_scale=4.0), [model.weight.detach().clone()]
    run = join(model, optimizer, scaler, shards=4)
    for epoch in run.epochs(2):
        for step in run.steps(LOADER):
            for number, (x, y) in enumerate(step):
                with torch.autocast("cpu"):
                    loss = nn.functional.mse_loss(model(x), y)
                step.backward(loss * (math.inf if (epoch, number) == (0, 2) else 1), scaler=scaler)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            weights.append(model.weight.detach().clone())
            assert math.isinf(step.loss) == (epoch == 0)
    assert scaler.get_scale() == 2
    assert torch.equal(weights[0], weights[1])
    assert 0 < (weights[2] - weights[1]).abs().max() < 1


def test_frozen_parameters_are_not_saved_and_a_damaged_state_is_refused() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 100_000).requires_grad_(False), nn.Linear(1, 1))
    state = join(model, Variables(text="marker"))._loop.state
    data = b"".join(state.save()[1])
    assert len(data) < 10_000
    state.load([data])
    with pytest.raises(StateError, match="the saved state cannot be read"):
        state.load([data[:-1]])


def test_data_with_its_own_generator_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    generator = np.random.default_rng()
    loader = DataLoader(range(8), batch_size=8, collate_fn=lambda rows: generator.random(len(rows)))
    run = join(nn.Linear(3, 1))
    with caplog.at_level(logging.WARNING):
        for _ in run.epochs(2):
            list(run.steps(loader))
    assert caplog.text.count("cannot be repeated") == 1


def test_a_forgotten_scheduler_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    model, optimizer = model_and_optimizer()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    join(model, optimizer, scheduler)
    assert not caplog.text
    join(model, optimizer)
    assert "the SGD has a scheduler that was not passed to join" in caplog.text


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[Any]:
        yield from X


@pytest.mark.parametrize(
    ("loader", "words"),
    [
        ([(X, X[:5])], r"different numbers of rows, \[5, 16\]"),
        ([Stream()], "holds a Stream"),
        (DataLoader(X, sampler=DistributedSampler(X, 2, 0)), "has a DistributedSampler"),
        (1.5, "got a float"),
    ],
)
def test_a_loader_that_cannot_be_shared_is_refused(loader: Any, words: str) -> None:
    with pytest.raises(RequestError, match=words):
        list(join(nn.Linear(3, 1), shards=2).steps(loader))


def test_mistakes_in_the_loop_are_named() -> None:
    model, optimizer = model_and_optimizer()
    with pytest.raises(RequestError, match="got a dict"):
        join(model, {"best": 1})
    with pytest.raises(RequestError, match="shards is 0"):
        join(model, shards=0)
    with pytest.raises(RequestError, match="holds a Stream"):
        join(model, Variables(function=Stream()))
    steps = iter(join(model, optimizer).steps(LOADER))
    parts = iter(next(steps))
    next(parts)
    with pytest.raises(RequestError, match=r"optimizer.step\(\) belongs after"):
        optimizer.step()
    with pytest.raises(RequestError, match="must run to its end"):
        next(steps)


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize(
    "zero",
    [nn.Module.zero_grad, lambda model: model.zero_grad(False), lambda model: model.bias.grad.data.zero_()],
    ids=["to None", "in place", "one tensor"],
)
def test_a_sum_and_a_penalty_accumulate_until_the_inner_loop_zeroes_them(zero: Any, shards: int) -> None:
    plain = copy.deepcopy(model := nn.Linear(3, 1))
    for step in join(model, shards=shards).steps(4):
        for x in step.split(X + step.number):
            if step.number == 2:
                zero(model)
            step.backward(model(x).square().sum(), reduction="sum")
            step.backward(model.weight.abs().sum())
        if step.number == 2:
            zero(plain)
        (loss := plain(X + step.number).square().sum() + plain.weight.abs().sum()).backward()
        assert step.loss == pytest.approx(loss.item(), rel=1e-5)
        gradients = [[p.grad for p in each.parameters()] for each in (model, plain)]
        torch.testing.assert_close(*gradients, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize(
    "data",
    [
        lambda: DataLoader(Stream(), 6),
        lambda: DataLoader(X.split(6), batch_size=None),
        lambda: tqdm(DataLoader(X, 6), disable=True),
        lambda: (each.numpy() for each in X.split(6)),
    ],
    ids=["stream", "finished batches", "progress bar", "generator"],
)
def test_every_row_of_any_iterable_is_in_one_part_each_time(data: Any) -> None:
    run = join(nn.Linear(3, 1), shards=2)
    for first in (0, 3):
        parts = [(step.number, step.part, x) for step in run.steps(data()) for x in step]
        assert [each[:2] for each in parts[:3]] == [(first, 0), (first, 1), (first + 1, 0)]
        assert torch.equal(torch.cat([torch.as_tensor(x) for *_, x in parts]), X)


def test_a_nested_batch_is_divided_along_any_dimension() -> None:
    for step in join(nn.Linear(3, 1), shards=2).steps(1):
        _, second = step.split({"x": (X.T, 7), "names": [*"abcdefghijklmnop"]}, dim=1)
    assert (second["x"][0].tolist(), second["x"][1], second["names"]) == (X[8:].T.tolist(), 7, [*"ijklmnop"])


def test_zipped_loaders_may_have_different_batch_sizes() -> None:
    steps = join(nn.Linear(3, 1), shards=2).steps(zip(LOADER, DataLoader(range(4), 4), strict=True))
    parts = [(x.tolist(), rows.tolist()) for step in steps for (x, _), rows in step]
    assert parts == [(X[:8].tolist(), [0, 1]), (X[8:].tolist(), [2, 3])]


def test_a_state_restores_attributes_and_keeps_the_scripts_references() -> None:
    (model, optimizer), (late, late_optimizer) = model_and_optimizer(), model_and_optimizer()
    for each in (model, late):
        each.scale = 1.0
        each.register_buffer("mask", torch.ones(3))
    first, second = (join(*each)._loop.state for each in ((model, optimizer), (late, late_optimizer)))
    model.scale, model.mask = np.float32(2), None
    optimizer.param_groups[0]["lr"], group = 0.5, late_optimizer.param_groups[0]
    second.load(first.save()[1])
    assert (late.scale, late.mask, group["lr"], group is late_optimizer.param_groups[0]) == (2, None, 0.5, True)


@pytest.mark.parametrize(
    "change",
    [
        lambda model: model.append(nn.ReLU()),
        lambda model: model.pop(1),
        lambda model: model.add_module("1", nn.Linear(3, 3)),
    ],
    ids=["added", "removed", "replaced"],
)
def test_a_state_with_other_layers_is_refused_until_the_script_has_made_the_same_change(change: Any) -> None:
    model, late = (nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3)) for _ in range(2))
    first, second = (join(each)._loop.state for each in (model, late))
    change(model)
    with pytest.raises(StateError, match=r"layer model\.\d was added, removed or replaced .* before join"):
        second.load(first.save()[1])
    change(late)
    second.load(first.save()[1])
    assert torch.equal(late(X), model(X))


def test_epochs_take_a_start_which_changes_no_random_number() -> None:
    def drawn(*arguments: int) -> dict[int, float]:
        torch.manual_seed(0)
        epochs = join(nn.Linear(3, 1)).epochs(*arguments)
        assert len(epochs) == len(range(*arguments))
        return {epoch: torch.rand(1).item() for epoch in epochs}

    assert drawn(1, 4) == {epoch + 1: value for epoch, value in drawn(3).items()}
    assert ([*drawn(1, 4)], drawn(4, 1)) == ([1, 2, 3], {})


def test_a_state_cannot_give_a_fused_optimizer_a_moment_of_the_wrong_size() -> None:
    model = nn.Linear(3, 2)
    objects = join(model, torch.optim.SGD(model.parameters(), momentum=0.9))._loop.state.objects
    saved = (state := objects.state())["others"]["SGD"]
    saved["param_groups"][0]["fused"], saved["state"][0] = True, {"momentum_buffer": torch.zeros(1)}
    with pytest.raises(ValueError, match=r"momentum_buffer has shape \[1\], not \[2, 3\]"):
        objects.restore(state)


def test_a_state_keeps_moments_that_are_more_precise_than_their_parameter() -> None:
    model = nn.Linear(3, 1, dtype=torch.bfloat16)
    state = join(model, optimizer := torch.optim.SGD(model.parameters()))._loop.state
    optimizer.state[model.bias]["moment"] = torch.tensor([1 + 2**-20])
    state.load([b"".join(state.save()[1])])
    assert optimizer.state[model.bias]["moment"].item() == 1 + 2**-20


def test_a_worker_init_fn_prepares_the_dataset_and_a_sampler_with_state_is_named(scripts: Any) -> None:
    (file := scripts.folder / "train.py").write_text(
        """
import torch
from paramserver.torch import join
class Sampler:
    def __init__(self): self.rows = [0, 1, 2, 3]
    def __iter__(self): return self.rows.reverse() or iter(self.rows)
prepare = lambda _: torch.utils.data.get_worker_info().dataset.extend("abcd")
loader = torch.utils.data.DataLoader([], 4, sampler=Sampler(), num_workers=1, worker_init_fn=prepare)
run = join(torch.nn.Linear(1, 1))
for epoch in run.epochs(1):
    print("result", *sorted(row for step in run.steps(loader) for part in step for row in part))
""",
        encoding="utf-8",
    )
    script = scripts.script(file, scripts.server().address)
    assert script.result() == "a b c d"
    assert "changes `loader.sampler.rows[0]`" in script.output


def test_steps_have_a_length_and_break_ends_them_under_a_progress_bar() -> None:
    run = join(nn.Linear(3, 1))
    totals = [tqdm(run.steps(each), disable=True).total for each in (7, LOADER, DataLoader(Stream()))]
    assert totals == [7, 1, None]
    for step in (_bar := tqdm(run.steps(7), disable=True)):
        if step.number == 2:
            break
    assert [step.number for _ in run.epochs(2) for step in run.steps(1)] == [3, 4]


def test_an_epoch_is_not_listed_in_advance() -> None:
    drawn = iter(range(10**6))
    loader = DataLoader(X, 4, sampler=(row % 16 for row in drawn))
    list(itertools.islice(join(nn.Linear(3, 1), shards=2).steps(loader), 3))
    assert next(drawn) == 12


def test_an_optimizer_with_a_closure_finds_the_least_squares() -> None:
    model = nn.Linear(3, 1)
    optimizer = torch.optim.LBFGS(model.parameters(), line_search_fn="strong_wolfe")

    def closure(step: Any) -> float:
        optimizer.zero_grad()
        for x, y in step:
            step.backward(nn.functional.mse_loss(model(x), y))
        return step.loss

    for step in join(model, optimizer, shards=2).steps(LOADER):
        optimizer.step(lambda step=step: closure(step))
    assert step.loss < 1e-6


@pytest.mark.parametrize("shards", [1, 2])
def test_a_seed_or_a_restored_generator_repeats_the_random_numbers_of_a_loop(shards: int) -> None:
    run, validations = join(*model_and_optimizer(), shards=shards), []
    with torch.no_grad():
        for step in run.steps(2):
            state = torch.get_rng_state()
            first, second = ([torch.rand(1).item() for _ in step] for _ in range(2))
            assert len({*first, *second}) == 2 * shards
            torch.set_rng_state(state)
            assert [torch.rand(1).item() for _ in step] == first
            torch.manual_seed(7)
            validations.append([torch.rand(1).item() for _ in run.divide(3)])
    assert validations[0] == validations[1]
    assert len({*validations[0]}) == 3


def test_numpy_and_pytorch_draw_different_numbers() -> None:
    for _ in join(nn.Linear(3, 1)).steps(1):
        assert torch.randint(256, [8]).tolist() != np.random.randint(256, size=8).tolist()


def test_the_seed_of_a_loader_and_a_seed_after_join_change_the_order() -> None:
    def order(seed: int, loader_seed: int) -> list[int]:
        torch.manual_seed(0)
        run = join(nn.Linear(3, 1))
        torch.manual_seed(seed)
        loader = DataLoader(range(32), 32, shuffle=True, generator=torch.Generator().manual_seed(loader_seed))
        return [row for step in run.steps(loader) for rows in step for row in rows.tolist()]

    assert order(2, 1) != order(1, 1) == order(1, 1) != order(1, 2)


def test_a_layer_whose_hash_changes_is_restored() -> None:
    class Metric(nn.Module):  # type: ignore[misc, unused-ignore]
        count = 0

        def __hash__(self) -> int:
            return self.count

    metric, late = Metric(), Metric()
    first, second = (join(nn.Linear(3, 1), each)._loop.state for each in (metric, late))
    metric.count = 5
    second.load(first.save()[1])
    assert late.count == 5


def test_a_fused_optimizer_continues_with_channels_last() -> None:
    models = [nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last) for _ in range(2)]
    optimizers = [torch.optim.Adam(each.parameters(), fused=True) for each in models]
    first, second = (join(*each)._loop.state for each in zip(models, optimizers, strict=True))
    for _ in range(2):
        second.load(first.save()[1])
        for model, optimizer in zip(models, optimizers, strict=True):
            model(X.view(1, 3, 4, 4)).square().mean().backward()
            optimizer.step()
    assert torch.equal(models[0].weight, models[1].weight)


def test_a_trained_attribute_still_belongs_to_its_optimizer_after_a_restore() -> None:
    model, late = nn.Linear(3, 1), nn.Linear(3, 1)
    model.alpha, late.alpha = _, alpha = [torch.zeros(2, requires_grad=True) for _ in range(2)]
    first, second = (join(each, torch.optim.SGD([each.alpha]))._loop.state for each in (model, late))
    model.alpha.detach().add_(1)
    second.load(first.save()[1])
    assert (late.alpha is alpha, alpha.requires_grad, alpha.tolist()) == (True, True, [1, 1])


def test_a_restored_defaultdict_keeps_its_default() -> None:
    state = join(nn.Linear(3, 1), totals := Variables(sums=None))._loop.state
    totals.sums = defaultdict(float, loss=2.0)
    state.load([b"".join(state.save()[1])])
    assert (totals.sums["loss"], totals.sums["other"]) == (2, 0)


def test_a_load_state_dict_that_appends_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    rows = [1, 2]
    state = join(nn.Linear(3, 1), SimpleNamespace(state_dict=rows.copy, load_state_dict=rows.extend))._loop.state
    state.load([saved := b"".join(state.save()[1])])
    assert (rows, caplog.text) == ([1, 2], "")
    rows.pop()
    state.load([saved])
    assert "must replace all values" in caplog.text


def test_nan_and_infinity_reach_only_their_own_elements() -> None:
    model = nn.Linear(3, 1, bias=False)
    rows = torch.tensor([[torch.nan, 1, 1], [1, 1, 1], [1, torch.inf, 1], [1, 1, 5]])
    for step in join(model, shards=2).steps(1):
        for x in step.split(rows):
            step.backward(model(x).mean())
    assert str(model.weight.grad.tolist()) == "[[nan, inf, 2.0]]"


def test_parameters_of_several_types_get_the_gradient_of_the_batch() -> None:
    types = torch.bfloat16, torch.float64, torch.float16, torch.float32
    model = nn.ParameterList([*(torch.ones(3, dtype=each) for each in types), torch.tensor(1.0), torch.ones(0)])
    for step in join(model, shards=2).steps(1):
        for x in step.split(torch.arange(4.0)):
            step.backward((x * sum(p.sum() for p in model)).mean())
    assert all(torch.equal(p.grad, torch.full_like(p, 1.5)) for p in model)


@pytest.mark.parametrize("place", ["steps", "steps of an epoch", "validation"])
def test_an_error_of_the_data_does_not_finish_the_run(place: str) -> None:
    def batches() -> Any:
        yield torch.ones(2, 1)
        raise OSError

    def train() -> None:
        for _ in range(1) if place == "steps" else run.epochs(2):
            for _ in batches() if place == "validation" else run.steps(batches()):
                pass

    run = join(nn.Linear(1, 1))
    with pytest.raises(OSError, match=r"^$"):
        train()
    assert not run._loop.state.position.has_left


def test_a_batch_that_one_inner_loop_changes_for_the_next_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Linear(1, 1)
    for step in join(model, shards=2).steps([torch.rand(4, 1)] * 2):
        for _ in range(2):
            for x in step:
                step.backward(model(x.mul_(2) if step.number else x).mean())
        assert ("changed its batch in place" in caplog.text) == bool(step.number)
