"""A script whose processes share a download, decisions, a validation and a saved file. DISTURB injects faults."""

import os
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from paramserver.torch import Variables, join, main_first
from tests.torch.loop.folds import disturb


def note(*words: object) -> None:
    with Path("notes").open("a", encoding="utf-8") as file:
        file.write(" ".join(map(str, words)) + "\n")


torch.manual_seed(0)
with main_first():
    if not Path("data.pt").exists():
        disturb("download")
        note("download")
        time.sleep(1)
        torch.save(torch.arange(120.0).reshape(40, 3).sin(), "data.pt")
loader, model = DataLoader(torch.load("data.pt"), 8), torch.nn.Linear(3, 3)
optimizer, totals = torch.optim.SGD(model.parameters(), 0.1), Variables(rows=[])
forward = torch.compile(model) if os.environ.get("COMPILES") else model
run, plain_count = join(model, optimizer, totals, save_every_s=0.01), 0
scale = run.broadcast(0.5 if run.is_main else None)
for epoch in run.epochs(100):
    shift = run.broadcast(epoch / 10 if run.is_main else None)
    for step in run.steps(loader):
        for x in step:
            step.backward(scale * (forward(x) - x - shift).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        plain_count += 1
        if run.is_main:
            disturb(f"step {step.number}")
        time.sleep(float(os.environ.get("PAUSE_S", "0")))
    for number in run.divide(5):
        disturb(f"validation {epoch} {number}")
        note("validation", epoch, os.getpid())
        run.add(totals, rows=[number])
    is_over = False
    if run.is_main:
        disturb(f"decision {epoch}")
        is_over = epoch == 2
        if os.environ.get("DIVERGES"):
            run.broadcast(None)
    if run.broadcast(is_over):
        break
for step in run.steps(4):
    for x in step.split(loader.dataset):
        step.backward(model(x).square().mean())
    optimizer.step()
    optimizer.zero_grad()
with main_first():
    if run.is_main:
        with Path("model.pt").open("wb") as file:
            disturb("save")
            time.sleep(1)
            torch.save(model.bias, file)
note("result", run.broadcast(run.is_main), totals.rows == [*range(5)] * 3, run.shards, *torch.load("model.pt").tolist())
