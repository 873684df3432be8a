"""What only a real GPU shows: the algorithms that PyTorch chooses, and pinned memory."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn import functional  # noqa: E402
from torch.utils.data import DataLoader  # noqa: E402

import paramserver as ps  # noqa: E402
from benchmarks.torch_models import Transformer  # noqa: E402
from paramserver.torch import connect  # noqa: E402
from paramserver.torch.model.determinism import deterministic_on  # noqa: E402

pytestmark = pytest.mark.gpu


@pytest.mark.parametrize("has_mask", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_attention_repeats_its_gradient(cuda, dtype, has_mask):
    x = torch.randn(2, 4, 2048, 64, device=cuda, dtype=dtype, requires_grad=True)
    mask = torch.randn(2048, 2048, device=cuda, dtype=dtype) if has_mask else None

    def gradient():
        return torch.autograd.grad(functional.scaled_dot_product_attention(x, x / 2, 2 * x, mask).square().sum(), x)[0]

    with deterministic_on(cuda):
        first = gradient()
        assert all(torch.equal(gradient(), first) for _ in range(8))


def test_an_operation_without_a_deterministic_algorithm_is_named_and_trains(job, cuda):
    model = nn.Sequential(nn.Conv2d(1, 2, 3), nn.AdaptiveAvgPool2d(4))
    before = model[0].bias.tolist()
    with connect(model, steps=1, learning_rate=0.1, device="cuda", **job) as run:
        for _ in run.steps():
            with pytest.warns(UserWarning, match="adaptive_avg_pool2d_backward"):
                model(torch.ones(1, 1, 11, 11, device=cuda)).mean().backward()
            run.push()
    assert model[0].bias.tolist() == pytest.approx([each - 0.05 for each in before], abs=1e-6)


@pytest.mark.parametrize("loaders", [0, 1])
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_loader_pins_its_batches(job, cuda, loaders):
    model = nn.Linear(4, 1)
    loader = DataLoader(torch.randn(8, 4), 4, pin_memory=True, num_workers=loaders)
    pinned = []
    with connect(model, loader, epochs=1, learning_rate=0.1, device=cuda, **job) as run:
        for _ in run.epochs():
            for x in run.batches():
                pinned.append(x.is_pinned())
                model(x.to(cuda, non_blocking=True)).mean().backward()
                run.push()
    assert pinned == [True, True]


@pytest.mark.usefixtures("cuda", "new_interpreters")
@pytest.mark.parametrize("amp", [False, True])
def test_a_transformer_gets_the_same_bits_here_and_in_workers_with_tf32(monkeypatch, amp):
    def train(workers):
        torch.manual_seed(0)
        model = Transformer(words=32, length=1024, width=128, layers=1, dropout=0.1)
        settings = {"steps": 4, "batch_size": 4, "shards": 2, "amp": amp, "progress": False}
        return ps.train(model, model.batch(0, 16), loss=None, workers=workers, **settings).theta_sha256

    monkeypatch.setattr(torch.backends.cuda.matmul, "allow_tf32", True)
    assert train(0) == train(2)
