"""A training script that uses most features of a loop. The variable DISTURB makes it die or wait at a step."""

from __future__ import annotations

import math
import os
import random
import signal
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, Dataset, WeightedRandomSampler

from paramserver.torch import Variables, join

EPOCHS = 4


class Points(Dataset):
    """Three classes, sorted by class, with noise from all three global generators."""

    def __init__(self, count: int) -> None:
        self.y = torch.arange(count) * 3 // count
        self.x = torch.randn(count, 8) + 2 * nn.functional.one_hot(self.y, 8)

    def __len__(self) -> int:
        return len(self.y)

    def __getitem__(self, row: int) -> tuple[torch.Tensor, torch.Tensor]:
        noise = 0.1 * torch.randn(8) + np.random.normal(0, 0.1)
        return self.x[row] * random.uniform(0.9, 1.1) + noise, self.y[row]


def disturb(place: str, step: int, model: nn.Module) -> None:
    """Inject the fault that DISTURB names for this place, such as "die part 7", once for each process id."""
    for each in filter(None, os.environ.get("DISTURB", "").split(",")):
        action, where, number = each.split()
        mark = Path(f"{action}-{number}-{os.getpid()}")
        if (where, int(number)) != (place, step) or mark.exists():
            continue
        mark.touch()
        if action == "die":
            os.kill(os.getpid(), signal.SIGKILL)
        elif action == "freeze":
            os.kill(os.getpid(), signal.SIGSTOP)
        elif action == "drift":
            next(model.parameters()).data += 1e-6
        while action == "wait" and not Path(f"go-{number}").exists():
            time.sleep(0.01)


def main() -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    train, held_out = Points(300), Points(90)
    sampler = WeightedRandomSampler(1.0 + train.y, len(train))
    loader = DataLoader(train, batch_size=32, sampler=sampler, num_workers=int(os.environ.get("LOADERS", "0")))
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2), nn.Linear(16, 3))
    average = AveragedModel(model)
    optimizer = torch.optim.AdamW(model.parameters(), float(os.environ.get("RATE", "0.05")))
    plateau = ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.2)
    seen = Variables(best=np.float64(math.inf), epochs=0)
    run = join(model, optimizer, plateau, average, seen, shards=4, local_steps=int(os.environ.get("LOCAL_STEPS", "1")))
    for epoch in run.epochs(EPOCHS):
        model.train()
        seen.epochs += 1
        for step in run.steps(loader):
            for x, y in step:
                disturb("part", step.number, model)
                step.backward(nn.functional.cross_entropy(model(x), y))
                print("part", step.number, flush=True)
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
            average.update_parameters(model)
            disturb("update", step.number, model)
        model.eval()
        with torch.no_grad():
            loss = np.float64(nn.functional.cross_entropy(model(held_out.x), held_out.y))
        plateau.step(loss)
        seen.best = min(seen.best, loss)
        print("epoch", epoch, loss, run.is_main, flush=True)
    print("result", seen.epochs, run.digest().hex(), flush=True)


if __name__ == "__main__":
    main()
