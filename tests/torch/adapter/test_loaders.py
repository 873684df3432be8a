"""Ranks draw their own random numbers, and a loader's processes work as in PyTorch."""

from __future__ import annotations

import multiprocessing
import os
import threading

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.utils.data import DataLoader  # noqa: E402

from paramserver.torch import connect  # noqa: E402
from tests.support.processes.torch_ranks import Ranks, die  # noqa: E402


class Drawing:
    """Each item has a value, a random number, and the process that has read it."""

    def __init__(self):
        self.values = np.arange(8.0)
        self.transform = lambda value: value

    def __len__(self):
        return len(self.values)

    def __getitem__(self, row):
        return torch.tensor([self.transform(self.values[row]), torch.rand(()), os.getpid()], dtype=torch.float64)


def drawn_numbers(job):
    model = nn.Linear(1, 1)
    drawn = []
    with connect(model, DataLoader(Drawing(), 4), epochs=2, learning_rate=0.1, **job) as run:
        for _ in run.epochs():
            for batch in run.batches():
                drawn += [batch[0, 1].item(), torch.rand(()).item()]
                model(torch.ones(1)).backward()
                run.push()
    return drawn


def test_every_rank_batch_and_step_has_other_random_numbers(cluster, address):
    first, second = Ranks(cluster, address, drawn_numbers, 2).results()
    assert len({*first, *second}) == 16


def read_by_processes(job, is_persistent, change="", has_fault=False):
    """Return the trained weight, and the number of the loader's processes."""
    model = nn.Linear(2, 1).double()
    data = Drawing()
    loader = DataLoader(data, 4, shuffle=True, num_workers=1, persistent_workers=is_persistent)
    readers = set()
    with connect(model, loader, epochs=4, learning_rate=0.01, **job) as run:
        for epoch in run.epochs():
            if change == "replace":
                data.values = torch.arange(8.0) + epoch // 2
            elif change == "in place":
                data.values[:] = np.arange(8.0) + epoch // 2
            for batch in run.batches():
                if has_fault and run.step == 5:
                    die("step 5")
                readers.add(batch[0, 2].item())
                model(batch[:, :2]).square().mean().backward()
                run.push()
    assert not readers & {each.pid for each in multiprocessing.active_children()}
    return model.weight.tolist(), len(readers)


@pytest.mark.parametrize(("change", "starts"), [("", 1), ("replace", 2), ("in place", 2)])
def test_persistent_workers_start_again_only_for_a_changed_dataset_and_change_no_bit(cluster, address, change, starts):
    def start(**options):
        return Ranks(cluster, address, read_by_processes, 1, change=change, **options)

    [(expected, count)] = start(is_persistent=False).results()
    assert count == 4
    assert start(is_persistent=True).results() == [(expected, starts)]
    killed = start(is_persistent=True, has_fault=True)
    killed.restart_when_killed(0)
    assert killed.results()[0][0] == expected


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("part", [threading.Lock(), torch.zeros(1).expand(10**12)], ids=["lock", "huge"])
def test_workers_start_in_every_epoch_if_their_dataset_cannot_be_checked(job, monkeypatch, caplog, part):
    monkeypatch.setattr(Drawing, "__getstate__", lambda _: {"part": part})
    assert read_by_processes(job, is_persistent=True)[1] == 4
    assert caplog.text.count("persistent_workers has no effect") == 1
