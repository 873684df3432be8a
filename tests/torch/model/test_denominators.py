"""A step has the gradient of the whole batch, whatever the loss averages over and however many shards there are."""

from __future__ import annotations

import copy
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

import paramserver as ps  # noqa: E402

nn, functional = torch.nn, torch.nn.functional
ROWS, TOKENS, CLASSES = 37, 6, 5
WEIGHT = torch.tensor([0.0, 0.1, 1.0, 3.0, 20.0])
STEP: dict[str, Any] = {"optimizer": "SGD", "lr": 1.0, "batch_size": 0, "steps": 1, "workers": 0, "run": False}


class Tagger(nn.Module):  # type: ignore[misc,name-defined]
    """Scores of shape (rows, classes, tokens); with labels, the loss of predicting each next one."""

    def __init__(self, sparse: bool = False) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Embedding(9, 4, sparse=sparse), nn.Linear(4, CLASSES))

    def forward(self, ids: Any, labels: Any = None) -> Any:
        scores = self.net(ids)
        if labels is None:
            return scores.transpose(1, 2)
        return functional.cross_entropy(scores[:, :-1].flatten(0, 1), labels[:, 1:].flatten())


def each(scores: Any, labels: Any) -> Any:
    return functional.cross_entropy(scores, labels, reduction="none")


LOSSES: dict[str, Any] = {
    "plain": lambda scores, y: functional.cross_entropy(scores[..., 0], y[:, 0].clamp(min=0)),
    "rows": lambda scores, y: each(scores, y).mean(),
    "weighted": lambda scores, y: functional.cross_entropy(scores[..., 0], y[:, 0].clamp(min=0), WEIGHT),
    "ignored": nn.CrossEntropyLoss(),
    "smoothed": nn.CrossEntropyLoss(WEIGHT + 0.5, label_smoothing=0.1),
    "nll": lambda scores, y: nn.NLLLoss(ignore_index=0)(scores.log_softmax(1), y.clamp(min=0)) / 2,
    "divided": lambda scores, y: each(scores, y).sum() / (y >= 0).sum(),
    "selected": lambda scores, y: each(scores, y)[y >= 0].mean(),
    "squared": lambda scores, y: functional.mse_loss(scores[:, 0][y >= 0], y[y >= 0].float()),
    "shifted": None,
}


def examples(seed: int) -> tuple[Any, Any]:
    """Return rows whose share of ignored labels varies; about half of them have no label at all."""
    torch.manual_seed(seed)
    labels = torch.randint(CLASSES, (ROWS, TOKENS))
    labels[torch.rand(ROWS, TOKENS) < 2 * torch.rand(ROWS, 1)] = -100
    return torch.randint(9, (ROWS, TOKENS)), labels


def whole_loss(module: Any, loss: Any, ids: Any, labels: Any) -> Any:
    found = module(ids, labels) if loss is None else loss(module(ids), labels)
    return found["loss"] if isinstance(found, dict) else found


def check_step(ours: Any, loss: Any, ids: Any, labels: Any, **settings: Any) -> None:
    theirs = copy.deepcopy(ours)
    expected = whole_loss(theirs, loss, ids, labels)
    expected.backward()
    torch.optim.SGD(theirs.parameters(), 1.0).step()
    data = [{"ids": a, "labels": b} for a, b in zip(ids, labels, strict=True)] if loss is None else (ids, labels)
    result = ps.train(ours, data, loss=loss, **STEP | settings)
    torch.testing.assert_close(dict(ours.named_parameters()), dict(theirs.named_parameters()))
    assert result.loss == pytest.approx(expected.item(), rel=1e-5)
    assert not any("may differ" in note for note in result.data.notes)


pytestmark = pytest.mark.filterwarnings("default:a shard's part of a batch has no target")


@pytest.mark.parametrize("name", LOSSES)
def test_a_step_on_1_to_16_shards_has_the_gradient_of_the_whole_batch(name: str) -> None:
    for shards in range(1, 17) if name in ("plain", "weighted", "ignored") else (3, 16):
        ids, labels = examples(seed=shards)
        check_step(Tagger(), LOSSES[name], ids, labels, shards=shards)


def test_embedding_tables_have_the_gradient_of_the_whole_batch() -> None:
    ids, labels = examples(0)
    check_step(Tagger(sparse=True), LOSSES["ignored"], ids, labels, shards=16)


