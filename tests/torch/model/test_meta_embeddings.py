"""A sparse embedding on the meta device never exists whole, and still trains, validates and predicts."""

from __future__ import annotations

import copy
import pickle
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.system.disk import KEEPS_OPEN_FILES  # noqa: E402
from paramserver.torch import Model, load  # noqa: E402
from paramserver.torch.model.module import TorchModule  # noqa: E402
from paramserver.wire.tensors.embeddings import Table, initial_rows  # noqa: E402
from tests.support.processes.cluster import Cluster  # noqa: E402
from tests.support.storage.small_files import treat_all_as_large  # noqa: E402

HUGE = 10**10
RNG = np.random.default_rng(0)
SMALL_IDS = (200 * RNG.random((3000, 3)) ** 3).astype(np.int64)
IDS = SMALL_IDS * (HUGE // 200)
VALUES = RNG.normal(size=3000)
DATA = IDS[:100], VALUES[:100]
LOSS = nn.MSELoss()
SETTINGS: dict[str, Any] = {"loss": LOSS, "workers": 0, "batch_size": 0, "shards": 2, "steps": 6, "optimizer": "sgd"}


class Net(nn.Module):  # type: ignore[misc]
    """Has a meta weight that two layers share, an ordinary sparse weight, a meta weight for bags, and dense tensors."""

    def __init__(self, rows: int = HUGE, device: str = "meta") -> None:
        super().__init__()
        torch.manual_seed(0)
        self.head = nn.Linear(12, 1)
        self.hour = nn.Embedding(7, 4, sparse=True)
        self.user = nn.Embedding(rows, 4, sparse=True, device=device, padding_idx=0)
        self.friend = nn.Embedding(rows, 4, sparse=True, device=device, padding_idx=0)
        self.friend.weight = self.user.weight
        self.bag = nn.EmbeddingBag(rows, 4, sparse=True, device=device, padding_idx=0)
        self.bag.initial_std = 0.5
        self.register_buffer("offset", torch.zeros(()))
        self.double()

    def forward(self, x: Any) -> Any:
        features = [self.user(x[:, 0]) * self.friend(x[:, 1]), self.hour(x[:, 2] % 7), self.bag(x)]
        return self.head(torch.cat(features, 1))[:, 0] + self.offset


def test_training_and_scores_match_a_plain_loop_with_the_same_initial_rows() -> None:
    held_out = SMALL_IDS, VALUES
    how = SETTINGS | {"learning_rate": 0.1, "seed": 5, "validation": held_out, "test": held_out}
    result = ps.train(Net(200), (SMALL_IDS[:100], VALUES[:100]), **how)

    plain = Net(200, "cpu")
    for name, std in (("user.weight", 1.0), ("bag.weight", 0.5)):
        rows = initial_rows(5, name, Table(4, std * 3**0.5), np.arange(200), np.dtype(np.float64))
        assert rows.std() == pytest.approx(std, rel=0.05)
        rows[0] = 0
        plain.get_parameter(name).data = torch.from_numpy(rows)
    x, y = map(torch.from_numpy, held_out)
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    assert result.best is not None
    assert result.best.step > 0
    for _ in range(result.best.step):
        optimizer.zero_grad()
        LOSS(plain(x[:100]), y[:100]).backward()
        optimizer.step()
    expected = plain(x).detach()
    np.testing.assert_allclose(result.predict(SMALL_IDS), expected, atol=1e-12)
    assert result.best.loss == pytest.approx(float(LOSS(expected, y)), rel=1e-12)
    assert result.metrics["test_loss"] == pytest.approx(result.best.loss, rel=1e-12)


@pytest.mark.ci
def test_ten_billion_rows_train_and_predict_and_the_module_stays_unchanged(tmp_path: Path) -> None:
    module = Net()
    before = copy.deepcopy(module)
    result = ps.train(module, DATA, validation=(IDS, VALUES), run=tmp_path / "run", **SETTINGS)
    for name in ("head.weight", "hour.weight"):
        assert torch.equal(module.get_parameter(name), before.get_parameter(name))
    assert module.user.weight.is_meta
    # Neither validation nor padding adds rows.
    np.testing.assert_array_equal(result.theta["bag.weight.keys"], np.unique(DATA[0])[1:])
    assert result.theta["hour.weight"].shape == (7, 4)

    expected = result.predict(IDS)
    result.save(tmp_path / "saved")
    for source, permission in ((tmp_path / "saved", {"trust": True}), (tmp_path / "run", {"model": Net})):
        np.testing.assert_array_equal(ps.load(source, **permission).predict(IDS), expected)
        loaded = copy.deepcopy(load(source, **permission).to("cpu"))
        np.testing.assert_allclose(loaded(torch.from_numpy(IDS)).detach(), expected, atol=1e-12)
    assert not load(result).user(torch.tensor([0])).any()
    with pytest.raises(ps.ParamserverError, match=r"user reads its rows from a trained model.*start="):
        ps.train(loaded, DATA, **SETTINGS)


@pytest.mark.skipif(not KEEPS_OPEN_FILES, reason="Windows reads every model into memory")
def test_a_loaded_module_raises_once_its_file_is_overwritten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    treat_all_as_large(monkeypatch)
    result = ps.train(Net(), DATA, run=tmp_path, **SETTINGS)
    module = load(tmp_path, Net)
    model = ps.load(tmp_path, Net)
    x = torch.from_numpy(DATA[0])
    expected = module(x)
    pickled = pickle.dumps(module)
    (tmp_path / "theta.safetensors").write_bytes(b"")
    for use in (lambda: module(x), lambda: pickle.dumps(module), lambda: model.predict(IDS)):
        with pytest.raises(ps.ModelError, match=r"theta\.safetensors was overwritten"):
            use()
    assert torch.equal(pickle.loads(pickled)(x), expected)
    # The run wrote the file again to add the module's buffers, so its result reads another file.
    assert torch.equal(load(result)(x), expected)


def test_validation_pulls_the_rows_of_one_block_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    pulled = []
    evaluate = TorchModule.evaluate_prepared

    def record(model: Any, params: Any, prepared: Any) -> Any:
        pulled.append(len(params["bag.weight"]))
        return evaluate(model, params, prepared)

    monkeypatch.setattr(TorchModule, "evaluate_prepared", record)
    ps.train(Net(), DATA, validation=(1 + np.arange(9000).reshape(-1, 3), VALUES), **SETTINGS | {"steps": 1})
    assert pulled[:3] == [3 * 1024, 3 * 1024, 3 * 952]


@pytest.mark.ci
def test_threads_can_predict_at_the_same_time() -> None:
    result = ps.train(Net(), DATA, **SETTINGS)
    expected = load(result)(torch.from_numpy(IDS[:50])).detach().numpy()
    with ThreadPoolExecutor(4) as threads:
        for predicted in threads.map(result.predict, [IDS[:50]] * 200):
            np.testing.assert_allclose(predicted, expected, atol=1e-12)


@pytest.mark.filterwarnings("ignore:.*torch.jit.trace")
def test_a_loaded_module_cannot_be_traced() -> None:
    module = load(ps.train(Net(), DATA, **SETTINGS))
    with pytest.raises(ps.ModelError, match=r"rows of user\.weight on demand cannot be traced"):
        torch.jit.trace(module, torch.from_numpy(IDS[:4]))


def test_custom_metrics_get_all_outputs() -> None:
    metrics = {"count": lambda outputs, _: len(outputs)}
    result = ps.train(Net(), DATA, validation=(IDS, VALUES), metrics=metrics, **SETTINGS | {"steps": 1})
    assert result.validations[-1].metrics["count"] == 3000


@pytest.mark.parametrize("how", ["result", "saved", "directory", "run"])
@pytest.mark.ci
def test_training_continues_from_an_earlier_model(how: str, tmp_path: Path) -> None:
    first = ps.train(Net(), DATA, run=tmp_path / "directory", **SETTINGS | {"steps": 3})
    first.save(tmp_path / "saved")
    module = Net()
    if how == "run":
        second = ps.train(module, DATA, run=tmp_path / "directory", **SETTINGS)
    else:
        module.offset += 1
        second = ps.train(module, DATA, start=first if how == "result" else tmp_path / how, **SETTINGS | {"steps": 3})
        assert module.offset == 1
    np.testing.assert_allclose(second.predict(IDS), ps.train(Net(), DATA, **SETTINGS).predict(IDS), atol=1e-12)


def test_a_whole_weight_can_be_the_start_of_a_meta_weight() -> None:
    data = SMALL_IDS[:100], VALUES[:100]
    first = ps.train(Net(200, "cpu"), data, **SETTINGS | {"steps": 3})
    second = ps.train(Net(200), data, start=first, **SETTINGS | {"steps": 3})
    expected = ps.train(Net(200, "cpu"), data, **SETTINGS).predict(SMALL_IDS)
    np.testing.assert_allclose(second.predict(SMALL_IDS), expected, atol=1e-12)


@pytest.mark.ci
def test_a_module_of_one_meta_weight_can_limit_its_rows() -> None:
    module = nn.EmbeddingBag(HUGE, 1, sparse=True, device="meta")
    data = IDS, VALUES[:, None].astype(np.float32)
    result = ps.train(module, data, table_max_rows=50, **SETTINGS | {"batch_size": 10, "steps": 40})
    assert 0 < len(result.theta["weight.keys"]) <= 50
    assert np.isfinite(result.predict(IDS)).all()
    ps.train(module, data, table_max_rows=50, start=result, **SETTINGS | {"batch_size": 10})


def test_a_batch_of_padding_alone_pulls_no_rows() -> None:
    data = np.zeros((8, 3), np.int64), VALUES[:8]
    result = ps.train(Net(), data, validation=data, **SETTINGS)
    assert result.theta["user.weight.rows"].shape == (0, 4)
    assert np.isfinite(result.predict(IDS)).all()


@pytest.mark.long
def test_workers_and_servers_do_not_change_the_bits() -> None:
    how = SETTINGS | {"optimizer": "adam", "batch_size": 64, "shards": 4, "validation": (IDS, VALUES), "test": DATA}
    here = ps.train(Net(), (IDS, VALUES), **how)
    there = ps.train(Net(), (IDS, VALUES), **how | {"workers": 2, "servers": 2})
    assert there.theta_sha256 == here.theta_sha256
    assert there.metrics == here.metrics
    assert [each.loss for each in there.validations] == [each.loss for each in here.validations]


JOB_CODE = """
import torch
from paramserver.torch import Model

def network():
    return Model(lambda: torch.nn.EmbeddingBag(10**10, 1, sparse=True, device="meta"), torch.nn.MSELoss())

def data():
    return torch.arange(8)[:, None] * 10**9, torch.arange(8.0)[:, None]
"""


@pytest.mark.long
def test_a_running_server_trains_a_model_with_a_meta_weight(tmp_path: Path) -> None:
    (tmp_path / "net.py").write_text(JOB_CODE)
    how: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 2.0, "batch_size": 0, "shards": 1, "steps": 30}
    cluster = Cluster(tmp_path)
    try:
        control = cluster.server()
        cluster.workers(control, "worker")
        address = control.address
        result = ps.train("net.py:network", "net.py:data", server=address, base=tmp_path, **how)
        modules = load(result), load(server=address, base=tmp_path)
    finally:
        cluster.end()
    for module in modules:
        np.testing.assert_allclose(module(torch.arange(8)[:, None] * 10**9)[:, 0], np.arange(8), atol=1e-5)


