"""In `sync`, kills change no bit, and whatever is validated or saved is one version of θ."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from functools import partial
from threading import Thread
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn.functional import mse_loss  # noqa: E402
from torch.optim.swa_utils import AveragedModel  # noqa: E402
from torch.utils.data import DataLoader, WeightedRandomSampler  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import connect, load  # noqa: E402
from tests.support.processes.cluster import Cluster, until  # noqa: E402
from tests.support.processes.servers import Servers  # noqa: E402
from tests.support.processes.torch_ranks import Ranks, die, largest_difference, pause  # noqa: E402
from tests.support.storage.file_size_limit import resource_limit  # noqa: E402
from tests.support.workloads.recommender import Recommender, ratings  # noqa: E402


class Noisy:
    def __init__(self) -> None:
        self.ids = torch.randint(50, (67, 5))

    def __len__(self) -> int:
        return len(self.ids)

    def __getitem__(self, row: int) -> Any:
        return self.ids[row], self.ids[row, 0] % 2 + 0.1 * torch.randn((), dtype=torch.float64)


def noisy_loop(job: dict[str, Any], has_faults: bool = False, loaders: int = 0, **settings: Any) -> Any:
    """Has dropout, batch normalisation, a random dataset and a sampler with a generator. Logs each validation."""
    model = Recommender(is_noisy=True)
    data = Noisy()
    sampler = WeightedRandomSampler(torch.rand(67), 67, generator=torch.Generator().manual_seed(1))
    loader = DataLoader(data, 16, sampler=sampler, num_workers=loaders)
    with connect(model, loader, epochs=8, optimizer="adam", learning_rate=0.01, **settings, **job) as run:
        for epoch in run.epochs():
            model.train()
            for ids, targets in run.batches():
                if has_faults and (run.rank, run.step) == (1, 7):
                    die("rank 1")
                if has_faults and run.rank == 0 and run.step in (22, 34):
                    pause(f"step {run.step}")
                mse_loss(model(ids), targets).backward()
                run.push()
            if run.should_validate:
                if has_faults and epoch == 2:
                    die("rank 0")
                with torch.no_grad():
                    score = model.eval()(data.ids[:30]).sum()
                    if has_faults and epoch == 5:
                        pause("validation")
                    score += model(data.ids[30:]).sum()
                print("validated", epoch, score.item(), sum(each.sum().item() for each in model.state_dict().values()))
    return model.state_dict()


def validations(ranks: Ranks) -> set[str]:
    return {line for line in ranks.output().splitlines() if line.startswith("validated")}


@pytest.mark.exhaustive
@pytest.mark.parametrize("count", [2, 1])
def test_killing_ranks_and_servers_changes_neither_the_result_nor_a_validation(
    cluster: Cluster, address: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    calm = Ranks(cluster, address, noisy_loop, 2, loaders=1)
    expected = calm.results()[0]
    assert expected["head.1.num_batches_tracked"] == 40
    servers = Servers(cluster, count, keep=True)
    ranks = Ranks(cluster, servers.addresses, noisy_loop, 2, has_faults=True)
    ranks.restart_when_killed(1)
    ranks.restart_when_killed(0)
    ranks.when_paused("step 22", partial(servers.kill, 0))
    ranks.when_paused("validation", partial(servers.kill, count - 1))
    ranks.when_paused("step 34", partial(servers.kill, count - 1))
    assert [largest_difference(each, expected) for each in ranks.results()] == [0, 0]
    assert "has gone back" in ranks.output()
    assert validations(ranks) == {line for line in validations(calm) if not line.startswith("validated 2")}


@pytest.mark.parametrize(
    "settings", [{"mode": "async"}, {"mode": "ssp", "staleness": 2}, {"backup_workers": 1}], ids=str
)
def test_other_modes_end_with_one_valid_result_on_all_ranks(cluster: Cluster, settings: dict[str, Any]) -> None:
    # With a backup worker, two ranks can finish before the third connects. `launch` also accepts an ended job.
    ranks = Ranks(cluster, Servers(cluster, 2).addresses, noisy_loop, 3, finished_ok=True, **settings)
    first, *others = ranks.results()
    assert [largest_difference(first, other) for other in others] == [0, 0]
    assert first["head.1.running_var"].min() > 0
    assert len(validations(ranks)) == 8 or "backup_workers" in settings


def moving_average(job: dict[str, Any], has_fault: bool) -> Any:
    network = nn.Linear(3, 1)
    model = nn.ModuleDict({"network": network, "average": AveragedModel(network)})
    with connect(model, steps=30, averaged=["average.*"], **job) as run:
        for step in run.steps():
            if has_fault and (run.rank, step) == (0, 25):
                die("rank 0")
            model.average.update_parameters(network)
            (network(torch.randn(8, 3)) - 1).square().mean().backward()
            run.push()
    return model.state_dict()


def test_a_moving_average_survives_a_kill(cluster: Cluster, address: str) -> None:
    expected = Ranks(cluster, address, moving_average, 2, has_fault=False).results()[0]
    ranks = Ranks(cluster, address, moving_average, 2, has_fault=True)
    ranks.restart_when_killed(0)
    assert largest_difference(ranks.results()[0], expected) == 0
    assert expected["average.n_averaged"] == 30


def until_epoch_1_has_ended(run: Any, model: Any) -> Any:
    epochs = run.epochs()
    for _ in range(2):
        next(epochs)
        for ids, targets in run.batches():
            mse_loss(model(ids), targets).backward()
            run.push()
    return epochs


@pytest.mark.parametrize("use", ["state_dict", "lookup", "lookup in a step"])
def test_a_crash_before_an_unguarded_read_raises_instead_of_mixing_versions(cluster: Cluster, use: str) -> None:
    servers, model = Servers(cluster, 1, keep=True), Recommender()
    job = {"address": servers.addresses, "name": "a", "rank": 0, "workers": 1}
    with pytest.raises(ps.RolledBack, match="should_validate"), connect(model, ratings(), epochs=4, **job) as run:  # noqa: PT012
        epochs = until_epoch_1_has_ended(run, model)
        servers.kill(0)
        if use == "lookup in a step":
            next(epochs)
            next(run.batches())
        with torch.no_grad():
            model.state_dict() if use == "state_dict" else model.eval()(torch.ones(2, 5).long())
    with pytest.raises(ps.ModelError, match=r"interrupted.*users\.weight"):
        model.state_dict()


def test_an_epoch_that_a_crash_has_undone_is_validated_only_when_it_is_complete_again(cluster: Cluster) -> None:
    servers, model, seen = Servers(cluster, 1, keep=True), Recommender(), []
    with connect(model, ratings(), epochs=3, address=servers.addresses, name="a", rank=0, workers=1) as run:
        epochs = until_epoch_1_has_ended(run, model)
        before = copy.deepcopy(model.state_dict())
        servers.kill(0)
        assert not run.should_validate
        for epoch in epochs:
            for ids, targets in run.batches():
                mse_loss(model(ids), targets).backward()
                run.push()
            seen.append((epoch, run.should_validate))
            if epoch == 1:
                assert largest_difference(model.state_dict(), before) == 0
    assert seen == [(2, False), (0, True), (1, True), (2, True)]


@pytest.mark.parametrize("is_guarded", [True, False])
def test_after_a_crash_save_writes_the_validated_model_or_nothing(cluster: Cluster, is_guarded: bool) -> None:
    servers, model, file = Servers(cluster, 1, keep=True), nn.Linear(2, 1), cluster.folder / "best.safetensors"
    job = {"address": servers.addresses, "name": "a", "rank": 0, "workers": 1}
    outcome = nullcontext() if is_guarded else pytest.raises(ps.RolledBack, match="was not written")
    with outcome, connect(model, DataLoader(torch.randn(8, 2), 4), epochs=3, **job) as run:
        for _ in run.epochs():
            for x in run.batches():
                model(x).mean().backward()
                run.push()
            assert not is_guarded or run.should_validate
            servers.kill(0)
            run.save(file)
            run.stop()
    assert file.exists() == is_guarded
    assert not is_guarded or largest_difference(load(file, model).state_dict(), model.state_dict()) == 0


def test_a_validation_waits_for_a_full_disk_and_then_survives_a_crash(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    servers, model, file = Servers(cluster, 1, keep=True), Recommender(), cluster.folder / "best.safetensors"
    pid = servers.coordinator.process.pid

    def make_room() -> None:
        until(lambda: "until the server can write a snapshot" in caplog.text, "the warning")
        resource_limit(pid, -1)

    with connect(model, ratings(), epochs=4, address=servers.addresses, name="a", rank=0, workers=1) as run:
        resource_limit(pid, 100)
        until_epoch_1_has_ended(run, model)
        (operator := Thread(target=make_room)).start()
        assert run.should_validate
        operator.join()
        servers.kill(0)
        run.save(file)
        run.stop()
    assert largest_difference(load(file, model).state_dict(), model.state_dict()) == 0


def test_save_keeps_its_earlier_file_if_a_crash_has_undone_the_model(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    servers, model, file = Servers(cluster, 1, keep=True), Recommender(), cluster.folder / "saved/best.safetensors"
    file.parent.mkdir()
    job = {"address": servers.addresses, "name": "a", "rank": 0, "workers": 1}
    with pytest.raises(ps.RolledBack, match="was not written"), connect(model, ratings(), epochs=4, **job) as run:  # noqa: PT012
        run.save(file)
        file.write_bytes(b"the earlier file")
        # This is how a lost snapshot looks to the rank.
        monkeypatch.setattr(run.server, "_checkpoint", lambda **_: True)
        until_epoch_1_has_ended(run, model)
        assert run.should_validate
        servers.kill(0)
        run.save(file)
    assert [each.read_bytes() for each in file.parent.iterdir()] == [b"the earlier file"]


def leaves_early(job: dict[str, Any], **settings: Any) -> Any:
    model = Recommender()
    with connect(model, ratings(), epochs=10_000, learning_rate=0.01, **settings, **job) as run:
        for _ in run.epochs():
            for ids, targets in run.batches():
                mse_loss(model(ids), targets).backward()
                run.push()
            if run.should_validate:
                break
    return model.state_dict()


@pytest.mark.parametrize("settings", [{"mode": "async"}, {"backup_workers": 1}], ids=str)
def test_a_break_ends_the_job_with_one_result_although_the_others_do_not_wait(
    cluster: Cluster, address: str, settings: dict[str, Any]
) -> None:
    # Rank 0 can end the job before rank 1 connects.
    ranks = Ranks(cluster, address, leaves_early, 2, finished_ok=True, **settings)
    assert largest_difference(*ranks.results()) == 0
