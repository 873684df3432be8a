"""Embeddings with `sparse=True` learn the same as in a plain PyTorch loop, although workers get only some rows."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch.utils.checkpoint import checkpoint  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import load  # noqa: E402

RNG = np.random.default_rng(0)
#: Few examples have one of the last rows.
IDS = (200 * RNG.random((600, 4)) ** 3).astype(np.int64)
VALUES = RNG.normal(size=600)
LOSS = torch.nn.MSELoss()
SETTINGS: dict[str, Any] = {"batch_size": 20, "steps": 60, "dtype": "float64", "run": False}


class Rows(torch.nn.Module):  # type: ignore[misc]
    """Looks up one table three times, once in a checkpoint, another with padding, and a third in bags."""

    def __init__(self, sparse: bool = True) -> None:
        super().__init__()
        self.user = torch.nn.Embedding(200, 4, sparse=sparse)
        self.friend = torch.nn.Embedding(200, 4, sparse=sparse)
        self.friend.weight = self.user.weight
        self.word = torch.nn.Embedding(200, 4, sparse=sparse, padding_idx=0)
        self.bag = torch.nn.EmbeddingBag(200, 4, sparse=sparse, mode="sum")
        self.norm = torch.nn.BatchNorm1d(12)
        self.head = torch.nn.Linear(12, 1)

    def forward(self, x: Any) -> Any:
        user = self.user(x[:, 0]) + self.friend(x[:, 1]) * checkpoint(self.user, x[:, 2], use_reentrant=False)
        features = torch.cat([user, self.word(x[:, 1:]).sum(1), self.bag(x)], 1)
        return self.head(self.norm(features))[:, 0]


def module(kind: Any = Rows, **options: Any) -> Any:
    torch.manual_seed(0)
    return kind(**options).double()


def plain_loop(module: Any, batches: list[Any], optimizers: list[Any]) -> None:
    for rows in batches:
        for optimizer in optimizers:
            optimizer.zero_grad()
        ((module(torch.from_numpy(IDS)[rows]) - torch.from_numpy(VALUES)[rows]) ** 2).mean().backward()
        for optimizer in optimizers:
            optimizer.step()


@pytest.mark.parametrize("optimizer", ["adam", "sgd"])
def test_rows_match_a_plain_loop_even_if_they_are_rarely_looked_up(optimizer: str) -> None:
    ours, theirs, batches = module(), module(), []

    def loss(output: Any, rows: Any) -> Any:
        if torch.is_grad_enabled():
            batches.append(rows)
        return ((output - torch.from_numpy(VALUES)[rows]) ** 2).mean()

    # SparseAdam adds epsilon before it corrects the bias. With a small one, this makes no difference.
    how = {"learning_rate": 0.01} | ({"epsilon": 1e-16} if optimizer == "adam" else {})
    ps.train(ours, (IDS, np.arange(600)), loss=loss, workers=0, shards=1, optimizer=optimizer, **how, **SETTINGS)
    of_tables = ("user", "word", "bag.")
    sparse = [weight for name, weight in theirs.named_parameters() if name.startswith(of_tables)]
    dense = [weight for name, weight in theirs.named_parameters() if not name.startswith(of_tables)]
    if optimizer == "adam":
        plain_loop(theirs, batches, [torch.optim.SparseAdam(sparse, 0.01, eps=1e-16), torch.optim.Adam(dense, 0.01)])
    else:
        plain_loop(theirs, batches, [torch.optim.SGD(theirs.parameters(), 0.01)])
    assert 1 in np.bincount(IDS.ravel())
    assert len(batches) == 60
    for name, tensor in theirs.state_dict().items():
        torch.testing.assert_close(ours.state_dict()[name], tensor, rtol=1e-5, atol=1e-7)


@pytest.mark.long
def test_kills_do_not_change_the_result_and_the_whole_module_is_returned(tmp_path: Path) -> None:
    here, there = module(), module()
    how = SETTINGS | {"shards": 2, "validation": (IDS[:50], VALUES[:50]), "test": (IDS, VALUES)}
    expected = ps.train(here, (IDS, VALUES), loss=LOSS, workers=0, **how)

    def watch(update: ps.Update) -> None:
        for name, step in (("worker-0", 10), ("server", 30)):
            if update.step >= step and name not in killed:
                killed.add(name)
                os.kill(clusters[0].pids()[name], signal.SIGKILL)

    clusters: list[ps.LocalCluster] = []
    killed: set[str] = set()
    how |= {"run": tmp_path / "run", "on_start": clusters.append, "progress": watch}
    found = ps.train(there, (IDS, VALUES), loss=LOSS, workers=2, **how)
    assert len(killed) == 2
    assert found.theta_sha256 == expected.theta_sha256
    assert found.metrics == expected.metrics
    assert [each.loss for each in found.validations] == [each.loss for each in expected.validations]
    assert {*found.theta} == {*there.state_dict()}
    again = load(tmp_path / "run", there)
    for name, tensor in there.named_parameters():
        assert torch.equal(here.state_dict()[name], tensor)
        assert torch.equal(again.state_dict()[name], tensor)
    there.eval()
    with torch.no_grad():
        np.testing.assert_allclose(found.predict(IDS), there(torch.from_numpy(IDS)).numpy(), rtol=1e-6)


class Factors(torch.nn.Module):  # type: ignore[misc]
    """Has no parameters besides sparse embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.user, self.item = (torch.nn.Embedding(200, 3, sparse=True) for _ in range(2))

    def forward(self, x: Any) -> Any:
        return (self.user(x[:, 0]) * self.item(x[:, 1])).sum(1)