def shared_with_linear() -> Any:
    module = nn.Sequential(nn.Embedding(9, 4, sparse=True, device="meta"), nn.Linear(4, 9))
    module[1].weight = module[0].weight
    return module


@pytest.mark.parametrize(
    "build",
    [
        lambda: nn.Embedding(9, 4, device="meta"),
        lambda: nn.Embedding(9, 4, sparse=True, device="meta").requires_grad_(False),
        lambda: nn.BatchNorm1d(4, affine=False, device="meta"),
        shared_with_linear,
    ],
    ids=["not sparse", "frozen", "buffer", "shared"],
)
def test_other_meta_tensors_are_refused(build: Any) -> None:
    with pytest.raises(ps.ParamserverError, match='is on the device "meta"'):
        ps.train(build(), DATA, **SETTINGS)
    with pytest.raises(ps.ParamserverError, match='is on the device "meta"'):
        Model(build, LOSS)


@pytest.mark.parametrize(
    ("setting", "value"), [("initial_std", -1), ("initial_std", "0.1"), ("initial_std", np.inf), ("padding_idx", 1)]
)
def test_invalid_settings_of_a_layer_are_refused(setting: str, value: Any) -> None:
    module = Net()
    setattr(module.friend, setting, value)
    with pytest.raises(ps.ParamserverError, match=rf"user\.weight ha(s|ve) {setting} = "):
        ps.train(module, DATA, **SETTINGS)
