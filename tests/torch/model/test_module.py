"""With the optimizer on the server, PyTorch modules learn the same as in a plain PyTorch loop."""

from __future__ import annotations

import copy
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper  # noqa: E402
from torch.utils.data import DataLoader, RandomSampler, SubsetRandomSampler  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.cli import main  # noqa: E402
from paramserver.models.loading.access import Access  # noqa: E402
from paramserver.torch import Model, load  # noqa: E402
from tests.support.server.in_process import initialise  # noqa: E402

RNG = np.random.default_rng(0)
IMAGES = RNG.normal(size=(240, 1, 8, 8)).astype(np.float32)
LABELS = (IMAGES[:, 0, :4].sum((1, 2)) > IMAGES[:, 0, 4:].sum((1, 2))).astype(np.int64)
LOSS = torch.nn.CrossEntropyLoss()

NETWORK = """
import torch
from paramserver.models.loading.access import Access  # noqa: E402
from paramserver.torch import Model


def network(channels=8):
    def build():
        return torch.nn.Sequential(
            torch.nn.Conv2d(1, channels, 3), torch.nn.BatchNorm2d(channels), torch.nn.ReLU(), torch.nn.Flatten(),
            torch.nn.Linear(36 * channels, 2),
        )

    return Model(build, torch.nn.CrossEntropyLoss())
"""


def network(*extra: Any) -> Any:
    torch.manual_seed(0)
    return torch.nn.Sequential(
        torch.nn.Conv2d(1, 6, 3), *extra, torch.nn.ReLU(), torch.nn.Flatten(), torch.nn.Linear(6 * 36, 2)
    )


def plain_loop(module: Any, optimizer: Any, steps: int) -> None:
    """Train on all examples in every step."""
    for _ in range(steps):
        optimizer.zero_grad()
        LOSS(module(torch.from_numpy(IMAGES)), torch.from_numpy(LABELS)).backward()
        optimizer.step()


FULL_BATCH: dict[str, Any] = {"batch_size": 0, "shards": 1, "steps": 50, "run": False}
ONE_STEP: dict[str, Any] = {"steps": 1}


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.ci
def test_fifty_steps_match_a_plain_loop(workers: int) -> None:
    ours, theirs = network(), network()
    ps.train(ours, (IMAGES, LABELS), loss=LOSS, workers=workers, **FULL_BATCH)
    plain_loop(theirs, torch.optim.Adam(theirs.parameters(), 0.001), 50)
    for name, tensor in theirs.state_dict().items():
        torch.testing.assert_close(ours.state_dict()[name], tensor, rtol=1e-3, atol=2e-5)


def test_running_statistics_and_frozen_parameters_match_a_plain_loop() -> None:
    ours, theirs = network(torch.nn.BatchNorm2d(6)), network(torch.nn.BatchNorm2d(6))
    for module in (ours, theirs):
        module[0].weight.requires_grad_(False)
    result = ps.train(ours, (IMAGES, LABELS), loss=LOSS, workers=0, optimizer="sgd", learning_rate=0.05, **FULL_BATCH)
    assert {*result.theta} == {*theirs.state_dict()}
    plain_loop(theirs, torch.optim.SGD([p for p in theirs.parameters() if p.requires_grad], 0.05), 50)
    for name, tensor in theirs.state_dict().items():
        torch.testing.assert_close(ours.state_dict()[name], tensor, rtol=1e-3, atol=2e-5)
    theirs.eval()
    with torch.no_grad():
        expected = theirs(torch.from_numpy(IMAGES)).argmax(1).numpy()
    assert (result.predict(IMAGES) == expected).mean() > 0.99


def test_groups_have_their_own_rate_and_weight_decay() -> None:
    ours, theirs = network(), network()
    how = {"optimizer": "adamw", "learning_rate": 0.01, "weight_decay": 0.1}
    groups = [{"tensors": ["*.bias"], "weight_decay": 0.0}, {"tensors": ["3.*"], "learning_rate": 0.001}]
    ps.train(ours, (IMAGES, LABELS), loss=LOSS, workers=0, groups=groups, **how, **FULL_BATCH)
    named = dict(theirs.named_parameters())
    plain_loop(
        theirs,
        torch.optim.AdamW(
            [
                {"params": [named["0.weight"]]},
                {"params": [named["0.bias"], named["3.bias"]], "weight_decay": 0.0},
                {"params": [named["3.weight"]], "lr": 0.001},
            ],
            0.01,
            weight_decay=0.1,
        ),
        50,
    )
    for name, tensor in theirs.state_dict().items():
        torch.testing.assert_close(ours.state_dict()[name], tensor, rtol=1e-3, atol=2e-5)


