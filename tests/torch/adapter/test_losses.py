"""Losses that are not a mean over the rows, on ranks that divide each batch, against the plain loop in float64."""

from __future__ import annotations

import copy
import itertools
import threading
from collections.abc import Callable
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn.functional import (  # noqa: E402
    binary_cross_entropy_with_logits,
    cross_entropy,
    kl_div,
    l1_loss,
    mse_loss,
    nll_loss,
)
from torch.utils.checkpoint import checkpoint  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import connect  # noqa: E402
from paramserver.torch.adapter.loss.interception import Interception  # noqa: E402
from tests.support.processes.cluster import Cluster  # noqa: E402
from tests.support.processes.torch_ranks import Ranks, largest_difference  # noqa: E402

Job = dict[str, Any]

WEIGHTS = torch.tensor([0.3, 7.1, 1.9], dtype=torch.float64)
#: On three ranks, batches have parts of 7, 8 and 8 rows. The last one has parts of 2 and 3, and an idle rank.
ROWS, BATCH_SIZE = 74, 23


class Tagger(nn.Module):  # type: ignore[misc]
    """Scores three classes for each of a row's four tokens."""

    def __init__(self, is_sparse: bool = False) -> None:
        super().__init__()
        self.tokens, self.head = nn.Embedding(9, 5, sparse=is_sparse), nn.Linear(5, 3)
        self.scale = nn.Parameter(torch.zeros(()))
        self.double()

    def forward(self, tokens: Any) -> Any:
        return self.head(self.tokens(tokens).tanh()) + self.scale


class Batch:
    """The scores of some rows, and several kinds of targets."""

    def __init__(self, model: Any, *tensors: Any) -> None:
        self.model, self.tensors = model, tensors
        self.x, self.labels, self.y, self.values = tensors
        self.n, self.mask = len(self.x), self.y >= 0
        self.scores = model(self.x)
        self.first = self.scores[:, 0]
        self.errors = (self.scores - self.values).square()

    def pieces(self, size: int) -> list[Batch]:
        return [Batch(self.model, *each) for each in zip(*(each.split(size) for each in self.tensors), strict=True)]

    def tagging(self, **options: Any) -> Any:
        return cross_entropy(self.scores.mT, self.y, **options)

    def weighted(self, **options: Any) -> Any:
        return cross_entropy(self.first, self.labels, WEIGHTS, **options)

    def divergence(self) -> Any:
        return kl_div(self.first.log_softmax(1), self.values[:, 0].softmax(1), reduction="batchmean")

    def penalty(self) -> Any:
        weight = self.model.head.weight
        squares = sum(each.square().sum() for each in self.model.head.parameters())
        return 0.01 * (
            squares + weight.abs().mean() + weight.norm() + (weight @ weight.T - torch.eye(3)).square().sum()
        )


def loader(batch_size: int = BATCH_SIZE) -> Any:
    """The first part of the first batch has no tags, nor has the whole third batch."""
    generator = torch.Generator().manual_seed(0)
    x, labels, y = (
        torch.randint(high, size, generator=generator) for high, size in [(9, (ROWS, 4)), (3, (ROWS,)), (3, (ROWS, 4))]
    )
    y[torch.rand(ROWS, 4, generator=generator) < 0.4] = -100
    y[:7] = y[46:69] = -100
    values = torch.rand(ROWS, 4, 3, generator=generator).double()
    return DataLoader(TensorDataset(x, labels, y, values), batch_size)


def tagged(b: Batch, loss: Callable[[], Any]) -> Any:
    """The plain loop needs this guard where a loss without targets has no finite gradient."""
    return loss() if b.mask.any() else 0 * b.scores.sum()


def compiled(b: Batch, **options: Any) -> Any:
    return torch.compile(cross_entropy, backend="aot_eager")(b.scores.flatten(0, 1), b.y.flatten(), **options)


def two_tasks(b: Batch) -> Any:
    return torch.stack([cross_entropy(b.first, b.labels), b.errors.mean()])


def with_moved_inputs(b: Batch) -> Any:
    inputs = b.model.tokens(b.x[:, 0]).detach().requires_grad_()
    b.model.head(inputs).sin().sum().backward()
    b.model.zero_grad()
    return cross_entropy(b.model.head(inputs.detach() + inputs.grad), b.labels, WEIGHTS)