@pytest.mark.ci
def test_a_module_of_embeddings_alone_continues_from_an_earlier_run(tmp_path: Path) -> None:
    whole, halves = module(Factors), module(Factors)
    ps.train(
        whole,
        (IDS, VALUES),
        loss=LOSS,
        workers=0,
        optimizer="sgd",
        **SETTINGS | {"batch_size": 0, "shards": 1, "steps": 20},
    )
    how = SETTINGS | {"batch_size": 0, "shards": 1, "steps": 10, "optimizer": "sgd"}
    ps.train(halves, (IDS, VALUES), loss=LOSS, workers=0, **how).save(tmp_path / "half")
    found = ps.train(module(Factors), (IDS, VALUES), loss=LOSS, workers=0, start=tmp_path / "half", **how)
    for name, tensor in whole.state_dict().items():
        np.testing.assert_allclose(found.theta[name], tensor.numpy(), rtol=1e-6)


def test_adam_for_layers_with_adagrad_for_rows_matches_a_plain_loop() -> None:
    ours, theirs, batches = module(), module(), []

    def loss(output: Any, rows: Any) -> Any:
        if torch.is_grad_enabled():
            batches.append(rows)
        return ((output - torch.from_numpy(VALUES)[rows]) ** 2).mean()

    tables = ["user.weight", "word.weight", "bag.weight"]
    groups = [{"tensors": tables, "name": "adagrad", "learning_rate": 0.1, "epsilon": 1e-6}]
    how = SETTINGS | {"optimizer": "adam", "learning_rate": 0.01, "weight_decay": 0.1, "groups": groups}
    ps.train(ours, (IDS, np.arange(600)), loss=loss, workers=0, shards=1, **how)
    dense = dict(theirs.named_parameters())
    adagrad = torch.optim.Adagrad([dense.pop(name) for name in tables], 0.1, eps=1e-6)
    with torch.sparse.check_sparse_tensor_invariants():
        plain_loop(theirs, batches, [adagrad, torch.optim.Adam(dense.values(), 0.01, weight_decay=0.1)])
    for name, tensor in theirs.named_parameters():
        torch.testing.assert_close(ours.state_dict()[name], tensor, rtol=0, atol=1e-10)


