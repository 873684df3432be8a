"""Tables on the meta device, and the result in a process without a server."""

from __future__ import annotations

import random
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.models.files.saved_files import write_theta  # noqa: E402
from paramserver.torch import connect, load  # noqa: E402
from paramserver.training.directory.program_versions import ProgramVersion  # noqa: E402
from tests.support.processes import forked  # noqa: E402
from tests.support.processes.cluster import subprocess_env  # noqa: E402
from tests.support.processes.torch_ranks import largest_difference  # noqa: E402
from tests.support.workloads.recommender import Recommender, ratings, train  # noqa: E402

#: Training sees only the ids below 50.
IDS = torch.arange(100).view(20, 5)


def test_rows_on_the_meta_device_begin_with_initial_std_and_padding_stays_zero(job: dict[str, Any]) -> None:
    model = nn.Embedding(10**12, 8, padding_idx=5, sparse=True, device="meta")
    model.initial_std = 0.1
    with connect(model, steps=3, learning_rate=0.5, **job) as run:
        first = model(torch.arange(2000) * 10**8)
        assert first.std().item() == pytest.approx(0.1, rel=0.03)
        for _ in run.steps():
            model(torch.tensor([0, 5, 0])).sum().backward()
            run.push()
        assert torch.allclose(model(torch.tensor([0, 5])), torch.stack([first[0] - 3, torch.zeros(8)]))
        with pytest.raises(ps.ModelError, match=r"run\.save"):
            model.state_dict()
    with pytest.raises(ps.ModelError, match=r"run\.save"):
        model(IDS)
    with pytest.raises(ps.ModelError, match="create the model again"), connect(model, steps=3, **job):
        pass


@pytest.mark.parametrize("trained_on", ["meta", "cpu"])
def test_a_saved_result_predicts_the_same_with_either_kind_of_table(
    job: dict[str, Any], tmp_path: Path, trained_on: str
) -> None:
    torch.manual_seed(7)
    model, file = Recommender(True, trained_on, 100), tmp_path / "model.safetensors"
    model.users.initial_std = 0.3
    with connect(model, ratings(), epochs=2, **job) as run:
        train(run, model)
        expected = model.eval()(IDS)
        with pytest.raises(ps.RequestError, match=r"must end in \.safetensors"):
            run.save("model.pt")
        run.save(file)
    for device in ("meta", "cpu"):
        loaded = load(file, Recommender(True, device, 100))
        assert torch.equal(loaded(IDS), expected)
        assert loaded.head[1].num_batches_tracked == 10
    for other, fault in [(Recommender(False, "meta"), r"it has no head\.1"), (nn.Linear(1, 1), "it has no head")]:
        with pytest.raises(ps.ModelError, match=fault):
            load(file, other)
    with pytest.raises(ps.RequestError, match="pass the module too"):
        load(file)


def saved(job: dict[str, Any], model: Any, inputs: Any, file: Path, **settings: Any) -> Any:
    """Train and save a model, and return its predictions."""
    with connect(model, steps=2, learning_rate=0.1, **job | settings) as run:
        for _ in run.steps():
            model(inputs).square().mean().backward()
            run.push()
        run.save(file)
        return model(inputs)


def test_new_rows_of_a_larger_embedding_keep_their_values(job: dict[str, Any], tmp_path: Path) -> None:
    file, larger = tmp_path / "model.safetensors", nn.Embedding(9, 2, sparse=True)
    trained = saved(job, nn.Embedding(5, 2, padding_idx=1, sparse=True).apply(reset), torch.arange(5), file)
    assert torch.equal(load(file, larger).weight, torch.cat([trained, larger.weight[5:]]))
    on_meta = load(file, nn.Embedding(9, 2, padding_idx=1, sparse=True, device="meta"))
    assert torch.equal(on_meta(torch.arange(5)), trained)
    assert on_meta(torch.arange(5, 9)).all()
    with pytest.raises(ps.ModelError, match="trained with 5 rows, but this embedding has 4: give it at least as many"):
        load(file, nn.Embedding(4, 2, sparse=True))
    with pytest.raises(ps.ModelError, match="has the shape"):
        load(file, nn.Embedding(9, 3, sparse=True))