@pytest.mark.parametrize("processes", [{"workers": 0}, {"workers": 1, "servers": 2}], ids=["here", "two servers"])
@pytest.mark.ci
def test_clipping_matches_a_plain_loop_and_excludes_running_statistics(processes: dict[str, int]) -> None:
    ours, theirs = network(torch.nn.BatchNorm2d(6)), network(torch.nn.BatchNorm2d(6))
    how: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 0.1, "clip_norm": 0.05}
    ps.train(ours, (IMAGES, LABELS), loss=LOSS, **processes, **how, **FULL_BATCH)
    optimizer, norms = torch.optim.SGD(theirs.parameters(), 0.1), []
    optimizer.register_step_pre_hook(
        lambda *_: norms.append(torch.nn.utils.clip_grad_norm_(theirs.parameters(), 0.05).item())
    )
    plain_loop(theirs, optimizer, 50)
    assert min(norms) > 0.05
    for name, tensor in theirs.state_dict().items():
        torch.testing.assert_close(ours.state_dict()[name], tensor, rtol=1e-3, atol=2e-5)


@pytest.mark.ci
def test_four_shards_learn_as_well_as_a_plain_loop() -> None:
    ours, theirs = network(torch.nn.BatchNorm2d(6)), network(torch.nn.BatchNorm2d(6))
    result = ps.train(
        ours, (IMAGES, LABELS), loss=LOSS, test=(IMAGES, LABELS), workers=0, batch_size=0, steps=100, run=False
    )
    plain_loop(theirs, torch.optim.Adam(theirs.parameters(), 0.001), 100)
    theirs.eval()
    with torch.no_grad():
        right = (theirs(torch.from_numpy(IMAGES)).argmax(1).numpy() == LABELS).mean()
    assert result.job.data.shards == 4
    assert result.metrics["test_accuracy"] == pytest.approx(right, abs=0.03)


def test_pytorch_objects_that_the_server_cannot_use_are_refused_with_the_call_that_supports_them() -> None:
    module = network()
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    for settings in ({"optimizer": optimizer}, {"optimizer": ([optimizer], [scheduler])}, {"scheduler": scheduler}):
        with pytest.raises(ps.RequestError, match=r"is an object of PyTorch.*DistributedDataParallel"):
            ps.train(module, (IMAGES, LABELS), loss=LOSS, **settings)
    with pytest.raises(ps.RequestError, match="needs its loss"):
        ps.train(module, (IMAGES, LABELS))
    with pytest.raises(ps.ModelError, match=r"cannot get the model and its data.*'net\.py:network'"):
        ps.train(module, (IMAGES, LABELS), loss=LOSS, server="127.0.0.1:1")
    data = [*zip(IMAGES, LABELS, strict=True)]
    with pytest.raises(ps.DataError, match=r"has a RandomSampler.*paramserver\.torch\.connect"):
        ps.train(module, DataLoader(data, 20, sampler=RandomSampler(data, True, 999)), loss=LOSS)
    some = DataLoader(data, 20, sampler=SubsetRandomSampler(range(100)))
    assert ps.train(module, some, loss=LOSS, epochs=1, workers=0).steps == 5


