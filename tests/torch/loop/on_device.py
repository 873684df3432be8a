"""A script as it is written for one GPU. Its argument is the device, and DISTURB injects faults."""

import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paramserver.torch import join
from tests.torch.loop.folds import disturb

device = sys.argv[1]
name = torch.cuda.get_device_properties(device).uuid if device == "cuda" else device
Path(f"device-{os.getpid()}").write_text(str(name), encoding="utf-8")

torch.manual_seed(0)
images = torch.randn(256, 1, 8, 8)
loader = DataLoader(TensorDataset(images, (images.mean((1, 2, 3)) > 0).long()), batch_size=32, shuffle=True)
model = nn.Sequential(
    nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Dropout(0.1), nn.Linear(8 * 6 * 6, 2)
).to(device)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
run = join(model, optimizer, save_every_s=0.01)
for _ in run.epochs(5):
    for step in run.steps(loader):
        for x, y in step:
            step.backward(nn.functional.cross_entropy(model(x.to(device)), y.to(device)))
        optimizer.step()
        optimizer.zero_grad()
        if run.is_main:
            disturb(f"step {step.number}")
accuracy = (model.eval()(images.to(device)).argmax(1).cpu() == loader.dataset.tensors[1]).float().mean()
print("result", run.digest().hex(), accuracy.item())
