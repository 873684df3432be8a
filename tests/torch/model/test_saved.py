"""A saved PyTorch module is loaded into the class or the object that the user passes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch.nn import functional  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import Model, load  # noqa: E402


class Net(torch.nn.Module):
    """Has everything that a new module would get wrong: a frozen layer, a random buffer and running statistics."""

    def __init__(self, width: int = 4) -> None:
        super().__init__()
        self.register_buffer("shift", torch.randn(3))
        self.frozen = torch.nn.Linear(3, width).requires_grad_(False)
        self.norm = torch.nn.BatchNorm1d(width)
        self.head = torch.nn.Linear(width, 1)

    def forward(self, x: torch.Tensor) -> Any:
        return self.head(self.norm(self.frozen(x + self.shift)))


X = torch.linspace(-3, 3, 96).reshape(32, 3).sin()
Y = (X[:, :1] > 0).float()


def own_loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return (output - target).abs().mean()


def train(folder: Path, loss: Any, width: int = 4) -> torch.nn.Module:
    module = Net(width)
    ps.train(module, (X, Y), loss=loss, epochs=2, shards=1, workers=0, run=folder / "run").save(folder / "saved")
    for file in folder.rglob("*.pickle"):
        file.unlink()
    return module.eval()


@pytest.mark.parametrize("name", ["run", "saved"])
@pytest.mark.parametrize(
    ("loss", "is_binary"),
    [
        (torch.nn.HuberLoss(delta=0.1), False),
        (torch.nn.BCEWithLogitsLoss(pos_weight=torch.tensor([3.0])), True),
        (functional.binary_cross_entropy_with_logits, True),
    ],
)
@pytest.mark.ci
def test_a_class_gives_the_predictions_and_the_loss_of_the_trained_module(
    tmp_path: Path, name: str, loss: Any, is_binary: bool
) -> None:
    output = train(tmp_path, loss)(X).detach()
    model = ps.load(tmp_path / name, model=Net)
    np.testing.assert_allclose(model.predict(X).reshape(-1, 1), output > 0 if is_binary else output, atol=1e-6)
    assert model.evaluate((X, Y))["loss"] == pytest.approx(float(loss(output, Y)), rel=1e-5)
    assert torch.equal(load(tmp_path / name, Net)(X), output)


@pytest.mark.ci
def test_an_object_stays_as_it_is_and_must_fit(tmp_path: Path) -> None:
    trained, passed = train(tmp_path, torch.nn.MSELoss(), width=5), Net(5)
    before = {name: tensor.clone() for name, tensor in passed.state_dict().items()}
    np.testing.assert_allclose(ps.load(tmp_path / "saved", passed).predict(X).ravel(), trained(X).detach()[:, 0], 1e-5)
    assert all(torch.equal(tensor, before[name]) for name, tensor in passed.state_dict().items())
    with pytest.raises(ps.ModelError, match=r"its frozen\.weight has the shape \(4, 3\) instead of \(5, 3\)"):
        ps.load(tmp_path / "saved", Net)
    del passed.head
    with pytest.raises(ps.ModelError, match=r"it has no head\.bias"):
        ps.load(tmp_path / "saved", passed)
    passed.register_buffer("more", torch.zeros(1))
    with pytest.raises(ps.ModelError, match="the saved parameters lack more of Net"):
        ps.load(tmp_path / "saved", passed)


def test_other_layers_give_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    train(tmp_path, torch.nn.MSELoss())
    ps.load(tmp_path / "saved", other := Net())
    assert "print differently" not in caplog.text
    other.norm.eps = 0.5
    ps.load(tmp_path / "saved", other)
    assert "the layers of this Net print differently" in caplog.text


@pytest.mark.ci
def test_a_loss_of_the_user_is_needed_only_to_evaluate(tmp_path: Path) -> None:
    output = train(tmp_path, own_loss)(X).detach()
    model = ps.load(tmp_path / "saved", Net)
    np.testing.assert_allclose(model.predict(X).ravel(), output[:, 0], atol=1e-6)
    with pytest.raises(ps.ModelError, match=r"model=paramserver\.torch\.Model\(Net, loss\)"):
        model.evaluate((X, Y))
    scores = ps.load(tmp_path / "saved", Model(Net, own_loss)).evaluate((X, Y))
    assert scores["loss"] == pytest.approx(float(own_loss(output, Y)), rel=1e-5)
