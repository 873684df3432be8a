"""Private training of PyTorch modules, compared with a loop over single examples."""

from __future__ import annotations

import copy
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")
from torch import nn  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch.model.module import TorchModule  # noqa: E402
from paramserver.worker.steps.private import clipped_sum  # noqa: E402

X = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
LOSS = nn.CrossEntropyLoss()
PRIVATE: dict[str, Any] = {"privacy": {"noise": 1.0}, "batch_size": 100, "steps": 40, "lr": 0.05}


def summed(model: TorchModule, rows: Any) -> Any:
    batch = ps.Batch(rows, np.zeros(len(rows), np.float32), examples=model.examples((X, Y)))
    total = clipped_sum(model, model.init(None, None), batch, rows, 0.5)
    return np.concatenate([values.ravel() for values in total.values()])


@pytest.mark.parametrize("penalty", ["none", "through the module", "by reference"])
def test_the_gradient_sum_matches_a_loop_over_single_examples(penalty: str) -> None:
    net = nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4), nn.Linear(4, 4))
    weight = net[2].weight = net[0].weight

    def loss(output: Any, y: Any) -> Any:
        penalised = {"none": torch.zeros(1), "through the module": net[0].weight, "by reference": weight}[penalty]
        return LOSS(output, y) + penalised.square().sum()

    expected = 0
    for x, y in zip(X[:9], Y[:9], strict=True):
        net.zero_grad()
        loss(net(x[None]), y[None]).backward()
        nn.utils.clip_grad_norm_(net.parameters(), 0.5)
        expected += torch.cat([each.grad.ravel() for each in net.parameters()]).numpy()
    model, calls = TorchModule(net, loss), []
    net.register_forward_hook(lambda *_: calls.append(1))
    np.testing.assert_allclose(summed(model, np.arange(9)), expected, atol=1e-4)
    assert (len(calls) < 9) == (penalty != "by reference"), "torch.func computes all examples in one call"


def test_an_example_does_not_change_the_dropout_of_the_others() -> None:
    model = TorchModule(nn.Sequential(nn.Linear(4, 16), nn.Dropout(), nn.Linear(16, 2)), LOSS)
    assert 0 < np.linalg.norm(summed(model, np.arange(50)) - summed(model, np.arange(1, 50))) <= 0.50001


@pytest.mark.long
def test_a_module_learns_in_worker_processes(tmp_path: Any) -> None:
    net = nn.Linear(4, 2)
    result = ps.train(net, (X, Y), loss=LOSS, workers=2, **PRIVATE)
    assert (net(X).argmax(1) == Y).float().mean() > 0.85
    result.save(tmp_path / "model")
    assert ps.load(tmp_path / "model", trust=True).privacy.epsilon == result.privacy.epsilon


@pytest.mark.parametrize(
    ("net", "loss", "said"),
    [
        (nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2)), LOSS, "GroupNorm"),
        (nn.Linear(4, 2), nn.CrossEntropyLoss(torch.tensor([1.0, 9.0])), "class weights cancel out"),
        (nn.Embedding(4, 2, sparse=True), LOSS, "privacy"),
    ],
)
def test_modules_and_settings_that_cannot_be_private_are_refused(net: Any, loss: Any, said: str) -> None:
    with pytest.raises(ps.ParamserverError, match=said):
        ps.train(net, (X, Y), loss=loss, workers=0, **PRIVATE)


def test_examples_never_share_random_numbers_of_numpy() -> None:
    model = TorchModule(nn.Linear(4, 2), lambda output, y: np.random.normal() * LOSS(output, y))
    single = ps.Batch(np.arange(1), np.zeros(1, np.float32), examples=model.examples((X, Y)))
    assert model.example_gradients(model.init(None, None), [single, single]) is None


def test_rows_that_are_used_twice_are_refused() -> None:
    data = torch.utils.data.TensorDataset(X, Y)
    with pytest.raises(ps.JobError, match="validation rows from the training data"):
        ps.train(nn.Linear(4, 2), data, loss=LOSS, validation=data, **PRIVATE)
    with pytest.raises(ps.RequestError, match="repeated indices"):
        ps.train(nn.Linear(4, 2), torch.utils.data.Subset(data, [0, 1, 0]), loss=LOSS, **PRIVATE)


def test_repeated_rows_are_found_however_the_dataset_was_composed() -> None:
    from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

    data, pairs = TensorDataset(X, Y), [*zip(X, Y, strict=True)]
    for repeated in (
        ConcatDataset([data, data]),
        ConcatDataset([TensorDataset(X[:201], Y[:201]), TensorDataset(X[200:], Y[200:])]),
        DataLoader(ConcatDataset([Subset(Subset(data, [5, 6]), [1]), Subset(data, range(6, 400))]), batch_size=100),
        Subset(data, [399, -1]),
        pairs + pairs[:1],
    ):
        with pytest.raises(ps.RequestError, match="an example more than once"):
            ps.train(nn.Linear(4, 2), repeated, loss=LOSS, **PRIVATE)
    for distinct in (
        ConcatDataset([TensorDataset(X[:200], Y[:200]), TensorDataset(X[200:], Y[200:])]),
        Subset(ConcatDataset([data, data]), range(200, 600)),
        pairs,
    ):
        assert (
            ps.train(nn.Linear(4, 2), distinct, loss=LOSS, workers=0, **PRIVATE | {"steps": 1}).privacy.sampling_rate
            == 0.25
        )


@pytest.mark.ci
def test_a_second_private_call_must_continue_the_run(tmp_path: Any) -> None:
    net, how = nn.Linear(4, 2), PRIVATE | {"workers": 0, "steps": 2}
    first = ps.train(net, (X, Y), loss=LOSS, run=tmp_path / "run", **how)
    for module, run in (net, None), (copy.deepcopy(net), None), (net, tmp_path / "other"):
        with pytest.raises(ps.RequestError, match="already trained with privacy"):
            ps.train(module, (X, Y), loss=LOSS, run=run, **how)
    longer = ps.train(net, (X, Y), loss=LOSS, run=tmp_path / "run", **how | {"steps": 4})
    assert longer.privacy.steps == 4
    assert longer.privacy.epsilon > first.privacy.epsilon
    net.reset_parameters()
    assert ps.train(net, (X, Y), loss=LOSS, **how).privacy.epsilon == first.privacy.epsilon


@pytest.mark.parametrize("times", [1, 2])
def test_repeats_inside_a_dataset_get_a_warning(times: int) -> None:
    class Repeated(torch.utils.data.Dataset):  # type: ignore[misc,name-defined]
        def __len__(self) -> int:
            return times * len(X)

        def __getitem__(self, index: int) -> Any:
            return X[index % len(X)], Y[index % len(X)]

    result = ps.train(nn.Linear(4, 2), Repeated(), loss=LOSS, workers=0, **PRIVATE | {"steps": 1})
    assert any("ε is too low" in note for note in result.data.notes) == (times > 1)