def test_the_workers_of_a_server_train_a_named_module_without_waiting_for_each_other(tmp_path: Path) -> None:
    (tmp_path / "net.py").write_text(NETWORK)
    np.savez(tmp_path / "train.npz", x=IMAGES, y=LABELS)
    with ps.LocalCluster(1, base=tmp_path) as cluster:
        how: dict[str, Any] = {"mode": "async", "learning_rate": 0.01, "batch_size": 60, "epochs": 10}
        result = ps.train("net.py:network", "train.npz", base=tmp_path, server=cluster.address, **how)
        fetched = load(server=cluster.address, base=tmp_path)
        # Somebody else may have submitted the job, so its code runs only from a folder that the caller names.
        with pytest.raises(ps.ModelError, match="loaded only from a folder that you name"):
            load(server=cluster.address)
    torch.testing.assert_close(dict(fetched.named_parameters()), dict(load(result).named_parameters()), rtol=0, atol=0)
    assert (fetched(torch.from_numpy(IMAGES)).argmax(1).numpy() == LABELS).mean() > 0.8


@pytest.mark.ci
def test_dropout_and_augmentation_are_bit_identical_in_any_process_despite_kills(tmp_path: Path) -> None:
    class Noisy(torch.utils.data.Dataset):  # type: ignore[misc]
        targets = LABELS

        def __len__(self) -> int:
            return len(LABELS)

        def __getitem__(self, row: int) -> Any:
            return torch.from_numpy(IMAGES[row]) + 0.1 * torch.randn(1, 8, 8), int(LABELS[row])

    how: dict[str, Any] = {"batch_size": 32, "steps": 60}
    modules = [network(torch.nn.BatchNorm2d(6), torch.nn.Dropout(0.3)) for _ in range(2)]
    here = ps.train(modules[0], Noisy(), loss=LOSS, workers=0, run=False, **how)
    killed = []

    def kill(cluster: ps.LocalCluster) -> None:
        clusters.append(cluster)

    def watch(update: ps.Update) -> None:
        if update.step >= 10 and not killed:
            killed.append(clusters[0].pids()["worker-0"])
            os.kill(killed[0], signal.SIGKILL)

    clusters: list[ps.LocalCluster] = []
    there = ps.train(
        modules[1], Noisy(), loss=LOSS, workers=2, run=tmp_path / "run", on_start=kill, progress=watch, **how
    )
    assert killed
    assert there.theta_sha256 == here.theta_sha256
    assert len({point.loss for point in here.history}) > 50


def test_advice_and_settings_for_tables_do_not_apply_to_datasets_and_ids() -> None:
    class Rows(torch.utils.data.Dataset):  # type: ignore[misc]
        targets = LABELS

        def __len__(self) -> int:
            return len(LABELS)

        def __getitem__(self, row: int) -> Any:
            return torch.from_numpy(IMAGES[row]), int(LABELS[row])

    result = ps.train(network(), Rows(), loss=LOSS, workers=0, steps=1)
    assert result.data is not None
    assert result.data.notes == ()
    np.testing.assert_array_equal(result.predict(IMAGES), result.predict(Rows()))
    settings: dict[str, Any]
    for settings in ({"standardize": True}, {"ignore": ["1"]}, {"missing": "mean"}):
        with pytest.raises(
            ps.RequestError, match=f"{min(settings)} is for tabular data, but this model gets its data unchanged"
        ):
            ps.train(network(), Rows(), loss=LOSS, workers=0, **settings)

    ids = RNG.integers(0, 5000, (100, 2))
    words = torch.nn.Sequential(torch.nn.Embedding(5000, 1), torch.nn.Flatten())
    result = ps.train(words, (ids, ids[:, 0] % 2), loss=LOSS, workers=0, steps=1)
    assert result.data is not None
    assert result.data.notes == ()
    with pytest.raises(ps.RequestError, match="standardize is for tabular data"):
        ps.train(words, (ids, ids[:, 0] % 2), loss=LOSS, workers=0, standardize=True)


@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("workers", [0, 1])
def test_warnings_of_pytorch_reach_the_user(workers: int, caplog: pytest.LogCaptureFixture) -> None:
    data = torch.randn(10 + workers, 4), torch.randn(10 + workers)
    result = ps.train(
        torch.nn.Linear(4, 1), data, loss=torch.nn.MSELoss(), workers=workers, steps=3, shards=1, run=False
    )
    assert result.data is not None
    (note,) = (note for note in result.data.notes if "still falling" not in note)
    assert f"Using a target size (torch.Size([{10 + workers}])) that is different to the input size" in note
    assert [record.getMessage() for record in caplog.records].count(note) == 1


