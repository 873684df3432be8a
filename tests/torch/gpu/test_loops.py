"""`connect` on a second device trains what a plain loop trains, and keeps its tables off that device."""

from __future__ import annotations

import copy
import gc

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn.functional import mse_loss  # noqa: E402

from paramserver.torch import connect, load  # noqa: E402
from paramserver.wire.errors import RequestError  # noqa: E402
from tests.support.processes.torch_ranks import largest_difference  # noqa: E402

pytestmark = pytest.mark.gpu

STEPS = 4


class Tables(nn.Module):
    """Has padding, a weighted bag with offsets, and batch normalisation."""

    def __init__(self, device="cpu", size=50):
        super().__init__()
        self.users = nn.Embedding(size, 4, padding_idx=0, sparse=True, device=device)
        self.history = nn.EmbeddingBag(size, 4, mode="sum", sparse=True, device=device)
        self.head = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))
        self.double()

    def forward(self, ids):
        offsets = torch.arange(0, 3 * len(ids), 3).to(ids.device)
        weights = (ids[:, 1:].flatten() % 3).double()
        bags = self.history(ids[:, 1:].flatten(), offsets, per_sample_weights=weights)
        return self.head(self.users(ids[:, 0]) * bags)[:, 0]


def ids_of(step):
    return torch.randint(50, (16, 4), generator=torch.Generator().manual_seed(step))


def loss_of(model, ids):
    output = model(ids)
    return mse_loss(output, (ids[:, 0] % 2).to(output))


def train(run, model, ids_device="cpu"):
    for step in run.steps():
        loss = loss_of(model, ids_of(step).to(ids_device))
        loss.backward()
        run.push(loss)


def plain_loop(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model, ids_of(step)).backward()
        optimizer.step()
    return model.eval()


def on_cpu(state):
    return {name: each.cpu() for name, each in state.items()}


def allocated(device):
    gc.collect()
    if device.type == "cuda":
        return torch.cuda.memory_allocated()
    from tests.torch.gpu.pretend import memory_allocated

    return memory_allocated()


@pytest.mark.parametrize("are_ids_moved", [False, True])
@pytest.mark.parametrize("way", ["device=", "model.to"])
def test_tables_train_as_in_a_plain_loop_with_ids_on_either_side(job, device, way, are_ids_moved):
    model = Tables()
    plain = plain_loop(copy.deepcopy(model))
    placing = {"device": device} if way == "device=" else {}
    with connect(model if placing else model.to(device), steps=STEPS, learning_rate=0.1, **placing, **job) as run:
        train(run, model, device if are_ids_moved else "cpu")
    assert largest_difference(on_cpu(model.state_dict()), plain.state_dict()) < 1e-12
    assert model.users.weight.device == (torch.device("cpu") if placing else device)
    output = model.eval()(ids_of(9).to(device))
    assert output.device == device
    assert torch.allclose(output.cpu(), plain(ids_of(9)))
    assert torch.allclose(model.cpu()(ids_of(9)), plain(ids_of(9)))


@pytest.mark.parametrize("are_ids_moved", [False, True])
def test_meta_tables_train_and_predict_as_on_the_cpu(job, device, are_ids_moved, tmp_path):
    loaded = []
    for where in torch.device("cpu"), device:
        torch.manual_seed(0)
        model, ids_device = Tables("meta"), where if are_ids_moved else "cpu"
        with connect(
            model, steps=STEPS, learning_rate=0.1, device=where, **job | {"name": job["name"] + where.type}
        ) as run:
            train(run, model, ids_device)
            run.save(tmp_path / f"{where.type}.safetensors")
        loaded.append(load(tmp_path / f"{where.type}.safetensors", Tables("meta")).to(where))
    output = loaded[1](ids_of(9).to(ids_device))
    assert output.device == device
    assert torch.allclose(output.cpu(), loaded[0](ids_of(9)))
    assert torch.allclose(loaded[1].cpu()(ids_of(9)), loaded[0](ids_of(9)))


@pytest.mark.parametrize("way", ["device=", "model.to"])
def test_a_table_does_not_occupy_the_device(job, device, way):
    # The first products allocate a workspace.
    Tables().head.to(device)(torch.ones(16, 4).double().to(device)).sum().backward()
    before = allocated(device)
    model = Tables(size=100_000)
    limit = before + model.users.weight.nbytes // 4
    placing = {"device": device} if way == "device=" else {}
    with connect(model if placing else model.to(device), steps=2, learning_rate=0.1, **placing, **job) as run:
        for step in run.steps():
            loss_of(model, ids_of(step)).backward()
            state = model.state_dict()
            assert allocated(device) < limit
            run.push()
    assert state["users.weight"].shape == (100_000, 4)
    assert (allocated(device) < limit) == bool(placing)


def test_a_table_that_the_user_keeps_on_the_cpu_returns_its_rows_there(job, device):
    model = nn.ModuleList([nn.Linear(4, 1).to(device), nn.Embedding(9, 4, sparse=True)])
    with connect(model, steps=1, learning_rate=0.1, **job) as run:
        for _ in run.steps():
            rows = model[1](torch.tensor([1, 2]))
            model[0](rows.to(device)).sum().backward()
            run.push()
    assert rows.is_cpu


def test_a_model_trains_again_after_its_block(job, device):
    model = Tables()
    plain = plain_loop(plain_loop(copy.deepcopy(model)).train())
    for name in "ab":
        with connect(model, steps=STEPS, learning_rate=0.1, device=device, **job | {"name": job["name"] + name}) as run:
            train(run, model)
    assert largest_difference(on_cpu(model.state_dict()), plain.state_dict()) < 1e-12


def test_bfloat16_parameters_learn_from_updates_that_they_could_not_hold(job, device):
    model = nn.ModuleList([nn.Embedding(1, 1, sparse=True), nn.Linear(1, 1)]).bfloat16()
    for parameter in model.parameters():
        nn.init.ones_(parameter)
    with connect(model, steps=128, learning_rate=2**-10, device=device, **job) as run:
        for _ in run.steps():
            (model[0](torch.tensor([0])) + model[1].weight + model[1].bias).sum().backward()
            run.push()
    assert [each.item() for each in model.parameters()] == 3 * [0.875]


@pytest.mark.parametrize(
    ("settings", "expected"), [({}, True), ({"deterministic": False}, False), ({"mode": "async"}, False)], ids=str
)
def test_sync_uses_deterministic_algorithms_only_inside_the_block(job, device, monkeypatch, settings, expected):
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    with connect(model := nn.Linear(4, 1), steps=1, learning_rate=0.1, device=device, **settings, **job) as run:
        for _ in run.steps():
            assert (torch.are_deterministic_algorithms_enabled(), torch.backends.cudnn.benchmark) == (
                expected,
                not expected,
            )
            model(torch.ones(4).to(device)).backward()
            run.push()
    assert (torch.are_deterministic_algorithms_enabled(), torch.backends.cudnn.benchmark) == (False, True)


@pytest.mark.parametrize("name", ["meta", "cuda:99", "gpu"])
def test_a_device_that_cannot_compute_is_refused_before_the_model_changes(job, device, name):
    model = Tables()
    with pytest.raises(RequestError, match=name), connect(model, steps=1, learning_rate=0.1, device=name, **job):
        pass
    assert model(ids_of(0)).device != device