#: Each returns a loss, or several to propagate one after the other.
EXACT: dict[str, Callable[[Batch], Any]] = {
    "class weights": lambda b: b.weighted(),
    "module": lambda b: nn.NLLLoss(WEIGHTS, ignore_index=1)(b.first.log_softmax(1), b.labels),
    "ignored": lambda b: nll_loss(b.scores.log_softmax(2).flatten(0, 1), b.y.flatten()),
    "spatial": lambda b: b.tagging(weight=WEIGHTS),
    "smoothing": lambda b: b.tagging(weight=WEIGHTS, label_smoothing=0.1),
    "probabilities": lambda b: cross_entropy(b.scores.mT, b.values.softmax(2).mT, WEIGHTS),
    "selected probabilities": lambda b: tagged(b, lambda: cross_entropy(b.scores[b.mask], b.values[b.mask])),
    "weighted squares": lambda b: mse_loss(b.scores, b.values, weight=b.values),
    "weighted distances": lambda b: l1_loss(b.scores, b.values, weight=b.values),
    "selected": lambda b: binary_cross_entropy_with_logits(b.scores[b.mask], b.values[b.mask]),
    "two of one selection": lambda b: b.errors[b.mask].mean() + 2 * b.tagging(),
    "handwritten": lambda b: tagged(b, lambda: (b.errors.sum(2) * b.mask).sum() / b.mask.sum()),
    "clamped": lambda b: (b.errors.sum(2) * b.mask).sum() / b.mask.sum().clamp(min=1),
    "with a penalty": lambda b: b.tagging() / 4 + b.penalty(),
    "with a learnt factor": lambda b: b.weighted() * b.model.scale.exp() - b.model.scale,
    "switched off": lambda b: 0 * b.errors.mean() + b.weighted().mean(),
    "penalty apart": lambda b: [b.penalty(), b.weighted()],
    "even terms": lambda b: b.errors.mean() + cross_entropy(b.first, b.labels) + b.divergence(),
    "stacked": lambda b: torch.stack([b.errors.mean(), b.scores.mean()]).sum(),
    "sum": lambda b: 0.01 * b.errors.sum() * 3,
    "autoencoder": lambda b: (
        0.03 * (mse_loss(b.scores, b.values, reduction="sum") - 0.5 * torch.sum(1 - b.first.exp()))
    ),
    "sum of tokens": lambda b: 0.03 * b.tagging(reduction="sum", label_smoothing=0.1),
    "sum, mean and penalty": lambda b: 0.03 * b.errors.mean(1).sum() + b.errors.mean() + b.penalty(),
    "squared norm": lambda b: 0.03 * b.scores.norm() ** 2,
    "sum by rows": lambda b: b.errors.sum() / 2 / b.n,
    "sum by values": lambda b: b.errors.sum() / b.errors.numel(),
    "sum times inverse": lambda b: 1 / b.n * b.errors.sum() if b.n > 2 else b.errors.sum() / b.n,
    "divided first": lambda b: (b.errors / b.n).sum(),
    "rows first": lambda b: b.errors.mean(0).sum() + b.errors.mean(0).mean() + (b.errors.sum(0) / b.n).mean(),
    "only rows first": lambda b: b.errors.mean(0).mean(),
    "time first": lambda b: b.errors.transpose(0, 1).mean(1).sum(),
    "each row": lambda b: torch.stack([each.errors[0, : 1 + each.labels].mean() for each in b.pieces(1)]).mean(),
    "joined rows": lambda b: torch.cat([e.errors[0, : 1 + e.labels].mean().view(1) for e in b.pieces(1)]).mean(),
    "pooled rows": lambda b: torch.stack([e.errors[0, : 1 + e.labels].mean(0) for e in b.pieces(1)]).sin().mean(),
    "each row apart": lambda b: [each.errors[0, : 1 + each.labels].mean() / b.n for each in b.pieces(1)],
    # A part of 7 rows has one piece, and the others two.
    "pieces": lambda b: [(each.errors.mean() + each.divergence()) * each.n / b.n for each in b.pieces(7)],
    "pieces at once": lambda b: sum(each.errors.mean() * (each.n / b.n) for each in b.pieces(2)),
    "divergences of pieces": lambda b: [each.divergence() * each.n / b.n for each in b.pieces(2)],
    "summed pieces": lambda b: [0.03 * mse_loss(each.values, each.scores, reduction="sum") for each in b.pieces(3)],
    "learnt weights of tasks": lambda b: (b.model.scale.exp() * two_tasks(b) - b.model.scale).sum(),
    "weights of tasks": lambda b: (two_tasks(b) * torch.tensor([0.7, 0.3])).sum() + (two_tasks(b) * WEIGHTS[:2]).mean(),
    "one loss in a vector": lambda b: (torch.zeros(1) + b.errors.mean()).sum(),
    "gathered loss": lambda b: b.weighted().unsqueeze(0).mean(),
    "inner inverse": lambda b: (b.errors * (1 / b.n)).sum() + (b.errors / (2 * b.n)).sum(),
    "equal weights": lambda b: (b.errors.sum((1, 2)) * torch.full((b.n,), 1 / b.n, dtype=torch.float64)).sum(),
    "mean as second operand": lambda b: (b.model.scale.exp() * b.errors.mean(0)).sum(),
    "selected parameters": lambda b: b.errors.mean() + 0.3 * b.model.head.weight[[0, 2, 1, 0]].square().sum(),
    "penalty on all rows": lambda b: b.errors.mean() + 0.3 * b.model.tokens(torch.arange(9)).square().sum(),
    "ratio of means": lambda b: tagged(b, lambda: (b.errors.sum(2) * b.mask).mean() / b.mask.double().mean()),
    "nanmean": lambda b: tagged(b, lambda: torch.where(b.mask, b.errors.sum(2), torch.nan).nanmean()),
    "other sums": lambda b: 0.03 * (b.scores.norm(1) + b.errors.sum(0).mean() + b.first[:, 0] @ b.first[:, 1]),
    "density": lambda b: -0.03 * torch.distributions.Normal(b.scores, 1).log_prob(b.values).sum(),
    "root of each row": lambda b: sum(each.mean().sqrt() for each in b.errors) / b.n,
    "gradient of inputs": with_moved_inputs,
    "summed pieces by rows": lambda b: [each.errors.sum() / b.n for each in b.pieces(2)],
    "summed pieces by tags": lambda b: [each.tagging(reduction="sum") / b.mask.sum() for each in b.pieces(3)],
    "weighted pieces": lambda b: [
        each.weighted(label_smoothing=0.1) * WEIGHTS[each.labels].sum() / WEIGHTS[b.labels].sum()
        for each in b.pieces(3)
    ],
    "checkpoint": lambda b: cross_entropy(checkpoint(torch.sin, b.first, use_reentrant=True), b.labels, WEIGHTS),
    "checkpointed loss": lambda b: checkpoint(cross_entropy, b.first, b.labels, WEIGHTS, use_reentrant=False),
}
COMPILED: dict[str, Callable[[Batch], Any]] = {
    "compiled": compiled,
    "compiled with weights": lambda b: compiled(b, weight=WEIGHTS) + b.penalty(),
}
MIXED: dict[str, Callable[[Batch], Any]] = {
    "weights and squares": lambda b: b.weighted() + b.errors.mean(),
    "weights and a sum": lambda b: b.weighted() + 0.03 * b.errors.sum(),
    "two heads": lambda b: b.tagging() + b.weighted(),
    "two heads apart": lambda b: [b.tagging(), b.weighted()],
    "pieces by rows": lambda b: [each.weighted() * each.n / b.n for each in b.pieces(4)],
}
UNCLEAR: dict[str, Callable[[Batch], Any]] = {
    "by batch_size": lambda b: b.errors.sum() / BATCH_SIZE + 0.03 * b.scores.sum(),
    "by a number": lambda b: b.errors[b.labels > 0].sum() / (13 * int((b.labels > 0).sum()) + 0.5),
    "handwritten pieces": lambda b: [0.03 * each.errors.sum() for each in b.pieces(5)],
    "times a share": lambda b: 0.3 / b.n * b.errors.sum(),
    "normalised weights": lambda b: (b.errors * (b.values / b.values.sum())).sum(),
    "times a tensor": lambda b: b.errors.sum() * torch.tensor(0.03),
}
JOINT: dict[str, Callable[[Batch], Any]] = {
    "root of a mean": lambda b: mse_loss(b.scores, b.values).sqrt(),
    "dice": lambda b: 1 - (b.scores.sigmoid() * b.values).sum() / (b.scores.sigmoid() + b.values).sum(),
    "norm of rows": lambda b: b.errors.mean() + 0.01 * b.model.tokens(b.x).norm(),
}
LOSSES = JOINT | EXACT | COMPILED | MIXED | UNCLEAR