def reset(layer: Any) -> None:
    nn.init.normal_(layer.weight)


def test_unseen_rows_of_a_meta_table_that_began_at_zero_stay_zero(job: dict[str, Any], tmp_path: Path) -> None:
    file, model = tmp_path / "model.safetensors", nn.Embedding(9, 2, sparse=True, device="meta")
    nn.init.zeros_(model.weight)
    with connect(model, steps=1, learning_rate=1, **job) as run:
        for _ in run.steps():
            model(torch.arange(5)).sum().backward()
            run.push()
        run.save(file)
    expected = torch.cat([-torch.ones(5, 2), torch.zeros(4, 2)])
    assert torch.equal(load(file, nn.Embedding(9, 2, sparse=True)).state_dict()["weight"], expected)
    with pytest.raises(ps.ModelError, match="load it into a module whose embedding is on a real device"):
        load(file, nn.Embedding(9, 2, sparse=True, device="meta")).state_dict()


class Constants(nn.Module):
    """Has a random constant of every kind."""

    def __init__(self, is_frozen: bool = True, has_table: bool = True) -> None:
        super().__init__()
        self.words = nn.Embedding(100, 4, sparse=True).requires_grad_(not is_frozen)
        self.tags = nn.Embedding(100, 4, sparse=has_table)
        self.backbone = nn.Linear(4, 4, dtype=torch.bfloat16).requires_grad_(not is_frozen)
        self.register_buffer("order", torch.randperm(4).expand(5, 4))
        self.register_buffer("mask", torch.rand(20, 5, 4) < 0.8)
        self.register_buffer("salt", torch.randint(2**62, ()))

    def forward(self, ids: Any) -> Any:
        rows = self.backbone(self.words(ids).bfloat16())[..., self.order[0]]
        return rows * self.mask + self.tags((ids + self.salt) % 100)


@pytest.mark.parametrize("has_table", [True, False])
def test_a_saved_file_has_the_constants_and_starts_another_run(
    job: dict[str, Any], tmp_path: Path, has_table: bool
) -> None:
    file = tmp_path / "model.safetensors"
    expected = saved(job, Constants(True, has_table), IDS, file)
    assert not any("backbone" in name for name in ps.read(job["address"], job["name"]))
    assert [*tmp_path.iterdir()] == [file]
    for is_frozen in True, False:
        assert torch.equal(load(file, Constants(is_frozen, has_table))(IDS), expected)
        model = Constants(is_frozen, has_table)
        with connect(model, steps=1, init=load_file(file), **job | {"name": f"{job['name']}-{is_frozen}"}):
            assert torch.equal(model(IDS), expected)


def test_a_sparse_buffer_is_not_saved_but_must_be_the_same(job: dict[str, Any], tmp_path: Path) -> None:
    file, other = tmp_path / "model.safetensors", with_sparse_and_expanded_buffers()
    saved(job, with_sparse_and_expanded_buffers(), torch.ones(3), file)
    other.graph = 2 * other.graph
    with pytest.raises(ps.ModelError, match=r"\(graph\) differ"):
        load(file, other)


def test_an_exported_file_needs_the_constants_of_training(job: dict[str, Any], tmp_path: Path) -> None:
    file = tmp_path / "exported.safetensors"
    expected = saved(job, Constants(has_table=False), IDS, tmp_path / "model.safetensors")
    with ps.Client(job["address"]) as client:
        client.result(job["name"], file=file)
    with pytest.raises(ps.ModelError, match="with the same seed"):
        load(file, Constants(has_table=False))
    torch.manual_seed(0)
    assert torch.equal(load(file, Constants(False, False))(IDS), expected)


