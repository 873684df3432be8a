"""A script with the mistake that MISTAKE names, if any. DISTURB interrupts it."""

import copy
import os
from itertools import islice
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset
from tqdm import tqdm

from paramserver.torch import Variables, join
from tests.torch.loop.folds import disturb

MISTAKE = os.environ["MISTAKE"]

torch.manual_seed(0)
X = torch.randn(96, 4)
loader = DataLoader(TensorDataset(X, (X[:, 0] > 0).long()), batch_size=32, shuffle=True)
model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Linear(8, 2))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
average = copy.deepcopy(model).requires_grad_(False)
totals = Variables(loss=0.0)
best, warm_up, correct, first_epoch = 9.0, 0, 0, 1
if MISTAKE == "old resume code" and Path("epoch").exists():
    first_epoch = int(Path("epoch").read_text(encoding="utf-8")) + 1
run = join(model, optimizer, totals, None if MISTAKE == "plateau" else plateau)


def report() -> None:
    print("epoch", epoch)


def update(step) -> None:  # type: ignore[no-untyped-def]
    global correct
    for x, y in step:
        scores = model(x)
        loss = cross_entropy(scores, y, torch.tensor([1.0, 5.0]) if MISTAKE == "class weights" else None)
        if MISTAKE == "masked mean":
            loss = (scores.square() * (x[:, :2] > 0)).sum() / (x[:, :2] > 0).sum()
        step.backward(loss)
        run.add(totals, loss=loss.item() * (1 if MISTAKE == "added mean" else step.rows))
        if MISTAKE == "step":
            optimizer.step()
        if MISTAKE == "clipping":
            nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        if MISTAKE == "count":
            correct += int((scores.argmax(1) == y).sum())
    optimizer.step()
    optimizer.zero_grad()
    disturb(f"step {step.number}")


for epoch in run.epochs(first_epoch, 7):
    if MISTAKE == "dropout" and epoch == 2:
        model[1].p = 0.5
    if MISTAKE == "enumerate":
        for index, step in enumerate(tqdm(run.steps(loader), disable=True)):
            optimizer.param_groups[0]["lr"] = 0.1 / (1 + index)
            update(step)
    else:
        for step in islice(run.steps(loader), 2) if MISTAKE == "islice" else run.steps(loader):
            update(step)
            if MISTAKE == "warm-up":
                warm_up += 1
                optimizer.param_groups[0]["lr"] = min(0.1, warm_up / 100)
    if MISTAKE == "moving average":
        average[0].weight.lerp_(model[0].weight.detach(), 0.1)
    if MISTAKE == "best score":
        best = min(best, step.loss)
    if MISTAKE == "last loss":
        for step in run.steps(loader):
            for x, y in step:
                loss = cross_entropy(model(x), y)
                step.backward(loss)
            plateau.step(loss.item())
    elif MISTAKE != "only main" or run.is_main:
        plateau.step(step.loss)
    Path("epoch").write_text(str(epoch), encoding="utf-8")
    report()
print("result", run.digest().hex())
