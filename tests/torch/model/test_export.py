"""A model that was trained on the meta device loads into an ordinary module."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

import paramserver as ps  # noqa: E402
from paramserver.torch import load  # noqa: E402

ALL_IDS = torch.arange(100).reshape(50, 2)


def network(size: int = 100, **options: Any) -> Any:
    return torch.nn.Sequential(torch.nn.EmbeddingBag(size, 3, padding_idx=4, **options), torch.nn.Linear(3, 1))


@pytest.fixture(scope="module")
def result(tmp_path_factory: pytest.TempPathFactory) -> ps.Result:
    module = network(sparse=True, device="meta")
    module[0].initial_std = 0.3
    data = torch.randint(60, (40, 2)), torch.rand(40, 1)
    run = tmp_path_factory.mktemp("export") / "run"
    return ps.train(module, data, loss=torch.nn.MSELoss(), lr=0.1, steps=5, seed=3, workers=0, run=run)


@pytest.mark.parametrize("is_sparse", [True, False])
@pytest.mark.parametrize("is_saved", [True, False])
def test_the_ordinary_module_predicts_the_same_also_for_unseen_ids(
    result: ps.Result, is_sparse: bool, is_saved: bool, caplog: pytest.LogCaptureFixture
) -> None:
    loaded = load(result.run if is_saved else result, network(sparse=is_sparse))
    plain = network()
    plain.load_state_dict(loaded.state_dict())

    np.testing.assert_allclose(plain(ALL_IDS).detach(), result.predict(ALL_IDS), atol=1e-6)
    assert not plain[0].weight[4].any()
    assert not caplog.text


def test_the_ordinary_model_can_be_saved_again(result: ps.Result, tmp_path: Path) -> None:
    ps.load(result.run, network()).save(tmp_path / "model")
    np.testing.assert_allclose(ps.load(tmp_path / "model", network()).predict(ALL_IDS), result.predict(ALL_IDS))


def test_an_embedding_that_is_too_small_is_refused(result: ps.Result) -> None:
    with pytest.raises(
        ps.ModelError, match=r"trained with keys up to \d+, but this embedding has 10 rows.*'0.weight.keys'"
    ):
        load(result, network(10))