def test_a_job_refuses_other_constants_unless_it_is_too_old_to_know_them(
    job: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    file, model, old = tmp_path / "old.safetensors", Constants(), job | {"name": job["name"] + "-old"}
    with monkeypatch.context() as patch:
        patch.setattr("paramserver.torch.adapter.connect.constants_of", lambda *_: {})
        saved(old, model, IDS, file)
    expected = saved(old, model, IDS, file, finished_ok=True)
    with ps.Client(job["address"]) as client:
        client.result(old["name"], file=file)
    assert torch.equal(load(file, model)(IDS), expected)
    assert "must have the same values" in caplog.text
    saved(job, model, IDS, file)
    with pytest.raises(ps.RequestError, match="create them in the same way"):
        saved(job, Constants(), IDS, file, finished_ok=True)


def test_a_job_whose_rows_began_before_nn_init_counted_continues_with_them(
    job: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def first_rows(steps: int, std: float, name: str = job["name"]) -> Any:
        model = torch.nn.Embedding(2**40, 4, sparse=True, device="meta")
        torch.nn.init.normal_(model.weight, std=std)
        with connect(model, steps=steps, **job | {"name": name}) as run:
            for step in run.steps():
                model(torch.tensor([step])).sum().backward()
                run.push()
            return model(torch.arange(100, 200))

    def as_earlier_release(address: str, fingerprint: dict[str, Any], **arguments: Any) -> Any:
        earlier = {name: value for name, value in fingerprint.items() if not name.startswith("model.")}
        return ps.connect(address, fingerprint=earlier, **arguments)

    with monkeypatch.context() as patch:
        patch.setattr("paramserver.torch.adapter.connect.connect_program", as_earlier_release)
        expected = first_rows(2, 1.0)
    assert expected.std() > 0.5
    assert torch.equal(first_rows(4, 0.0), expected)
    assert torch.equal(first_rows(6, 0.01), expected)
    assert first_rows(2, 0.01, "new").std() < 0.02
    with pytest.raises(ps.RequestError, match="table 'weight' is"):
        first_rows(4, 0.5, "new")


def test_a_new_run_starts_from_the_rows_of_an_earlier_one(job: dict[str, Any]) -> None:
    model = Recommender(device="meta")
    with connect(model, ratings(), epochs=1, **job) as run:
        train(run, model)
        expected = model(IDS % 50)
    model = Recommender(device="meta")
    with connect(model, steps=1, init=ps.read(job["address"], job["name"]), **job | {"name": job["name"] + "-2"}):
        assert torch.equal(model(IDS % 50), expected)


def test_rows_that_init_lacks_keep_the_values_of_the_model(job: dict[str, Any]) -> None:
    model = nn.Embedding(4, 2, sparse=True)
    expected = model.weight.detach().clone()
    expected[2] = 7
    with connect(model, steps=1, init={"weight.keys": [2], "weight.rows": [[7, 7]]}, **job):
        assert torch.equal(model(torch.arange(4)), expected)


def with_shared_layer() -> Any:
    encoder = nn.BatchNorm1d(3)
    return nn.Sequential(encoder, nn.Tanh(), encoder)


def with_other_names_in_its_state_dict() -> Any:
    return nn.Sequential(checkpoint_wrapper(nn.Linear(3, 3)), nn.BatchNorm1d(3))


def with_sparse_and_expanded_buffers() -> Any:
    model = nn.Linear(3, 1)
    model.register_buffer("graph", torch.eye(3).to_sparse())
    model.register_buffer("positions", torch.arange(3).expand(2, 3))
    return model


@pytest.mark.parametrize(
    "create", [with_shared_layer, with_other_names_in_its_state_dict, with_sparse_and_expanded_buffers]
)
def test_an_unusual_module_is_loaded_as_it_was_trained(job: dict[str, Any], tmp_path: Path, create: Any) -> None:
    model = create()
    with connect(model, steps=5, **job) as run:
        for _ in run.steps():
            model(3 * torch.randn(8, 3)).sum().backward()
            run.push()
        run.save(tmp_path / "model.safetensors")
    loaded = load(tmp_path / "model.safetensors", create())
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_more_epochs_extend_a_job_and_the_same_number_only_loads_its_result(job: dict[str, Any]) -> None:
    def trained(epochs: int, **changes: Any) -> Any:
        torch.manual_seed(0)
        model = Recommender(is_noisy=True)
        with connect(model, ratings(shuffle=True), epochs=epochs, optimizer="adam", **job | changes) as run:
            train(run, model)
        return model.state_dict()

    expected = trained(3, name=job["name"] + "-whole")
    assert largest_difference(trained(2), expected) > 0
    assert largest_difference(trained(3), expected) == 0
    assert largest_difference(trained(3, finished_ok=True), expected) == 0


def test_without_a_server_a_process_trains_alone_and_keeps_its_random_numbers(caplog: pytest.LogCaptureFixture) -> None:
    model, loader = Recommender(), ratings()
    before = copy_of_generators()
    first = model.users.weight.clone()
    with connect(model, loader, epochs=1) as run:
        train(run, model)
    assert not torch.equal(model.users.weight, first)
    assert copy_of_generators() == before
    assert "trains alone" in caplog.text
    with pytest.raises(ps.RequestError, match="inside the block"):
        run.save("late.safetensors")


def copy_of_generators() -> Any:
    return torch.get_rng_state().tolist(), np.random.get_state()[1].tolist(), random.getstate()


LAUNCHED = """
import torch
from paramserver.torch import connect
from tests.support.workloads.recommender import Recommender, ratings, train

torch.manual_seed(3)
model = Recommender(True, "meta", 10**12)
model.users.initial_std = 0.2
model.head[0].requires_grad_(False)
with connect(model, ratings(), epochs=2) as run:
    train(run, model)
    if run.rank == 0:
        torch.save(model.eval()(torch.arange(100).view(20, 5)), "expected.pt")
"""


def test_the_run_directory_of_launch_with_two_servers_is_a_result(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(LAUNCHED, encoding="utf-8")
    command = [sys.executable, "-m", "paramserver.cli", "launch", "--processes", "2", "--servers", "2"]
    environment = subprocess_env(str(Path(__file__).parents[3]))
    done = forked.run([*command, "train.py"], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(3)
        model, other = Recommender(True, "meta", 10**12), Recommender(True, "meta", 10**12)
    other.head[0].requires_grad_(False)
    with pytest.raises(ps.ModelError, match="with the same seed"):
        load(tmp_path / "runs/train/theta.safetensors", other)
    loaded = load(tmp_path / "runs/train", model)
    assert torch.equal(loaded(IDS), torch.load(tmp_path / "expected.pt"))


@pytest.mark.parametrize(
    ("status", "warnings", "logged"),
    [
        ("done", [], []),
        ("interrupted", [], [" was interrupted, so this is the model from that point"]),
        ("done", [{"topic": "no_gain", "text": "the loss has not fallen"}], [": the loss has not fallen"]),
    ],
)
def test_load_says_why_the_result_of_a_run_may_be_poor(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, status: str, warnings: list[dict[str, str]], logged: list[str]
) -> None:
    version = ProgramVersion(tmp_path, "0" * 12)
    version.folder.mkdir(parents=True)
    theta = {"weight": np.ones((1, 1), np.float32)}
    write_theta(version.prepare_result(), theta)
    version.finish_result(theta, (), {"status": status, "warnings": warnings})
    version.make_latest()
    assert load(tmp_path, nn.Linear(1, 1, bias=False))(torch.ones(1)) == 1
    assert [message.removeprefix(f"the run in {tmp_path}") for message in caplog.messages] == logged