class Two(torch.nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(8, 2)

    def forward(self, a: Any, b: Any) -> Any:
        return self.layer(torch.cat([a, b], 1))


class Joined(Two):
    def forward(self, x: Any) -> Any:
        return super().forward(*(x.values() if isinstance(x, dict) else x))


class Examples(torch.utils.data.Dataset):  # type: ignore[misc]
    """Examples that a function makes."""

    def __init__(self, rows: int, make: Any) -> None:
        self.rows, self.make = rows, make

    def __len__(self) -> int:
        return self.rows

    def __getitem__(self, row: int) -> Any:
        return self.make(row)


@pytest.mark.filterwarnings("ignore:.*has no parameter 'other'")
def test_several_inputs_reach_the_module_in_the_form_that_it_expects() -> None:
    a, b, y = torch.randn(60, 4), torch.randn(60, 4), torch.arange(60) % 2
    expected = None
    for module, data in [
        (Two, ((a, b), y)),
        (Two, ({"b": b, "a": a}, y)),
        (Two, torch.utils.data.TensorDataset(a, b, y)),
        (Two, Examples(60, lambda row: (a[row], b[row], y[row]))),
        (Two, Examples(60, lambda row: {"a": a[row], "b": b[row], "other": 0, "labels": y[row]})),
        (Joined, ((a, b), y)),
        (Joined, Examples(60, lambda row: ({"first": a[row], "second": b[row]}, y[row]))),
    ]:
        torch.manual_seed(0)
        result = ps.train(module(), data, loss=LOSS, test=data, steps=5, workers=0)
        expected = expected or result.theta_sha256
        assert result.theta_sha256 == expected
        assert "test_accuracy" in result.metrics
    for wrong in (Examples(60, lambda row: a[row]), torch.utils.data.TensorDataset(a)):
        with pytest.raises(ps.DataError, match=r"each example is .*, without a target: give pairs \(x, y\)"):
            ps.train(torch.nn.Linear(4, 1), wrong, loss=torch.nn.MSELoss())
    # One tensor for each row.
    ps.train(torch.nn.Linear(4, 1), ([*a], y[:, None].float()), loss=torch.nn.MSELoss(), workers=0, steps=1)


@pytest.mark.ci
def test_a_batch_of_one_row_is_normalised_with_the_running_statistics() -> None:
    def normalised() -> Any:
        torch.manual_seed(0)
        return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2))

    x, y = torch.randn(9, 3), torch.arange(9) % 2
    ours, theirs = normalised(), normalised()
    how: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 0.1, "run": False}
    ps.train(ours, (x[:1], y[:1]), loss=LOSS, workers=0, steps=1, **how)
    theirs[1].eval()
    LOSS(theirs(x[:1]), y[:1]).backward()
    torch.optim.SGD(theirs.parameters(), 0.1).step()
    for name, tensor in theirs.named_parameters():
        torch.testing.assert_close(ours.state_dict()[name], tensor)

    # Two shards with 4 and 5 rows: the second has a last batch of one.
    how |= {"shards": 2, "batch_size": 4, "epochs": 4}
    results = [ps.train(normalised(), (x, y), loss=LOSS, workers=workers, **how) for workers in (0, 2)]
    assert results[0].theta_sha256 == results[1].theta_sha256
    assert results[0].theta["1.running_mean"].any()


def test_scores_are_computed_in_evaluation_mode() -> None:
    module = network(torch.nn.BatchNorm2d(6), torch.nn.Dropout(0.5))
    parts = (IMAGES[:200], LABELS[:200]), (IMAGES[200:], LABELS[200:])
    how: dict[str, Any] = {"epochs": 20, "batch_size": 100, "learning_rate": 0.01, "workers": 0}
    result = ps.train(module, parts[0], loss=LOSS, validation=parts[1], **how)
    module.eval()
    with torch.no_grad():
        output = module(torch.from_numpy(parts[1][0]))
    assert result.best is not None
    assert result.best.loss == pytest.approx(float(LOSS(output, torch.from_numpy(parts[1][1]))), rel=1e-4)
    assert result.best.metrics["accuracy"] == pytest.approx(float((output.argmax(1).numpy() == parts[1][1]).mean()))