def backward(loss: Any) -> Any:
    losses = loss if isinstance(loss, list) else [loss]
    for each in losses:
        each.backward(retain_graph=len(losses) > 1)
    return sum(losses)


def plain_loop(model: Any, loss_of: Callable[[Batch], Any], batches: Any, accumulated: int = 1) -> tuple[Any, float]:
    """Return the result and the last loss."""
    plain = Tagger()
    plain.load_state_dict(model.state_dict())
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for number, batch in enumerate(batches, 1):
        loss = backward(loss_of(Batch(plain, *batch)))
        if number % accumulated == 0:
            for each in plain.parameters():
                each.grad = torch.zeros_like(each) if each.grad is None else each.grad / accumulated
            optimizer.step()
            optimizer.zero_grad()
    return plain.state_dict(), loss.item()


def train(job: Job, step: Callable[[Any, Batch], object], model: Any, batches: Any, **settings: Any) -> Any:
    with connect(model, batches, epochs=1, learning_rate=0.1, **settings, **job) as run:
        for _ in run.epochs():
            for batch in run.batches():
                step(run, Batch(model, *batch))
    return model.state_dict()


def compare(job: Job, names: list[str], is_sparse: bool = False) -> dict[str, float]:
    """Train with each loss in a job of its own. The loop passes a tensor, a float or nothing to `push`, in turn."""
    differences: dict[str, float] = {}
    for name in names:

        def step(run: Any, batch: Batch, name: str = name) -> None:
            loss = backward(LOSSES[name](batch))
            run.push([loss, loss.item(), None][(run.step + run.rank) % 3])

        model = Tagger(is_sparse)
        expected, _ = plain_loop(model, LOSSES[name], loader())
        result = train(job | {"name": f"{job['name']}-{len(differences)}"}, step, model, loader())
        differences[name] = largest_difference(result, expected)
    return differences


