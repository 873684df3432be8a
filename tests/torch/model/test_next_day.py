"""A module that learns day after day through `start` does as well as a plain loop that keeps its optimizer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")
from torch import nn  # noqa: E402

import paramserver as ps  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks")

IDS = 300
LOSS = nn.BCEWithLogitsLoss()


class Clicks(nn.Module):
    def __init__(self, device: str = "cpu") -> None:
        super().__init__()
        torch.manual_seed(1)
        self.head = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
        self.ids = nn.Embedding(IDS, 4, sparse=True, device=device)
        nn.init.normal_(self.ids.weight, std=0.01)

    def forward(self, ids: Any) -> Any:
        return self.head(self.ids(ids).sum(1))


def make_days(*sizes: int) -> list[tuple[Any, Any]]:
    torch.manual_seed(0)
    truth = 0.7 * torch.randn(IDS)
    days = [torch.randint(IDS, (rows, 5)) for rows in sizes]
    return [(ids, torch.bernoulli(truth[ids].sum(1, keepdim=True).sigmoid())) for ids in days]


def take_step(module: Any, optimizers: list[Any], ids: Any, clicks: Any) -> None:
    module.zero_grad()
    LOSS(module(ids), clicks).backward()
    for optimizer in optimizers:
        optimizer.step()


@pytest.mark.long
def test_five_days_are_within_0_005_in_log_loss_of_a_plain_loop(tmp_path: Path) -> None:
    *days, test = make_days(30_000, 1000, 1000, 1000, 1000, 10_000)
    plain = Clicks()
    optimizer = torch.optim.Adagrad(plain.parameters(), 0.1)
    settings: dict[str, Any] = {"optimizer": "adagrad", "learning_rate": 0.1, "batch_size": 250, "shards": 1}
    start: dict[str, Any] = {"epochs": 1}
    for number, day in enumerate(days):
        for ids, clicks in zip(*(each.split(250) for each in day), strict=True):
            take_step(plain, [optimizer], ids, clicks)
        result = ps.train(
            Clicks(), day, loss=LOSS, test=test, run=tmp_path / f"{number}", workers=0, **settings, **start
        )
        assert result.metrics["test_loss"] == pytest.approx(LOSS(plain(test[0]), test[1]).item(), abs=0.005)
        start = {"start": result.run}


ADAM: dict[str, Any] = {"optimizer": "adam", "learning_rate": 0.02, "batch_size": 0, "shards": 1, "workers": 0}


@pytest.mark.parametrize("freezes", [False, True])
def test_adam_takes_the_same_steps_as_in_pytorch(freezes: bool, tmp_path: Path) -> None:
    ours, plain = Clicks().double(), Clicks().double()
    # `SparseAdam` adds ε before the bias correction, so it is almost left out.
    optimizers = [
        torch.optim.Adam(plain.head.parameters(), 0.02, eps=1e-20),
        torch.optim.SparseAdam(plain.ids.parameters(), 0.02, eps=1e-20),
    ]
    start = None
    for number, (ids, clicks) in enumerate(make_days(50, 50, 50)):
        for module in (ours, plain):
            module.head[0].requires_grad_(not (freezes and number))
        for _ in range(3):
            take_step(plain, optimizers, ids, clicks.double())
        day = ids, clicks.double()
        start = ps.train(ours, day, loss=LOSS, steps=3, epsilon=1e-20, run=tmp_path / f"{number}", start=start, **ADAM)
    torch.testing.assert_close(ours.state_dict(), plain.state_dict())


def test_an_embedding_on_the_meta_device_continues_like_one_long_run(tmp_path: Path) -> None:
    (day,) = make_days(50)
    whole = ps.train(Clicks("meta"), day, loss=LOSS, steps=4, **ADAM)
    ps.train(Clicks("meta"), day, loss=LOSS, steps=2, run=tmp_path, **ADAM)
    assert ps.train(Clicks("meta"), day, loss=LOSS, steps=2, start=tmp_path, **ADAM).theta_sha256 == whole.theta_sha256


def test_a_layer_that_was_frozen_has_no_state_to_carry(tmp_path: Path) -> None:
    (day,) = make_days(50)
    frozen = Clicks()
    frozen.head[0].requires_grad_(False)
    ps.train(frozen, day, loss=LOSS, steps=2, run=tmp_path, **ADAM)
    result = ps.train(Clicks(), day, loss=LOSS, steps=2, start=tmp_path, **ADAM)
    assert result.data is not None
    assert any("not carried over" in note and "did not train head.0.weight" in note for note in result.data.notes)
