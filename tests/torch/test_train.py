"""`paramserver.torch.train` does what a plain loop does with the same objects, on any number of processes."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make frameworks")
from torch import nn  # noqa: E402
from torch.optim import lr_scheduler  # noqa: E402
from torch.utils.data import ChainDataset, DataLoader, RandomSampler, SubsetRandomSampler, TensorDataset  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import load, train  # noqa: E402
from paramserver.torch.one_call import processes  # noqa: E402
from paramserver.torch.replica.peers import Alone, FellBehind  # noqa: E402
from tests.processes.cluster import until  # noqa: E402

X = torch.randn(70, 5, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
DATA = TensorDataset(X, Y)
#: Five batches, of which the last is short.
LOADER = DataLoader(DATA, 16)
LOSS = nn.CrossEntropyLoss()


def net(*more: Any) -> Any:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(5, 8), *more, nn.Tanh(), nn.Linear(8, 2))


def plain_loop(
    module: Any, optimizers: list[Any], after_step: Callable[[], Any], after_epoch: Callable[[], Any]
) -> None:
    for _ in range(4):
        for x, y in LOADER:
            module.zero_grad()
            LOSS(module(x), y).backward()
            nn.utils.clip_grad_norm_(module.parameters(), 0.5)
            for optimizer in optimizers:
                optimizer.step()
            after_step()
        after_epoch()


def nothing() -> None:
    pass


@pytest.mark.parametrize(
    ("form", "interval"),
    [
        (lambda a, b: {"optimizer": a, "scheduler": b}, "step"),
        (lambda a, b: {"optimizer": a, "scheduler": {"scheduler": b, "interval": "epoch"}}, "epoch"),
        (lambda a, b: {"optimizer": ([a], [b])}, "epoch"),
        (lambda a, b: {"optimizer": {"optimizer": a, "lr_scheduler": b}}, "epoch"),
        (lambda a, b: {"optimizer": {"optimizer": a, "lr_scheduler": {"scheduler": b, "interval": "step"}}}, "step"),
    ],
)
def test_optimizer_and_scheduler_are_called_as_in_a_plain_loop_and_in_lightning(form: Any, interval: str) -> None:
    def objects() -> tuple[Any, Any, Any]:
        module = net()
        optimizer = torch.optim.NAdam([{"params": module[0].parameters()}, {"params": module[2].parameters()}])
        return module, optimizer, lr_scheduler.OneCycleLR(optimizer, [0.1, 0.02], total_steps=20)

    (ours, *our_optimizers), (theirs, optimizer, scheduler) = objects(), objects()
    result = train(ours, LOSS, LOADER, epochs=4, clip_norm=0.5, shards=4, **form(*our_optimizers))
    plain_loop(theirs, [optimizer], *((scheduler.step, nothing) if interval == "step" else (nothing, scheduler.step)))
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict())
    assert (result.steps, result.data.notes, our_optimizers[1].last_epoch) == (20, (), scheduler.last_epoch)


def test_two_optimizers_and_a_plateau_scheduler_match_a_plain_loop() -> None:
    def objects() -> tuple[Any, Any, Any]:
        module = net()
        both = [torch.optim.SGD(module[0].parameters(), 0.1), torch.optim.Adam(module[2].parameters(), 0.05)]
        return module, both, lr_scheduler.ReduceLROnPlateau(both[1], patience=0, threshold=0.9, factor=0.5)

    (ours, our_optimizers, plateau), (theirs, optimizers, scheduler) = objects(), objects()
    train(ours, LOSS, LOADER, optimizer=our_optimizers, scheduler=plateau, validation=DATA, epochs=4, clip_norm=0.5)
    plain_loop(theirs, optimizers, nothing, lambda: scheduler.step(LOSS(theirs(X), Y).item()))
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict())
    assert our_optimizers[1].param_groups[0]["lr"] == 0.05 / 8


def test_lbfgs_evaluates_a_batch_several_times() -> None:
    ours, theirs = net().double(), net().double()
    train(ours, LOSS, (X.double(), Y), optimizer="LBFGS", max_iter=5, steps=2, batch_size=0, shards=4)
    optimizer = torch.optim.LBFGS(theirs.parameters(), max_iter=5)

    def closure() -> Any:
        optimizer.zero_grad()
        (loss := LOSS(theirs(X.double()), Y)).backward()
        return loss

    for _ in range(2):
        optimizer.step(closure)
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict())


def test_a_named_schedule_sets_the_rates_and_leaves_the_optimizer_unchanged() -> None:
    module = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(module.weight)
    optimizer, weights = torch.optim.SGD(module.parameters(), 2.0), [0.0]
    how: dict[str, Any] = {"schedule": "linear", "warmup_steps": 2, "steps": 5, "optimizer": optimizer}
    # The gradient is always 1.
    data = torch.ones(4, 1), torch.zeros(4)
    train(module, lambda output, _: output.mean(), data, progress=lambda _: weights.append(module.weight.item()), **how)
    assert (-torch.tensor(weights[:6]).diff()).tolist() == [1, 2, 1.5, 1, 0.5]
    assert (optimizer.param_groups[0]["lr"], "initial_lr" in optimizer.param_groups[0]) == (2.0, False)


def rows_seen(loader: Any, **settings: Any) -> list[int]:
    seen: list[int] = []

    class Recording(nn.Linear):
        def forward(self, x: Any) -> Any:
            seen.extend(torch.cdist(x, X).argmin(1).tolist() if self.training else [])
            return super().forward(x)

    train(Recording(5, 2), LOSS, loader, **settings)
    return seen


def test_the_loader_decides_which_rows_are_trained_on() -> None:
    assert sorted(rows_seen(DataLoader(DATA, 8, sampler=SubsetRandomSampler(range(30))), epochs=1)) == [*range(30)]
    assert len(rows_seen(DataLoader(DATA, 8, sampler=RandomSampler(DATA, True, 200)), epochs=1)) == 200
    assert rows_seen(DataLoader(DATA, 16, drop_last=True), epochs=1) == [*range(64)]
    assert rows_seen(DataLoader(DATA, batch_sampler=[[3, 1], [2]]), steps=3) == [3, 1, 2, 3, 1]
    assert rows_seen(LOADER, epochs=1.4) == [*range(70), *range(32)]
    some = rows_seen(DataLoader(DATA, 8, sampler=SubsetRandomSampler(range(40))), epochs=2, validation=0.25)
    assert (len(some), len({*some})) == (60, 30)
    assert max(some) < 40


def test_early_stopping_keeps_the_best_parameters() -> None:
    module, shorter = net(nn.BatchNorm1d(8)), net(nn.BatchNorm1d(8))
    # The last batch has one row.
    how: dict[str, Any] = {"lr": 0.05, "batch_size": 23}
    result = train(module, LOSS, DATA, validation=(X, 1 - Y), early_stopping=2, epochs=100, **how)
    assert (result.cause, len(result.validations), result.best.epoch) == ("validation", 3, 1)
    train(shorter, LOSS, DATA, epochs=1, **how)
    torch.testing.assert_close(module.state_dict(), shorter.state_dict(), rtol=0, atol=0)


def test_a_loss_with_parameters_is_trained() -> None:
    class Tempered(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.temperature = nn.Parameter(torch.ones(()))

        def forward(self, output: Any, target: Any) -> Any:
            return LOSS(output * self.temperature, target)

    train(net(), loss := Tempered(), DATA, steps=1)
    assert abs(loss.temperature.item() - 1) == pytest.approx(0.001, rel=0.01)


def test_notes_name_dropout_that_is_off_and_a_scheduler_that_counts_epochs() -> None:
    module = net(nn.Dropout().eval())
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    scheduler = lr_scheduler.CosineAnnealingLR(optimizer, 3)
    first, second = train(module, LOSS, LOADER, optimizer=optimizer, scheduler=scheduler, epochs=3).data.notes
    assert '"interval": "epoch"' in first
    assert "the dropout of 1 is off" in second


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"mode": "async"}, r"paramserver\.train\(module, data, loss=loss, optimizer='adam', mode='async', …\)"),
        ({"mode": "ssp", "staleness": 2}, "mode='ssp', staleness=2"),
        ({"privacy": {"noise": 1.0}}, r"privacy=\{'noise': 1.0\} needs the optimizer on the server"),
        ({"aggregate": "median"}, "aggregate needs the optimizer on the server"),
        ({"gradient_accumulation_steps": 4}, "multiply batch_size and shards"),
        ({"ema_decay": 0.99}, r"moving average.*paramserver\.torch\.join"),
        ({"epoch": 1}, "did you mean 'epochs'"),
        ({"optimizer": "Lion"}, "torch.optim has no optimizer 'Lion'"),
        ({"optimizer": torch.optim.SGD(net().parameters()), "lr": 0.1}, "which is an object: set it there"),
        ({"optimizer": torch.optim.SGD(net().parameters())}, "in none of the modules"),
        ({"optimizer": lr_scheduler.StepLR(torch.optim.SGD(net().parameters()), 1).optimizer}, "pass it as scheduler"),
        ({"scheduler": lr_scheduler.StepLR(torch.optim.SGD(net().parameters()), 1)}, "belongs to another optimizer"),
        ({"early_stopping": 2}, "early_stopping needs validation data"),
        ({"validation": DATA, "watch": "max f1"}, "no score 'f1', only loss, accuracy"),
    ],
)
def test_an_unsupported_setting_is_refused_with_a_remedy(settings: Any, message: str) -> None:
    with pytest.raises(ps.RequestError, match=message):
        train(net(), LOSS, DATA, **settings)


def test_sparse_embeddings_streams_and_a_loss_that_is_not_finite_are_refused() -> None:
    with pytest.raises(ps.RequestError, match=r"weight has sparse=True.*paramserver\.train\(module"):
        train(nn.Embedding(2, 2, sparse=True), LOSS, (Y, Y))
    with pytest.raises(ps.RequestError, match="IterableDataset"):
        train(net(), LOSS, DataLoader(ChainDataset([]), 8), steps=1)
    with pytest.raises(ps.JobFailed, match="the loss is nan in step 0"):
        train(net(), LOSS, (X / 0 * 0, Y))


def test_progress_and_ctrl_c_stop_after_a_step() -> None:
    expected = train(net(), LOSS, LOADER, steps=7)
    result = train(net(), LOSS, LOADER, progress=lambda update: update.step == 7)
    assert (result.status, result.theta_sha256) == ("stopped", expected.theta_sha256)
    if (
        threading.current_thread() is threading.main_thread()
        and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    ):

        def press(update: ps.Update) -> None:
            if (update.step, update.state) == (7, "train"):
                signal.raise_signal(signal.SIGINT)

        result = train(net(), LOSS, LOADER, progress=press)
        assert (result.cause, result.theta_sha256) == ("interrupt", expected.theta_sha256)


def test_local_steps_report_each_step_once_and_stop_at_an_exchange() -> None:
    how: dict[str, Any] = {"local_steps": 3, "shards": 2, "lr": 0.05}
    # An epoch has rounds of 2 and 3 steps.
    stopped = train(net(), LOSS, LOADER, progress=lambda update: update.step == 6, **how)
    assert (stopped.steps, [point.step for point in stopped.history]) == (7, [*range(1, 8)])
    assert stopped.theta_sha256 == train(net(), LOSS, LOADER, steps=7, **how).theta_sha256
    assert train(net(), LOSS, LOADER, test=DATA, **how).metrics["test_accuracy"] > 0.9


def test_a_process_that_has_missed_a_step_does_not_start_over_with_trained_parameters(monkeypatch: Any) -> None:
    calls = iter([False, False, True, False])

    def checkpoint(*_: Any) -> None:
        if next(calls):
            raise FellBehind("a test")

    monkeypatch.setattr(Alone, "checkpoint", checkpoint)
    with pytest.raises(ps.JobFailed, match="no state to continue from"):
        train(net(), LOSS, LOADER)


def trained(**settings: Any) -> ps.Result:
    """Train with everything that another process needs a copy of."""
    module = net(nn.BatchNorm1d(8), nn.Dropout(0.2))
    module[0].weight.register_hook(lambda gradient: gradient * torch.arange(5))
    optimizer = torch.optim.SGD(module.parameters(), 0.1, momentum=0.9)
    optimizer.register_step_post_hook(lambda *_: module[0].bias.data.clamp_(-0.1, 0.1))
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 0.95**step)
    how: dict[str, Any] = {"optimizer": optimizer, "scheduler": scheduler, "batch_size": 16, "shards": 2, "epochs": 4}
    return train(module, LOSS, DATA, validation=0.2, **how | settings)


def test_killing_a_worker_and_the_server_does_not_change_the_result(monkeypatch: Any, tmp_path: Path) -> None:
    started: list[Any] = []
    supervise = processes._supervise
    monkeypatch.setattr(processes, "_supervise", lambda *each: supervise(*started.extend(each) or each))

    def disturb(update: ps.Update) -> None:
        cluster, others, *_ = started
        with ps.Client(cluster.address, 100) as client:
            if update.step == 1:
                until(lambda: len(client.status().workers) == 2, "the other process", 100)
            elif update.step == 10:
                assert all(worker.pushes for worker in client.status().workers)
                others[0].process.kill()
            elif update.step == 13:
                os.kill(cluster.pids()["server"], signal.SIGKILL)

    assert trained(workers=2, progress=disturb, run=tmp_path).theta_sha256 == trained(workers=0).theta_sha256


def test_the_same_call_resumes_its_run_and_a_different_call_is_refused(tmp_path: Path) -> None:
    expected = trained(workers=0)
    trained(epochs=2, run=tmp_path)
    result = trained(run=tmp_path)
    assert (result.theta_sha256, result.steps, result.history[0].step) == (expected.theta_sha256, 16, 9)
    assert [each.scores for each in result.validations] == [each.scores for each in expected.validations]
    torch.testing.assert_close(load(tmp_path).state_dict(), load(expected).state_dict(), rtol=0, atol=0)
    with pytest.raises(ps.RequestError, match="already taken 16 steps"):
        trained(epochs=3, run=tmp_path)
    with pytest.raises(ps.RequestError, match="with a difference in clip_norm"):
        trained(clip_norm=1.0, run=tmp_path)
    with pytest.raises(ps.RequestError, match="the optimizer, the scheduler, the module"):
        train(net(), LOSS, DATA, validation=0.2, batch_size=16, shards=2, run=tmp_path)


def test_a_second_call_with_a_server_trains_again() -> None:
    ours, theirs = net(), net()
    with ps.LocalCluster(0) as cluster:
        for _ in range(2):
            train(ours, LOSS, LOADER, epochs=1, server=cluster.address)
            train(theirs, LOSS, LOADER, epochs=1, workers=0)
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=0)
