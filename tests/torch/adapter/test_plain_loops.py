"""In float64, several ranks compute what a plain loop with `torch.optim` computes on whole batches."""

from __future__ import annotations

import copy
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy, mse_loss  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset  # noqa: E402

from paramserver.torch import connect  # noqa: E402
from tests.support.processes.cluster import Cluster  # noqa: E402
from tests.support.processes.servers import Servers  # noqa: E402
from tests.support.processes.torch_ranks import Ranks, largest_difference  # noqa: E402
from tests.support.workloads.recommender import Recommender, ratings, train  # noqa: E402


class Tied(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.middle, self.head = nn.Embedding(9, 4), nn.Linear(4, 4), nn.Linear(4, 9)
        self.head.weight = self.tokens.weight

    def forward(self, tokens: Any, uses_middle: bool = True) -> Any:
        values = self.tokens(tokens)
        return self.head(self.middle(values) if uses_middle else values).mT


def masked_tokens(job: dict[str, Any], rows: int = 35, habit: str = "") -> float:
    """Half of the targets are masked, and the first five rows have none."""
    model = Tied().double()
    plain = copy.deepcopy(model)
    tokens = torch.randint(9, (rows, 5))
    targets = torch.where(torch.rand(rows, 5) < 0.5, -100, (tokens + 1) % 9)
    targets[:, 0] = 1
    targets[:5] = -100
    loader = DataLoader(TensorDataset(tokens, targets), 16)
    optimizer = torch.optim.AdamW(plain.parameters(), 0.01)
    for step, (x, y) in enumerate(5 * [*loader]):
        optimizer.zero_grad()
        cross_entropy(plain(x, habit != "unused layer" or step % 2), y).backward()
        if "clip" in habit:
            nn.utils.clip_grad_norm_(plain.parameters(), 0.5)
        optimizer.step()
    clipping = {"clip_norm": 0.5} if habit == "clip_norm" else {}
    with connect(model, loader, epochs=5, optimizer="adamw", learning_rate=0.01, **clipping, **job) as run:
        for _ in run.epochs():
            for x, y in run.batches():
                count = (y != -100).sum()
                size = 2 if habit == "accumulation" else len(x)
                for inputs, labels in zip(x.split(size), y.split(size), strict=True):
                    scores = model(inputs, habit != "unused layer" or run.step % 2)
                    (cross_entropy(scores, labels, reduction="sum") / count.clamp(min=1)).backward()
                run.push(samples=None if habit == "no samples" else count)
    return largest_difference(model.state_dict(), plain.state_dict())


@pytest.mark.parametrize(
    ("rows", "habit"), [(35, ""), (33, "accumulation"), (35, "clip_norm"), (35, "no samples"), (35, "unused layer")]
)
def test_tied_weights_masked_losses_and_a_last_batch_too_small_for_all_ranks(
    cluster: Cluster, address: str, rows: int, habit: str
) -> None:
    ranks = Ranks(cluster, address, masked_tokens, 3, rows=rows, habit=habit)
    # PyTorch adds 1e-6 to the norm by which it clips.
    assert max(ranks.results()) < (1e-6 if habit == "clip_norm" else 1e-13)
    assert not ranks.output()


def tables(job: dict[str, Any], way: str = "") -> list[float]:
    model = Recommender()
    plain = copy.deepcopy(model)
    loader = ratings()
    rows = [plain.users.weight, plain.history.weight]
    optimizers = torch.optim.Adam(plain.head.parameters(), 0.01), torch.optim.Adagrad(rows, 0.1, eps=1e-8)
    for ids, targets in 3 * [*loader]:
        plain.zero_grad()
        mse_loss(plain(ids), targets).backward()
        for optimizer in optimizers:
            optimizer.step()
    forward = torch.compile(model, backend="aot_eager") if way == "compiled" else model
    groups = [{"tensors": ["users.weight", "history.weight"], "name": "adagrad", "learning_rate": 0.1}]
    with connect(forward, loader, epochs=3, optimizer="adam", learning_rate=0.01, groups=groups, **job) as run:
        for _ in run.epochs():
            for ids, targets in run.batches():
                if way == "prefetch":
                    # More rows than the step needs from one table, and fewer from the other.
                    run.prefetch({model.users: torch.arange(50), model.history: ids[:, 2:]})
                mse_loss(forward(ids), targets).backward()
                run.push()
            if run.should_validate:
                model(ids)
        inside = largest_difference(model.state_dict(), plain.state_dict())
    assert model.items.weight is model.history.weight
    return [inside, largest_difference(model.state_dict(), plain.state_dict())]


@pytest.mark.parametrize("way", ["", "prefetch", pytest.param("compiled", marks=pytest.mark.long)])
def test_tables_on_two_servers_with_adam_for_dense_layers_and_adagrad_for_rows(cluster: Cluster, way: str) -> None:
    ranks = Ranks(cluster, Servers(cluster, 2).addresses, tables, 2, way=way)
    assert max(map(max, ranks.results())) < 1e-12


def whole_batches(job: dict[str, Any]) -> float:
    model = Recommender()
    plain = copy.deepcopy(model)
    loader = ratings()
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for ids, targets in 2 * [*DataLoader(loader.dataset, 32)]:
        optimizer.zero_grad()
        mse_loss(plain(ids), targets).backward()
        optimizer.step()
    with connect(model, loader, epochs=2, split=False, learning_rate=0.1, **job) as run:
        train(run, model)
    return largest_difference(model.state_dict(), plain.state_dict())


def test_without_split_two_ranks_equal_a_plain_loop_with_twice_the_batch(cluster: Cluster, address: str) -> None:
    assert max(Ranks(cluster, address, whole_batches, 2).results()) < 1e-13


def rows_of_each_epoch(job: dict[str, Any], **settings: Any) -> list[Any]:
    model = nn.Linear(1, 1)
    seen = []
    loader = DataLoader(torch.arange(41.0)[:, None], 8, shuffle=True)
    with connect(model, loader, epochs=3, learning_rate=1e-4, **settings, **job) as run:
        for epoch in run.epochs():
            rows, drawn = [], float(torch.rand(()))
            for x in run.batches():
                rows += x.flatten().tolist()
                model(x).mean().backward()
                run.push()
            seen.append((epoch, run.should_validate, drawn, rows))
    return seen


@pytest.mark.parametrize(
    "settings", [{}, {"mode": "async"}, {"mode": "ssp", "staleness": 2}, {"split": False}], ids=str
)
def test_each_epoch_has_every_row_once_in_a_new_order_and_only_rank_0_validates(
    cluster: Cluster, address: str, settings: dict[str, Any]
) -> None:
    first, second = Ranks(cluster, address, rows_of_each_epoch, 2, **settings).results()
    assert [each[:2] for each in first + second] == [
        (0, True),
        (1, True),
        (2, True),
        (0, False),
        (1, False),
        (2, False),
    ]
    for one, other in zip(first, second, strict=True):
        assert one[2] == other[2]
        assert sorted(one[3] + other[3]) == [*range(41)]
    assert len({each[2] for each in first}) == len({tuple(each[3]) for each in first}) == 3


def test_one_rank_has_the_statistics_of_a_plain_batch_normalisation(job: dict[str, Any]) -> None:
    model = nn.Sequential(nn.BatchNorm1d(3), nn.utils.parametrizations.spectral_norm(nn.Linear(3, 2))).double()
    plain = copy.deepcopy(model)
    loader = DataLoader(3 * torch.randn(20, 3).double() + 1, 4)
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for x in 2 * [*loader]:
        optimizer.zero_grad()
        plain(x).square().mean().backward()
        optimizer.step()
    with connect(model, loader, epochs=2, learning_rate=0.1, **job) as run:
        for _ in run.epochs():
            for x in run.batches():
                model(x).square().mean().backward()
                run.push()
    assert largest_difference(model.state_dict(), plain.state_dict()) < 1e-13
    assert model[0].num_batches_tracked == 10


def test_autocast_around_the_whole_loop_sees_each_new_theta(job: dict[str, Any]) -> None:
    model = nn.Linear(3, 1)
    with torch.autocast("cpu"), connect(model, steps=60, learning_rate=0.1, **job) as run:
        for _ in run.steps():
            loss = (model(torch.randn(16, 3)) - 1).square().mean()
            loss.backward()
            run.push(loss)
    assert model.bias.item() == pytest.approx(1, abs=0.02)
