"""A step has the gradient of the whole batch on any number of shards, or the loss is asked for its denominator."""

from __future__ import annotations

import copy
import re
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


def stating(loss: Any, count: Any) -> Any:
    """Return a loss that states its denominator, which is a function of the labels."""
    return lambda scores, y: {"loss": loss(scores, y), "denominator": count(y)}


def known(labels: Any) -> Any:
    return (labels >= 0).sum()


#: Losses that need no statement.
LOSSES: dict[str, Any] = {
    "plain": lambda scores, y: functional.cross_entropy(scores[..., 0], y[:, 0].clamp(min=0)),
    "all tokens": lambda scores, y: functional.cross_entropy(scores, y.clamp(min=0), label_smoothing=0.1),
    "rows": lambda scores, y: each(scores, y).mean(),
    "weighted": nn.CrossEntropyLoss(WEIGHT),
    "ignored": nn.CrossEntropyLoss(),
    "smoothed": nn.CrossEntropyLoss(WEIGHT + 0.5, label_smoothing=0.1),
    "nll": nn.NLLLoss(WEIGHT),
}

#: Losses that must state their denominator, and that denominator.
MASKED: dict[str, tuple[Any, Any]] = {
    "function": (functional.cross_entropy, known),
    "weighted": (
        lambda scores, y: functional.cross_entropy(scores[..., 0], y[:, 0].clamp(min=0), WEIGHT),
        lambda y: WEIGHT[y[:, 0].clamp(min=0)].sum(),
    ),
    "ignore_index": (lambda scores, y: nn.NLLLoss(ignore_index=0)(scores, y.clamp(min=0)) / 2, lambda y: (y > 0).sum()),
    "divided": (lambda scores, y: each(scores, y).sum() / known(y), known),
    "selected": (lambda scores, y: each(scores, y)[y >= 0].mean(), known),
    "squared": (lambda scores, y: functional.mse_loss(scores[:, 0][y >= 0], y[y >= 0].float()), known),
}
REQUEST = r'return \{"loss": mean, "denominator": count\}'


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
    assert result.history[-1].loss == pytest.approx(expected.item(), rel=1e-5)
    assert not any("may differ" in note for note in result.data.notes)


pytestmark = pytest.mark.filterwarnings("default:a shard's part of a batch has no target")


@pytest.mark.parametrize("name", LOSSES)
def test_a_step_has_the_gradient_of_the_whole_batch(name: str) -> None:
    for shards in (1, 3, 16):
        ids, labels = examples(seed=shards)
        check_step(Tagger(), LOSSES[name], ids, labels, shards=shards)


@pytest.mark.parametrize("shards", [3, 16])
@pytest.mark.parametrize("name", MASKED)
def test_a_masked_or_weighted_loss_is_asked_for_its_denominator_and_is_right_with_it(name: str, shards: int) -> None:
    ids, labels = examples(seed=shards)
    with pytest.raises(ps.ParamserverError, match=REQUEST):
        ps.train(Tagger(), (ids, labels), loss=MASKED[name][0], shards=shards, **STEP)
    check_step(Tagger(), stating(*MASKED[name]), ids, labels, shards=shards)


def test_a_module_with_its_own_loss_over_padded_labels_is_asked_for_its_denominator() -> None:
    class Stating(Tagger):
        def forward(self, ids: Any, labels: Any = None) -> Any:
            return {"loss": super().forward(ids, labels), "denominator": known(labels[:, 1:])}

    ids, labels = examples(0)
    with pytest.raises(ps.ParamserverError, match=f"ignored labels.*{REQUEST}"):
        check_step(Tagger(), None, ids, labels, shards=3)
    check_step(Stating(), None, ids, labels, shards=3)
    check_step(Tagger(), None, ids, labels.clamp(min=0), shards=3)


def test_one_row_of_a_weighted_class_is_noticed_in_any_step() -> None:
    x, y = torch.randn(4000, 3), torch.arange(4000) // 3999
    criterion = nn.CrossEntropyLoss(torch.tensor([1.0, 4000.0]), label_smoothing=0.1)
    settings = STEP | {"batch_size": 40, "steps": 100, "shards": 2, "lr": 0.001}
    with pytest.raises(ps.ParamserverError, match=f"class weights.*{REQUEST}"):
        ps.train(nn.Linear(3, 2), (x, y), loss=lambda scores, y: criterion(scores, y) / 2, **settings)


def test_class_weights_are_noticed_behind_a_penalty_for_each_tensor() -> None:
    x, y = torch.randn(4000, 3), torch.arange(4000) // 3999
    module = nn.Sequential(*(nn.Linear(3, 3) for _ in range(8)))

    def penalised(scores: Any, y: Any) -> Any:
        loss = functional.cross_entropy(scores, y, torch.tensor([1.0, 100.0, 1.0]))
        for tensor in module.parameters():
            loss = loss + 1e-4 * tensor.pow(2).sum()
        return loss

    with pytest.raises(ps.ParamserverError, match=f"class weights.*{REQUEST}"):
        ps.train(module, (x, y), loss=penalised, **STEP | {"batch_size": 40, "steps": 100, "shards": 2, "lr": 0.001})