def test_a_share_of_the_rows_is_held_out() -> None:
    result = ps.train(network(), (IMAGES, LABELS), loss=LOSS, validation=0.25, test=0.25, epochs=5, workers=0)
    assert result.data is not None
    assert result.data.rows == 120
    assert result.best is not None
    assert "test_accuracy" in result.metrics


@pytest.mark.parametrize(
    "labels",
    [[1, 2, 3], [2, 5, 9], [-100, 0, 1], [2**24 + 1, 2**53 + 1, 7], [[1, 2**24 + 1], [3, -4], [5, 6]]],
    ids=["from 1", "with holes", "negative", "large", "several"],
)
def test_integer_labels_reach_the_loss_unchanged(labels: Any) -> None:
    seen: list[Any] = []

    def loss(output: Any, target: Any) -> Any:
        seen.append(target)
        return output.square().mean()

    y = np.array(labels).repeat(4, axis=0)
    ps.train(
        torch.nn.Linear(3, 2),
        (RNG.normal(size=(12, 3)), torch.from_numpy(y)),
        loss=loss,
        workers=0,
        **(FULL_BATCH | ONE_STEP),
    )
    assert seen[-1].dtype == torch.int64
    assert seen[-1].tolist() == y.tolist()


def test_non_contiguous_class_labels_are_predicted_as_in_a_plain_loop() -> None:
    y = np.array([2, 5, 9])[RNG.integers(0, 3, 300)]
    x = (np.eye(12)[y] * 4 + RNG.normal(size=(300, 12))).astype(np.float32)
    torch.manual_seed(0)
    ours = torch.nn.Linear(12, 12)
    theirs = copy.deepcopy(ours)
    result = ps.train(ours, (x, y), loss=LOSS, test=(x, y), workers=0, learning_rate=0.05, **FULL_BATCH)
    optimizer = torch.optim.Adam(theirs.parameters(), 0.05)
    for _ in range(50):
        optimizer.zero_grad()
        LOSS(theirs(torch.from_numpy(x)), torch.from_numpy(y)).backward()
        optimizer.step()
    logits = theirs(torch.from_numpy(x)).detach()
    expected = logits.argmax(1).numpy()
    assert set(expected) == {2, 5, 9}
    np.testing.assert_array_equal(result.predict(x), expected)
    assert result.metrics["test_accuracy"] == pytest.approx((expected == y).mean())
    assert result.metrics["test_log_loss"] == pytest.approx(float(LOSS(logits, torch.from_numpy(y))), rel=1e-3)


def test_counts_are_learnt_as_counts() -> None:
    counts = RNG.poisson(3, 400) * 10
    module = torch.nn.Sequential(torch.nn.Linear(3, 1), torch.nn.Flatten(0))
    result = ps.train(
        module,
        (np.zeros((400, 3), np.float32), counts),
        loss=lambda output, target: torch.nn.functional.poisson_nll_loss(output, target.float()),
        test=(np.zeros((2, 3), np.float32), np.array([1, 999])),
        workers=0,
        learning_rate=0.1,
        **(FULL_BATCH | {"steps": 200}),
    )
    # Without features, the most likely rate is the mean.
    assert np.exp(result.predict(np.zeros((1, 3)))) == pytest.approx(counts.mean(), rel=0.01)
    assert "test_rmse" in result.metrics


def test_text_labels_are_numbered_alphabetically_and_predicted() -> None:
    names = np.array(["pear", "apple", "fig"])
    places = RNG.integers(0, 3, 200)
    x = (np.eye(3)[places] * 4 + RNG.normal(size=(200, 3)) / 4).astype(np.float32)
    seen: list[Any] = []

    def loss(output: Any, target: Any) -> Any:
        seen.append(target.tolist())
        return LOSS(output, target)

    for y in (names[places], names[places].astype(object)):
        module = torch.nn.Linear(3, 3)
        result = ps.train(module, (x, y), loss=loss, test=(x, y), workers=0, learning_rate=0.1, **FULL_BATCH)
        assert seen[0] == [sorted(names).index(name) for name in y]
        assert (result.predict(x) == y).mean() > 0.95
        assert result.metrics["test_accuracy"] > 0.95
    with pytest.raises(ps.RequestError, match="'apple', 'fig', 'pear', but 200 rows have others, such as 'plum'"):
        ps.train(module, (x, y), loss=LOSS, test=(x, np.full(200, "plum")), workers=0, **FULL_BATCH)