def test_an_optimizer_for_all_tensors_is_refused_only_if_some_are_dense() -> None:
    how = SETTINGS | {"loss": LOSS, "workers": 0, "steps": 3}
    groups = [{"tensors": ["*"], "name": "adagrad"}]
    with pytest.raises(ps.RequestError, match=r"name = 'adagrad' matches the dense tensor 'norm\.weight'"):
        ps.train(module(), (IDS, VALUES), groups=groups, **how)
    in_group = ps.train(module(Factors), (IDS, VALUES), groups=groups, **how)
    assert in_group.theta_sha256 == ps.train(module(Factors), (IDS, VALUES), optimizer="adagrad", **how).theta_sha256


def test_embeddings_can_have_their_own_learning_rate() -> None:
    ours, theirs = module(Factors), module(Factors)
    groups = [{"tensors": ["item.*"], "learning_rate": 0.5}]
    how = SETTINGS | {"batch_size": 0, "shards": 1, "steps": 10, "optimizer": "sgd", "learning_rate": 0.1}
    ps.train(ours, (IDS, VALUES), loss=LOSS, workers=0, groups=groups, **how)
    own = [{"params": [theirs.user.weight]}, {"params": [theirs.item.weight], "lr": 0.5}]
    plain_loop(theirs, 10 * [slice(None)], [torch.optim.SGD(own, 0.1)])
    for name, tensor in theirs.state_dict().items():
        torch.testing.assert_close(ours.state_dict()[name], tensor, rtol=1e-6, atol=1e-9)


class Nearest(Factors):
    """Looks up rows that depend on trained parameters."""

    def forward(self, x: Any) -> Any:
        with torch.no_grad():
            best = (self.user(x[:, 0]) @ self.user(x[:, 1]).T).argmax(1)
        return (self.user(x[:, 0]) * self.item(best)).sum(1)


def test_a_step_that_uses_rows_that_were_not_pulled_is_refused() -> None:
    with pytest.raises(ps.ParamserverError, match=r"uses rows of item\.weight .*sparse=False"):
        ps.train(module(Nearest), (IDS, VALUES), loss=LOSS, workers=0, learning_rate=1.0, **SETTINGS)


USES: dict[str, Any] = {
    "transposed": lambda net, _: net.item.weight.T,
    "indexed": lambda net, _: net.item.weight[0],
    "data": lambda net, _: net.item.weight.data,
    "operator": lambda net, _: torch.ones(200).double() @ net.item.weight,
    "function": lambda net, _: torch.nn.functional.linear(torch.ones(3).double(), weight=net.item.weight),
    "list": lambda net, _: torch.cat([net.item.weight]),
    "penalty": lambda net, _: sum((each**2).sum() for each in net.item.parameters()),
    "alias": lambda _, alias: alias[0],
}


@pytest.mark.parametrize("use", USES)
def test_any_use_of_a_weight_other_than_a_lookup_is_refused(use: str) -> None:
    net = module(Factors)
    alias = net.item.weight

    def loss(output: Any, target: Any) -> Any:
        return LOSS(output, target) + USES[use](net, alias).sum()

    with pytest.raises(ps.ParamserverError, match=r"uses item\.weight in .*call the embedding"):
        ps.train(net, (IDS, VALUES), loss=loss, workers=0, **SETTINGS)
    assert net.item.weight is alias


@pytest.mark.parametrize("index", [-1, 200])
def test_an_index_outside_the_weight_is_refused(index: int) -> None:
    with pytest.raises(ps.ParamserverError, match=rf"index {index} is out of range for user\.weight"):
        ps.train(module(Factors), (np.full_like(IDS, index), VALUES), loss=LOSS, workers=0, **SETTINGS)