def test_the_rounding_of_amp_is_not_taken_for_a_missing_denominator() -> None:
    torch.manual_seed(0)
    data, settings = (torch.randn(64, 6), torch.randint(3, (64,))), STEP | {"amp": True, "steps": 5, "shards": 4}
    result = ps.train(nn.Linear(6, 3), data, loss=lambda scores, _: -functional.logsigmoid(scores).mean(), **settings)
    assert [note for note in result.data.notes if "still falling" not in note] == []
    with pytest.raises(ps.ParamserverError, match=REQUEST):
        ps.train(Tagger(), examples(0), loss=MASKED["selected"][0], **settings)


@pytest.mark.parametrize("is_sparse", [False, True])
def test_a_masked_mean_is_noticed_despite_augmentation_and_embedding_tables(is_sparse: bool) -> None:
    ids, labels = examples(0)

    class Shifted(torch.utils.data.Dataset):  # type: ignore[misc,name-defined]
        def __len__(self) -> int:
            return ROWS

        def __getitem__(self, row: int) -> Any:
            return (ids[row] + torch.randint(9, ())) % 9, labels[row]

    with pytest.raises(ps.ParamserverError, match=f"two half batches.*{REQUEST}"):
        ps.train(Tagger(is_sparse), Shifted(), loss=MASKED["selected"][0], shards=2, **STEP)
    result = ps.train(Tagger(is_sparse), Shifted(), loss=LOSSES["rows"], shards=2, **STEP | {"steps": 5})
    assert [note for note in result.data.notes if "still falling" not in note] == []


def test_embedding_tables_have_the_gradient_of_the_whole_batch() -> None:
    ids, labels = examples(0)
    check_step(Tagger(sparse=True), LOSSES["ignored"], ids, labels, shards=16)
    check_step(Tagger(sparse=True), stating(*MASKED["selected"]), ids, labels, shards=16)


@pytest.mark.ci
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


def test_a_loss_of_zero_by_zero_is_explained() -> None:
    ids, labels = examples(0)
    with pytest.raises(ps.ParamserverError, match=f"0/0, a mean over no targets.*{REQUEST}"):
        ps.train(Tagger(), (ids, 0 * labels - 100), loss=MASKED["divided"][0], shards=1, **STEP)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf")
def test_a_compiled_loss_is_asked_for_its_denominator_and_can_state_it() -> None:
    ids, labels = examples(0)
    with pytest.raises(ps.ParamserverError, match=REQUEST):
        check_step(Tagger(), torch.compile(MASKED["divided"][0], backend="aot_eager"), ids, labels, shards=2)
    check_step(Tagger(), torch.compile(stating(*MASKED["divided"]), backend="aot_eager"), ids, labels, shards=8)


@pytest.mark.parametrize("loss", [LOSSES["weighted"], stating(*MASKED["squared"])], ids=["counted", "stated"])
def test_the_validation_loss_is_that_of_all_rows_at_once(loss: Any) -> None:
    ids, labels = (torch.cat(parts) for parts in zip(*map(examples, range(16)), strict=True))
    # Only few targets count in the first block of rows, and none in the second.
    labels[10:512] = -100
    module = Tagger()
    result = ps.train(module, (ids, labels), loss=loss, test=(ids, labels), shards=1, **STEP)
    assert result.metrics["test_loss"] == pytest.approx(whole_loss(module, loss, ids, labels).item(), rel=1e-5)


@pytest.mark.filterwarnings("default:.*may differ")
@pytest.mark.parametrize("name", ["function", "selected"])
def test_one_shard_needs_a_denominator_only_for_held_out_data(name: str) -> None:
    data, loss = examples(0), MASKED[name][0]
    check_step(Tagger(), loss, *data, shards=1)
    (note,) = ps.train(Tagger(), data, loss=loss, test=data, shards=1, **STEP).data.notes
    assert re.search(REQUEST, note)


@pytest.mark.filterwarnings("default:.*may differ")
def test_a_loss_that_no_denominator_makes_exact_trains_with_a_note_once_it_states_one() -> None:
    def root(scores: Any, y: Any) -> Any:
        return each(scores, y).mean().sqrt()

    with pytest.raises(ps.ParamserverError, match=r"set shards=1, or state len\(labels\)"):
        ps.train(Tagger(), examples(0), loss=root, shards=2, **STEP)
    (note,) = ps.train(Tagger(), examples(0), loss=stating(root, len), shards=2, **STEP).data.notes
    assert "set shards=1" in note