@pytest.mark.ci
def test_columns_of_values_keep_their_shape() -> None:
    x = RNG.normal(size=(100, 3)).astype(np.float32)
    y = (x @ [1, 2, 3])[:, None].astype(np.float32)
    module = torch.nn.Linear(3, 1)
    ps.train(module, (x, y), loss=torch.nn.MSELoss(), workers=0, steps=400, learning_rate=0.05)
    torch.testing.assert_close(module.weight.detach(), torch.tensor([[1.0, 2.0, 3.0]]), atol=0.02, rtol=0)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_the_precision_of_module_and_job_can_differ(dtype: str) -> None:
    x, y = RNG.normal(size=(9, 3)), RNG.normal(size=(9, 1))
    for module in (torch.nn.Linear(3, 1), torch.nn.Linear(3, 1).double()):
        before = module.weight.detach().clone()
        ps.train(module, (x, y), loss=torch.nn.MSELoss(), workers=0, steps=1, dtype=dtype)
        assert module.weight.dtype == before.dtype
        assert (module.weight != before).all()


def test_anything_that_would_be_lost_is_refused_by_name() -> None:
    class Counting(torch.nn.Linear):
        def __init__(self) -> None:
            super().__init__(64, 2)
            self.register_buffer("seen", torch.zeros(1))

        def forward(self, x: Any) -> Any:
            self.seen += len(x)
            return super().forward(x.flatten(1))

    with pytest.raises(ps.RequestError, match="changes its buffer 'seen'"):
        ps.train(Counting(), (IMAGES, LABELS), loss=LOSS, workers=0)
    with pytest.raises(ps.RequestError, match="momentum=None"):
        ps.train(network(torch.nn.BatchNorm2d(6, momentum=None)), (IMAGES, LABELS), loss=LOSS, workers=0)
    with pytest.raises(ps.RequestError, match=r"no tensor matches \*\.bais; found: 0\.weight"):
        ps.train(
            network(), (IMAGES, LABELS), loss=LOSS, workers=0, groups=[{"tensors": ["*.bais"], "weight_decay": 0.0}]
        )
    module = network()
    module.training_step = lambda batch, _: LOSS(module(batch[0]), batch[1])
    with pytest.raises(ps.RequestError, match="training_step of Lightning is not called here"):
        ps.train(module, (IMAGES, LABELS), loss=None, workers=0)


def test_a_module_whose_state_dict_renames_a_parameter_is_refused() -> None:
    module = torch.nn.Sequential(checkpoint_wrapper(torch.nn.Linear(3, 1)))
    with pytest.raises(ps.ModelError, match=r"state_dict has no 0\._checkpoint_wrapped_module\.weight"):
        ps.train(module, (torch.ones(8, 3), torch.ones(8, 1)), loss=torch.nn.MSELoss(), epochs=1, workers=0)