@pytest.mark.parametrize(
    ("names", "workers", "is_sparse"),
    [
        pytest.param([*EXACT], 3, False, id="dense"),
        pytest.param(["spatial", "clamped", "autoencoder", "summed pieces by tags"], 2, True, id="table"),
        pytest.param([*COMPILED], 3, False, id="compiled", marks=pytest.mark.long),
        pytest.param(["weights and a sum", *UNCLEAR, *JOINT], 1, False, id="alone"),
    ],
)
def test_a_loss_gives_the_result_of_its_plain_loop(
    cluster: Cluster, address: str, names: list[str], workers: int, is_sparse: bool
) -> None:
    for differences in Ranks(cluster, address, compare, workers, names=names, is_sparse=is_sparse).results():
        assert {name: each for name, each in differences.items() if not each < 1e-12} == {}


@pytest.mark.parametrize("name", [*MIXED, *UNCLEAR])
def test_a_loss_that_the_parts_cannot_give_is_refused_at_the_first_push(job: Job, name: str) -> None:
    with pytest.raises(ps.ModelError, match="pass split=False" if name in MIXED else "batch_size / len"):
        train(job | {"workers": 3}, lambda run, b: run.push(backward(LOSSES[name](b))), Tagger(), loader())


@pytest.mark.parametrize("name", JOINT)
def test_a_loss_that_is_not_linear_in_its_rows_is_refused(job: Job, name: str) -> None:
    with pytest.raises(ps.ModelError, match="not linear"):
        train(job | {"workers": 3}, lambda run, b: run.push(backward(LOSSES[name](b))), Tagger(), loader())


def test_a_backward_pass_from_many_losses_is_refused(job: Job) -> None:
    def step(run: Any, b: Batch) -> None:
        b.errors.backward(torch.ones_like(b.errors))
        run.push()

    with pytest.raises(ps.ModelError, match="passes a gradient"):
        train(job | {"workers": 2}, step, Tagger(), loader())


def test_a_round_factor_that_equals_one_over_the_rows_is_refused(job: Job) -> None:
    with pytest.raises(ps.ModelError, match="batch_size / len"):
        train(job | {"workers": 2}, lambda run, b: run.push(backward(0.1 * b.errors.sum())), Tagger(), loader(20))