def test_several_servers_and_workers_give_identical_parameters() -> None:
    data, loss = examples(0), nn.CrossEntropyLoss(WEIGHT)
    here = nn.Sequential(nn.Embedding(9, CLASSES), nn.Conv1d(TOKENS, CLASSES, 1), nn.BatchNorm1d(CLASSES))
    here.append(nn.Linear(CLASSES, TOKENS))
    there, settings = copy.deepcopy(here), STEP | {"shards": 16, "steps": 3}
    ps.train(here, data, loss=loss, **settings)
    ps.train(there, data, loss=loss, **settings | {"workers": 1, "servers": 2})
    torch.testing.assert_close(here.state_dict(), there.state_dict(), rtol=0, atol=0)


def test_running_means_ignore_class_weights() -> None:
    torch.manual_seed(0)
    labels = torch.randint(CLASSES, (ROWS,))
    x = torch.randn(ROWS, CLASSES) + labels[:, None]
    module = nn.BatchNorm1d(CLASSES)
    ps.train(module, (x, labels), loss=nn.CrossEntropyLoss(WEIGHT), shards=12, **STEP)
    torch.testing.assert_close(module.running_mean, 0.1 * x.mean(0))


def test_steps_without_any_target_do_not_reach_the_target_loss() -> None:
    ids, labels = examples(0)
    settings = STEP | {"shards": 1, "batch_size": 1, "steps": ROWS, "lr": 0.001, "target_loss": 0.001}
    result = ps.train(Tagger(), (ids, labels), loss=LOSSES["ignored"], **settings)
    assert result.steps == ROWS
    assert any("no target that counts" in note for note in result.data.notes)


def test_a_loss_of_zero_by_zero_is_not_blamed_on_the_learning_rate() -> None:
    def by_row(scores: Any, y: Any) -> Any:
        return (each(scores, y).sum(1) / (y >= 0).sum(1)).mean()

    with pytest.raises(ps.ParamserverError, match="the loss is 0/0") as caught:
        ps.train(Tagger(), examples(0), loss=by_row, **STEP)
    assert "learning_rate" not in str(caught.value)


def hidden(scores: Any, y: Any) -> Any:
    """Return a masked mean in a form that is not recognised."""
    return (each(scores, y) / (y >= 0).sum().clamp(min=1)).sum()


def stated(scores: Any, y: Any) -> Any:
    return {"loss": hidden(scores, y), "denominator": (y >= 0).sum()}


@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf")
@pytest.mark.parametrize("is_compiled", [False, True])
def test_a_loss_can_state_its_denominator(is_compiled: bool) -> None:
    ids, labels = examples(0)
    check_step(Tagger(), torch.compile(stated, backend="aot_eager") if is_compiled else stated, ids, labels, shards=8)


@pytest.mark.parametrize("loss", [LOSSES["divided"], LOSSES["squared"], stated, None])
def test_the_validation_loss_is_that_of_all_rows_at_once(loss: Any) -> None:
    ids, labels = (torch.cat(parts) for parts in zip(*map(examples, range(16)), strict=True))
    # Only few targets count in the first block of rows, and none in the second.
    labels[10:512] = -100
    data = [{"ids": a, "labels": b} for a, b in zip(ids, labels, strict=True)] if loss is None else (ids, labels)
    module = Tagger()
    result = ps.train(module, data, loss=loss, test=data, shards=1, **STEP)
    assert result.metrics["test_loss"] == pytest.approx(whole_loss(module, loss, ids, labels).item(), rel=1e-5)


@pytest.mark.filterwarnings("default:.*may differ")
@pytest.mark.parametrize(
    "loss",
    [
        lambda scores, y: functional.cross_entropy(scores, y) + scores.square().mean(),
        lambda scores, y: functional.cross_entropy(scores, y).exp(),
        lambda scores, y: (scores[:, 0].square() * (y >= 0)).mean() / (y >= 0).float().mean().clamp(min=0.01),
    ],
    ids=["two denominators", "unknown denominator", "mean divided by a mean"],
)
def test_a_loss_that_cannot_be_combined_exactly_gets_a_note(loss: Any) -> None:
    result = ps.train(Tagger(), examples(0), loss=loss, shards=4, **STEP)
    assert any("set shards=1" in note for note in result.data.notes)
