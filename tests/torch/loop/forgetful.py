"""A script that keeps state where a restarted process cannot find it. DISTURB interrupts it."""

import argparse
import copy
import os
import time

import numpy as np
import torch

from paramserver.torch import join
from tests.torch.loop.folds import disturb


class Saver:
    def __init__(self) -> None:
        self.best, self.epoch = 9.0, 0

    def is_better(self, loss: float) -> bool:
        return loss < self.best

    def save(self, loss: float, epoch: int) -> None:
        self.epoch, self.best = epoch, loss


torch.manual_seed(0)
X, model, saver = torch.randn(8, 3), torch.nn.Linear(3, 3), Saver()
model.centre, model.features = torch.zeros(3), torch.from_numpy(np.random.rand(3))
optimizer, best_weights = torch.optim.Adam(model.parameters()), copy.deepcopy(model.state_dict())
centre = model.centre
options = argparse.Namespace(**{f"option{number}": 0 for number in range(40)}, seen=0)
if os.path.exists("last.pt"):
    torch.load("last.pt")
run = join(model, optimizer, save_every_s=0.01)
for epoch in run.epochs(int(os.environ["EPOCHS"])):
    torch.save(optimizer.state_dict(), "last.pt")
    for step in run.steps([X] * 2):
        for x in step:
            step.backward(model(x).square().mean())
        optimizer.step()
        disturb(f"step {step.number}")
        time.sleep(float(os.environ.get("PAUSE_S", "0")))
    options.seen += 1
    model.centre.data += 1
    if saver.is_better(step.loss):
        saver.save(step.loss, epoch)
        best_weights = copy.deepcopy(model.state_dict())
model.load_state_dict(best_weights)
assert centre[0] == int(os.environ["EPOCHS"])