class Bags(torch.nn.Module):  # type: ignore[misc]
    """Uses offsets, weights and int32 indices, a direct lookup, and the metadata of a weight."""

    def __init__(self) -> None:
        super().__init__()
        self.bag = torch.nn.EmbeddingBag(200, 3, sparse=True, mode="sum", padding_idx=1)
        self.head = torch.nn.Linear(3, 1)

    def forward(self, x: Any) -> Any:
        weight = self.bag.weight
        flat = x.flatten().int()
        offsets = torch.arange(0, len(flat), 4, dtype=torch.int32, device=weight.device)
        bags = self.bag(flat, offsets, per_sample_weights=(flat % 3).to(weight.dtype))
        first = torch.nn.functional.embedding(x[:, 0], weight, padding_idx=-200, sparse=True)
        return self.head(bags + first + weight.new_ones(weight.size(1)))[:, 0]


@pytest.mark.parametrize("way", ["plain", "amp", pytest.param("compiled", marks=pytest.mark.long)])
def test_all_forms_of_lookup_match_a_plain_loop(way: str) -> None:
    ours, theirs = module(Bags).float(), module(Bags).float()
    how = SETTINGS | {"batch_size": 0, "shards": 1, "steps": 3, "optimizer": "sgd", "learning_rate": 0.01}
    how |= {"dtype": "float32", "amp": way == "amp"}
    given = torch.compile(ours, backend="aot_eager") if way == "compiled" else ours
    result = ps.train(given, (IDS, VALUES), loss=LOSS, workers=0, **how)
    plain_loop(theirs, 3 * [slice(None)], [torch.optim.SGD(theirs.parameters(), 0.01)])
    tolerance = 1e-2 if way == "amp" else 1e-5
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=tolerance)
    np.testing.assert_allclose(result.predict(IDS), ours(torch.from_numpy(IDS)).detach(), atol=1e-5)


class MoreInEvaluation(Factors):
    """Looks up further rows in evaluation mode, after each embedding has been called once."""

    def forward(self, x: Any) -> Any:
        output = super().forward(x)
        return output if self.training else output + self.item(x[:, 2]).sum(1)


@pytest.mark.ci
def test_validation_finds_rows_that_training_does_not_look_up() -> None:
    net = module(MoreInEvaluation)
    result = ps.train(net, (IDS, VALUES), validation=(IDS[:9], VALUES[:9]), loss=LOSS, workers=0, **SETTINGS)
    expected = LOSS(net.eval()(torch.from_numpy(IDS[:9])), torch.from_numpy(VALUES[:9]))
    assert result.best is not None
    assert result.best.loss == pytest.approx(expected.item())


def test_examples_that_change_with_every_read_are_read_once() -> None:
    rng = np.random.default_rng(0)

    class Sampled:
        def __len__(self) -> int:
            return 40

        def __getitem__(self, row: int) -> Any:
            return rng.integers(200, size=2), 1.0

    how = SETTINGS | {"shards": 2, "steps": 4}
    assert ps.train(module(Factors), Sampled(), validation=Sampled(), loss=LOSS, workers=0, **how).steps == 4


def test_settings_that_sparse_embeddings_do_not_support_are_named() -> None:
    changing = torch.nn.Sequential(torch.nn.Embedding(200, 1, max_norm=1.0, sparse=True))
    with pytest.raises(ps.ParamserverError, match=r"0: max_norm = 1 .*sparse=True"):
        ps.train(changing, (IDS, VALUES), loss=LOSS, workers=0, **SETTINGS)
    with pytest.raises(ps.ParamserverError, match=r"table_max_rows cannot be combined with item\.weight"):
        ps.train(module(Factors), (IDS, VALUES), loss=LOSS, workers=0, table_max_rows=100, **SETTINGS)
    with pytest.raises(ps.ParamserverError, match="local_steps"):
        ps.train(module(Factors), (IDS, VALUES), loss=LOSS, workers=0, local_steps=10, **SETTINGS)


def test_a_module_that_was_trained_on_arrays_refuses_to_read_a_file() -> None:
    result = ps.train(module(Factors), (IDS, VALUES), loss=LOSS, workers=0, **SETTINGS | {"steps": 1})
    for method in (result.predict, result.evaluate):
        with pytest.raises(ps.DataError, match=r"ids\.npy: this model was trained on tensors"):
            method("ids.npy")
