"""A script with dropout, BatchNorm, a scheduler and a moving average. Its main process saves a file."""

import hashlib
import sys
from pathlib import Path

import torch
from probe import reach, tell, work
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, TensorDataset

from paramserver.torch import join


def digest(*modules):
    tensors = (tensor for module in modules for tensor in module.state_dict().values())
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in tensors)).hexdigest()


steps, local_steps, save_every_s = map(int, sys.argv[1:])
torch.manual_seed(0)
x = torch.randn(20 * 48, 16)
loader = DataLoader(TensorDataset(x, (x[:, 0] * x[:, 1] > 0).long()), batch_size=48, shuffle=True)
model = nn.Sequential(nn.Linear(16, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.2), nn.Linear(64, 2))
average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.99))
optimizer = torch.optim.AdamW(model.parameters(), 0.003)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
epochs = steps // len(loader)

run = join(model, average, optimizer, scheduler, shards=3, local_steps=local_steps, save_every_s=save_every_s)
for epoch in run.epochs(epochs):
    model.train()
    for step in run.steps(loader):
        for rows, labels in step:
            work()
            if step.number == steps - 1:
                reach("last")
            step.backward(nn.functional.cross_entropy(model(rows), labels))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        average.update_parameters(model)
        tell("step", step.number, "main" if run.is_main else "")
    model.eval()
    tell("epoch", epoch, digest(model))
    if epoch == epochs - 1:
        reach("validation")

# With local steps, each process averages its own parameters.
bits = digest(model, average) if local_steps == 1 else digest(model)
result = f"{bits}/{scheduler.last_epoch}/{int(average.n_averaged)}"
tell("result", result)
if run.is_main:
    with Path("result.txt").open("w", encoding="utf-8") as file:
        reach("save")
        file.write(result)
