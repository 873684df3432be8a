"""A script with the mistake that its argument names, or with something correct that resembles one."""

import os
import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate

from paramserver.torch import Variables, join

MISTAKE = sys.argv[1]
X = torch.arange(512.0).reshape(128, 4).sin()


def collate(rows: list[tuple[torch.Tensor, ...]]) -> tuple[torch.Tensor, ...]:
    x, y = default_collate(rows)
    return x + torch.rand_like(x) if MISTAKE == "augmented" else x, y


loader = DataLoader(TensorDataset(X, X.sum(1, keepdim=True)), batch_size=16, shuffle=True, collate_fn=collate)
# Usually there is no seed, so the check has to give all trials the same start.
if MISTAKE in ("masked", "autocast"):
    torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Linear(8, 1), nn.BatchNorm1d(1))
optimizer = torch.optim.SGD(model.parameters(), 0.05)
scheduler, best = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5), Variables(loss=9.0)
run = join(model, optimizer, scheduler, best)
for epoch in run.epochs(20):
    if MISTAKE == "hook" and epoch == 1:
        model[3].bias.register_hook(torch.zeros_like)
    for step in run.steps(loader):
        for x, y in step:
            if MISTAKE == "rank":
                torch.manual_seed(int(os.environ["PARAMSERVER_LOCAL_RANK"]))
            if MISTAKE == "carried":
                if not step.index:
                    last = x
                x, last = x + last, x
            if MISTAKE == "noise":
                x = x + torch.randn_like(x)
            if MISTAKE == "train mode":
                model[3].train()
            assert model.training or MISTAKE != "needs train mode"
            with torch.autocast("cpu", enabled=MISTAKE == "autocast"):
                errors = model(x) - y
            if MISTAKE == "masked":
                errors = errors[y > X.sum(1).quantile(0.3)]
            step.backward(errors.square().mean() * len(x) / 50 if MISTAKE == "sum" else errors.square().mean())
        if MISTAKE == "second loop":
            for x, _ in step:
                step.backward(model(x).abs().sum() / 50)
        optimizer.step()
        optimizer.zero_grad()
        if MISTAKE == "logged":
            print(errors)
        if MISTAKE == "counter":
            os.environ["SEEN"] = os.environ.get("SEEN", "") + "."
            optimizer.param_groups[0]["lr"] = 0.05 / len(os.environ["SEEN"])
    if run.is_main or MISTAKE != "main":
        scheduler.step()
    best.loss = time.time() if MISTAKE == "clock" else step.loss
    torch.save(model.state_dict(), "best.pt")
raise AssertionError("the check ends the script before this line")