def test_several_gpus_are_assigned_round_robin(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.torch.model import layers

    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    found = []
    for rank in "012":
        monkeypatch.setenv("PARAMSERVER_LOCAL_RANK", rank)
        found.append({layers.device_for(""), layers.device_for("cuda")})
    assert (found, layers.device_for("cuda:1")) == ([{"cuda:0"}, {"cuda:1"}, {"cuda:0"}], "cuda:1")


@pytest.mark.long
def test_the_example_learns(tmp_path: Path) -> None:
    root = Path(__file__).parents[3]
    code = (root / "examples/digits_net.py").read_text(encoding="utf-8")
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert float(done.stdout) > 0.9


@pytest.mark.ci
def test_a_job_file_names_a_module(tmp_path: Path) -> None:
    (tmp_path / "net.py").write_text(NETWORK)
    np.savez(tmp_path / "train.npz", x=IMAGES, y=LABELS)
    tables: dict[str, Any] = {
        "task": {"use": "net.py:network", "options": {"channels": 4}},
        "data": {"source": "train.npz", "batch_size": 60},
        "train": {"epochs": 10},
        "optimizer": {"name": "adam", "learning_rate": 0.01},
    }
    there, here = (ps.train(ps.Job.from_dict(tables), base=tmp_path, workers=n, run=False) for n in (1, 0))
    assert there.theta_sha256 == here.theta_sha256
    assert (there.predict(IMAGES) == LABELS).mean() > 0.9
    # Without these settings, the optimizer is that of a module in memory.
    del tables["optimizer"]["name"], tables["optimizer"]["learning_rate"]
    chosen = ps.train(ps.Job.from_dict(tables), base=tmp_path, workers=0, steps=1, epochs=None).job.optimizer
    assert (chosen.name, chosen.learning_rate) == ("adam", 0.001)
    with pytest.raises(ps.ModelError, match="got a module"):
        Model(network(), LOSS)


@pytest.mark.ci
def test_a_job_averages_running_statistics_as_train_does(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = f"def data():\n    return torch.load({str(tmp_path / 'data.pt')!r})\n"
    (tmp_path / "net.py").write_text(f"{NETWORK}\n\n{data}")
    torch.save((torch.from_numpy(IMAGES), torch.from_numpy(LABELS)), tmp_path / "data.pt")
    # The user's parameter group matches the statistics too.
    how: dict[str, Any] = {
        "optimizer": "adamw",
        "weight_decay": 0.1,
        "groups": [{"tensors": ["1.*"], "weight_decay": 0.0}],
        "steps": 5,
        "workers": 0,
    }
    expected = ps.train(network(torch.nn.BatchNorm2d(6)), (IMAGES, LABELS), loss=LOSS, **how)
    options = {"channels": 6}
    called = ps.train("net.py:network", "net.py:data", options=options, base=tmp_path, **how)
    assert called.theta_sha256 == expected.theta_sha256
    # The job of a result stays as it is.
    assert ps.train(called.job, base=tmp_path, workers=0).job == called.job

    (tmp_path / "job.toml").write_text("""
train.steps = 5
task = { use = "net.py:network", options = { channels = 6 } }
data.source = "net.py:data"
[optimizer]
name = "adamw"
weight_decay = 0.1
groups = [{ tensors = ["1.*"], weight_decay = 0.0 }]
""")
    with pytest.raises(SystemExit) as ended:
        main(["train", str(tmp_path / "job.toml"), "--workers", "0", "--json", "--run", str(tmp_path / "run")])
    assert ended.value.code == 0
    assert json.loads(capsys.readouterr().out)["theta_sha256"] == expected.theta_sha256

    # Without the client's defaults, a worker says what is missing.
    bare = {"task": {"use": "net.py:network"}, "data": {"source": "net.py:data"}}
    with pytest.raises(ps.ModelError, match=r"1\.running_mean, 1\.running_var must be averaged, not optimised: set"):
        initialise(ps.Job.from_dict(bare), Access.unrestricted(tmp_path))


def test_a_small_step_has_two_shards_so_that_a_worker_computes_more_rows_at_once() -> None:
    data = torch.randn(600, 4), torch.arange(600) % 2
    how: dict[str, Any] = {"steps": 1, "workers": 0}
    shards = {
        size: ps.train(torch.nn.Linear(4, 2), data, loss=LOSS, batch_size=size, **how).job.data.shards
        for size in (1, 64, 256)
    }
    assert shards == {1: 1, 64: 2, 256: 4}


SCRIPT = """
import torch
from paramserver import train

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.classes, self.ops = torch.nn.Linear(4, 2), torch.nn.Tanh()

    def forward(self, x):
        return torch.nn.functional.relu(self.classes(self.ops(x)))

loss = torch.nn.functional.cross_entropy
print(train(Net(), (torch.randn(40, 4), torch.arange(40) % 2), loss=loss, workers=1, steps=2).status)
"""


@pytest.mark.long
def test_layers_of_a_script_can_have_the_names_of_submodules_of_torch(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert (done.stdout, done.returncode) == ("done\n", 0), done.stderr
