"""`ps.train` gives the same module on a second device as on the CPU."""

from __future__ import annotations

from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.wire.errors import ParamserverError  # noqa: E402

pytestmark = pytest.mark.gpu

IDS = torch.randint(20, (64, 3), generator=torch.Generator().manual_seed(0))
LABELS = IDS[:, 0] % 2
WEIGHTS = torch.tensor([1.0, 3.0], dtype=torch.float64)
TARGETS = nn.functional.one_hot(LABELS).double()


def trained(device, loss, targets=LABELS, tables="cpu", **settings):
    torch.manual_seed(0)
    bags = nn.EmbeddingBag(20, 4, sparse=True, device=tables)
    module = nn.Sequential(bags, nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 2)).double()
    settings = {"optimizer": "sgd", "lr": 0.1, "steps": 5, "batch_size": 32, "shards": 2, "workers": 0} | settings
    result = ps.train(module, (IDS, targets), loss=loss, device=device, progress=False, **settings)
    assert all(each.device.type in ("cpu", "meta") for each in module.parameters())
    return result


def weighted(output, labels):
    losses = cross_entropy(output, labels, WEIGHTS, reduction="none")
    return {"loss": losses.sum() / WEIGHTS[labels].sum(), "denominator": WEIGHTS[labels].sum()}


@pytest.mark.parametrize(
    ("loss", "targets"),
    [
        (nn.CrossEntropyLoss(weight=WEIGHTS), LABELS),
        (nn.BCEWithLogitsLoss(pos_weight=WEIGHTS), TARGETS),
        (partial(nn.functional.binary_cross_entropy_with_logits, pos_weight=WEIGHTS), TARGETS),
        (weighted, LABELS),
    ],
    ids=["class weights", "pos_weight", "partial", "global tensor"],
)
def test_the_constants_of_a_loss_reach_the_device(device, loss, targets):
    ours, expected = (trained(each, loss, targets).theta for each in (device, "cpu"))
    for name, values in expected.items():
        assert ours[name] == pytest.approx(values, abs=1e-12)


def test_a_loss_that_writes_to_a_tensor_on_the_cpu_still_fails(device):
    total = torch.zeros(2, dtype=torch.float64)

    def loss(output, labels):
        total.add_(output.detach().sum(0))
        return cross_entropy(output, labels)

    with pytest.raises((RuntimeError, ParamserverError), match="same device"):
        trained(device, loss)


def test_meta_tables_validate_and_predict_as_on_the_cpu(device):
    ours, expected = (
        trained(each, nn.CrossEntropyLoss(), tables="meta", validation=(IDS, LABELS)) for each in (device, "cpu")
    )
    assert ours.metrics == pytest.approx(expected.metrics)
    assert ours.predict_proba(IDS) == pytest.approx(expected.predict_proba(IDS))


@pytest.mark.parametrize("deterministic", [True, False])
def test_deterministic_algorithms_end_with_the_call(device, deterministic):
    seen = set()

    def loss(output, labels):
        seen.add(torch.are_deterministic_algorithms_enabled())
        return cross_entropy(output, labels)

    trained(device, loss, deterministic=deterministic).predict(IDS)
    assert seen == {deterministic}
    assert not torch.are_deterministic_algorithms_enabled()
