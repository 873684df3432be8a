"""The rows of a table on the meta device begin as the program's calls say, or the table is refused."""

from __future__ import annotations

import copy
import math
import pickle
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import load  # noqa: E402
from paramserver.torch.model.embeddings.weights import check_initial_rows, sparse_weights  # noqa: E402

#: Each statement is run with `layer` and its weight `w`.
DRAWN = [
    "pass",
    "init.normal_(w, std=0.01)",
    "init.normal_(w.data, 0, 0.2)",
    "init.uniform_(w, -0.05, 0.05)",
    "init.zeros_(w)",
    "init.constant_(w, 0.0)",
    "init.xavier_uniform_(w)",
    "init.xavier_normal_(w.data, gain=2)",
    "init.kaiming_uniform_(w, a=5**0.5)",
    "init.kaiming_normal_(w, mode='fan_out')",
    "init.trunc_normal_(w, std=0.02)",
    "init.trunc_normal_(w.data, std=0.5, a=-0.3, b=0.3)",
    "w.data.normal_(mean=0.0, std=0.3)",
    "w.data.uniform_(-1, to=1)",
    "w.data.zero_()",
    "w.detach().normal_().mul_(0.1)",
    "w.data *= 0.1",
    "w.data /= 4",
    "with torch.no_grad(): layer.weight *= -3",
    "init.ones_(w); layer.reset_parameters()",
    "layer.apply(lambda each: init.normal_(each.weight, std=0.1)); layer.double()",
    "w.data.normal_(0, 0.1); w.data[7].zero_()",
    "w.data.normal_(0, 0.1); w.data[7] = 0",
    "init.normal_(w, std=0.1); init.constant_(w[7], 0)",
]
NOT_DRAWN = [
    "init.ones_(w)",
    "init.uniform_(w)",
    "init.normal_(w, 0.5, 0.1)",
    "init.trunc_normal_(w, a=0)",
    "init.orthogonal_(w)",
    "init.eye_(w)",
    "init.sparse_(w, 0.5)",
    "w.data.add_(1)",
    "w.data.add_(1).mul_(2)",
    "w.data.copy_(torch.ones(4000, 8))",
    "w.data.view(-1).clamp_(0, 1)",
    "w.data[3].zero_()",
    "w.data[:10] = 0",
    "w.data[:10].normal_(0, 0.1)",
    "w.data = w.data * 2 + 1",
    "layer.weight = nn.Parameter(torch.rand_like(w))",
]


def initialised(statement: str, device: str, kind: Any = nn.Embedding) -> Any:
    layer = kind(4000, 8, padding_idx=7, sparse=True, device=device)
    exec(statement, {"torch": torch, "nn": nn, "init": nn.init, "layer": layer, "w": layer.weight})
    return layer


def checked_std(layer: Any) -> float:
    check_initial_rows(weights := sparse_weights(layer))
    return weights["weight"].table.scale / math.sqrt(3)


@pytest.mark.parametrize("statement", DRAWN)
def test_a_table_has_the_deviation_of_a_real_weight(statement: str, caplog: pytest.LogCaptureFixture) -> None:
    expected = pytest.approx(initialised(statement, "cpu").weight.std().item(), rel=0.03)
    layer = initialised(statement, "meta")
    for each in layer, copy.deepcopy(layer), pickle.loads(pickle.dumps(layer)):
        assert checked_std(each) == expected
    assert checked_std(initialised(statement, "meta", nn.EmbeddingBag)) == expected
    assert not caplog.records


@pytest.mark.parametrize("statement", NOT_DRAWN)
def test_values_that_the_servers_cannot_draw_are_refused_until_initial_std_is_set(statement: str) -> None:
    layer = initialised(statement, "meta")
    with pytest.raises(ps.ModelError, match="initial_std"):
        checked_std(layer)
    layer.initial_std = 0.25
    assert checked_std(layer) == pytest.approx(0.25)


def test_a_subclass_may_initialise_its_weight_in_the_constructor() -> None:
    class Scaled(nn.Embedding):
        def reset_parameters(self) -> None:
            self.weight.data.normal_(0, 1 / self.embedding_dim)

    with torch.device("meta"):
        layer = Scaled(10, 8, sparse=True)
    assert checked_std(layer) == pytest.approx(1 / 8)


@pytest.mark.parametrize(
    "create",
    [
        lambda: nn.Embedding(3, 2, device="meta"),
        lambda: nn.Embedding(3, 2, sparse=True),
        lambda: nn.Linear(3, 2, device="meta"),
        lambda: nn.Embedding(3, 2, sparse=True, device="meta").to_empty(device="cpu"),
    ],
)
def test_other_weights_stay_ordinary_parameters(create: Callable[[], Any]) -> None:
    assert type(create().weight) is nn.Parameter


def test_a_table_whose_calls_were_not_recorded_never_gets_the_default_silently(
    caplog: pytest.LogCaptureFixture,
) -> None:
    layer = nn.Embedding(10, 8, device="meta")
    layer.sparse = True
    assert checked_std(layer) == pytest.approx(1)
    assert "initial_std" in caplog.text
    nn.init.zeros_(layer.weight)
    with pytest.raises(ps.ModelError, match=r"import paramserver\.torch before"):
        checked_std(layer)


@pytest.mark.long
def test_calls_are_recorded_if_pytorch_is_imported_later() -> None:
    code = """
import importlib.util, sys
finders = [*sys.meta_path]
import paramserver.torch
assert importlib.util.find_spec("torch") and "torch" not in sys.modules
import torch
assert not any("paramserver" in type(each).__module__ for each in sys.meta_path)
assert torch.nn.Embedding(9, 2, sparse=True, device="meta").weight.data.zero_().recorded_std == 0
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_train_draws_the_recorded_rows_and_a_loaded_model_draws_them_too(tmp_path: Path) -> None:
    def create() -> Any:
        return nn.EmbeddingBag(10**9, 1, sparse=True, device="meta")

    data, unseen = (torch.arange(8)[:, None], torch.ones(8, 1)), torch.arange(100, 3000)[:, None]
    model = create()
    nn.init.ones_(model.weight)
    with pytest.raises(ps.ModelError, match="initial_std"):
        ps.train(model, data, loss=nn.MSELoss(), epochs=1, workers=0)
    nn.init.normal_(model.weight, std=0.01)
    result = ps.train(model, data, loss=nn.MSELoss(), epochs=1, workers=0, run=tmp_path / "run")
    rows = load(result)(unseen)
    assert rows.std().item() == pytest.approx(0.01, rel=0.03)
    assert torch.equal(load(tmp_path / "run", create())(unseen), rows)