def follow_advice(job: Job) -> dict[str, float]:
    def count(b: Batch) -> int:
        return int((b.labels > 0).sum())

    def difference(loss_of: Any, step: Any, batches: Any, accumulated: int = 1) -> float:
        model = Tagger()
        expected, _ = plain_loop(model, loss_of, batches, accumulated)
        own = job | {"name": f"{job['name']}-{next(numbers)}"}
        return largest_difference(train(own, step, model, batches, split=accumulated == 1), expected)

    def pushing(loss_of: Any, samples_of: Any = lambda _: None, factor: int = 1) -> Any:
        return lambda run, b: run.push(backward(factor * loss_of(b)), samples=samples_of(b))

    def as_whole_batch(loss_of: Any) -> Any:
        def step(run: Any, b: Batch) -> None:
            losses = loss_of(b)
            run.push(backward([each * run.batch_size / b.n for each in (losses if type(losses) is list else [losses])]))

        return step

    def from_many_losses(run: Any, b: Batch) -> None:
        b.errors.backward(torch.full_like(b.errors, 1 / b.errors.numel()))
        run.push(samples=b.n)

    def with_factor(run: Any, b: Batch) -> None:
        b.weighted().backward(torch.tensor(2.0).double())
        run.push()

    root = JOINT["root of a mean"]

    def tenth(b: Batch) -> Any:
        return 0.1 * b.errors.mean((1, 2)).sum()

    def by_count(b: Batch) -> Any:
        return b.errors[b.labels > 0].sum() / (12.5 * count(b) or 1)

    def normalised(b: Batch) -> Any:
        return (b.errors.mean((1, 2)) * ((1 + b.labels.double()) / (1 + b.labels).sum())).sum()

    def sum_and_penalty(b: Batch) -> Any:
        return b.errors.sum() / b.n + b.penalty()

    def with_fixed_points(b: Batch) -> Any:
        return b.errors.mean() + b.model(torch.arange(5)).square().mean()

    numbers = itertools.count()
    mixed, inverse, summed = MIXED["weights and squares"], EXACT["sum times inverse"], EXACT["sum"]
    whole = DataLoader(torch.utils.data.Subset(loader().dataset, range(72)), 12)
    return {
        "split=False": difference(mixed, pushing(mixed), whole, accumulated=2),
        "as DDP": difference(lambda b: sum(map(mixed, b.pieces(6))) / 2, pushing(mixed, lambda b: b.n), whole),
        "roots of parts": difference(lambda b: sum(map(root, b.pieces(6))) / 2, pushing(root, lambda b: b.n), whole),
        "given gradient": difference(lambda b: b.errors.mean(), from_many_losses, loader()),
        "given factor": difference(lambda b: 2 * b.weighted(), with_factor, loader()),
        "no batch": difference(with_fixed_points, pushing(with_fixed_points, lambda b: b.n), loader()),
        "a count": difference(by_count, pushing(by_count, count), loader()),
        **{
            name: difference(UNCLEAR[name], as_whole_batch(UNCLEAR[name]), loader())
            for name in ("by batch_size", "handwritten pieces", "times a tensor")
        },
        "a round factor": difference(tenth, as_whole_batch(tenth), loader(20)),
        # Only the last batch has parts of ten rows.
        "a round factor at the end": difference(tenth, pushing(tenth), loader(54)),
        "an inverse at the end": difference(inverse, pushing(inverse), loader(54)),
        "samples undo the scaling": difference(summed, pushing(summed, lambda _: 1, factor=2), loader()),
        "normalised": difference(normalised, pushing(normalised, lambda b: (1 + b.labels).sum()), loader()),
        "divided": difference(sum_and_penalty, pushing(sum_and_penalty, lambda b: b.n), loader()),
    }


def test_the_advice_and_stated_samples_give_the_plain_result(cluster: Cluster, address: str) -> None:
    for differences in Ranks(cluster, address, follow_advice, 2).results():
        assert {name: each for name, each in differences.items() if not each < 1e-12} == {}


def test_stated_samples_are_refused_for_a_sum_with_other_terms(job: Job) -> None:
    with pytest.raises(ps.ModelError, match="leave out samples"):
        train(
            job | {"workers": 2},
            lambda run, b: run.push(backward(b.errors.sum() + b.penalty()), samples=b.n),
            Tagger(),
            loader(),
        )


def last_loss(job: Job, name: str) -> float:
    model = Tagger()
    _, expected = plain_loop(model, LOSSES[name], loader())
    train(job, lambda run, b: run.push(backward(LOSSES[name](b))), model, loader())
    return expected


@pytest.mark.parametrize("name", ["spatial", "autoencoder"])
def test_the_status_has_the_loss_of_the_whole_batch_and_the_first_line_says_how_it_is_divided(
    cluster: Cluster, address: str, name: str
) -> None:
    ranks = Ranks(cluster, address, last_loss, 2, name=name)
    expected = ranks.results()[0]
    with ps.Client(address) as client:
        assert client.status().loss == pytest.approx(expected, rel=1e-12)
    (line,) = ranks.whole_output().splitlines()
    assert all(word in line for word in ("2 ranks", "23 rows", "11 or 12", "split=False"))


def rare_class(job: Job, **settings: Any) -> float:
    """Return the probability of a class that has one row in 20, and the same total weight as the other."""
    model = nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 2))
    labels = torch.where(torch.arange(640) % 20 == 7, 1, 0)
    # Every other part of rank 0 has no target.
    labels[torch.arange(640) % 32 < 8] = -100
    weights = 1 / labels[labels >= 0].bincount()
    batches = DataLoader(TensorDataset(torch.ones(640, 1), labels), 16)
    with connect(model, batches, epochs=5, learning_rate=0.05, **settings, **job) as run:
        for _ in run.epochs():
            for x, y in run.batches():
                run.push(backward(cross_entropy(model(x), y, weights)))
    assert model[0].running_mean.item() == pytest.approx(1, abs=1e-3)
    return float(model.train()(torch.ones(2, 1)).softmax(1)[0, 1].detach())


@pytest.mark.parametrize("mode", ["async", "ssp"])
def test_class_weights_count_in_the_other_modes(cluster: Cluster, address: str, mode: str) -> None:
    alone = Ranks(cluster, address, rare_class, 1).results()[0]
    assert Ranks(cluster, address, rare_class, 2, mode=mode).results()[0] == pytest.approx(alone, abs=0.08)


def test_threads_see_only_their_own_calls_and_pytorch_is_whole_afterwards() -> None:
    original, interception, calls = torch.autograd.backward, Interception(torch.autograd, "backward"), []
    has_entered, has_left = threading.Event(), threading.Event()

    def other() -> None:
        with interception.handled_by(lambda *_, **__: calls.append("other")):
            has_entered.set()
            has_left.wait(10)
            torch.ones(()).backward()

    thread = threading.Thread(target=other)
    with interception.handled_by(lambda *_, **__: calls.append("first")):
        thread.start()
        has_entered.wait(10)
        torch.ones(()).backward()
    torch.ones((), requires_grad=True).backward()
    has_left.set()
    thread.join()
    assert calls == ["first", "other"]
    assert torch.autograd.backward is original


def scaled_loop(job: Job, dtype: Any, is_enabled: bool = True, is_compiled: bool = False) -> float:
    model = nn.Linear(4, 1)
    plain, x = copy.deepcopy(model), torch.randn(32, 4)

    def loss_of(network: Any) -> Any:
        with torch.autocast("cpu", dtype, enabled=dtype is not None):
            return mse_loss(network(x).float(), x.sum(1, keepdim=True))

    optimizer = torch.optim.SGD(plain.parameters(), 0.05, weight_decay=0.5)
    scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=is_enabled)
    for _ in range(6):
        optimizer.zero_grad()
        scaler.scale(loss_of(plain)).backward()
        scaler.step(optimizer)
        scaler.update()
    loss_of = torch.compile(loss_of, backend="aot_eager") if is_compiled else loss_of
    with connect(model, steps=6, learning_rate=0.05, weight_decay=0.5, **job) as run:
        for _ in run.steps():
            loss = loss_of(model)
            scaler.scale(loss).backward()
            scaler.unscale_(optimizer)
            run.push(loss)
            scaler.update()
    assert scaler.is_enabled() == is_enabled
    return largest_difference(model.state_dict(), plain.state_dict())


@pytest.mark.parametrize(("dtype", "is_enabled"), [(None, True), (torch.bfloat16, True), (torch.float16, False)])
def test_a_loop_with_a_scaler_equals_its_plain_loop(job: Job, dtype: Any, is_enabled: bool) -> None:
    assert scaled_loop(job, dtype, is_enabled) < 1e-6


@pytest.mark.parametrize("is_compiled", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_scaler_is_refused_with_float16(job: Job, is_compiled: bool) -> None:
    with pytest.raises(ps.ModelError, match=r"torch\.bfloat16"):
        scaled_loop(job, torch.float16, is_compiled=is_compiled)
