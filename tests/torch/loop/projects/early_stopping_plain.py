"""A regression that lowers its rate on a plateau, stops early, and returns to its best weights."""

import copy
import math
from types import SimpleNamespace

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from tests.torch.loop.projects.report import report

torch.manual_seed(0)
x = torch.randn(300, 5)
y = x[:, :1] - x[:, 1:2] + 0.3 * torch.randn(300, 1)
loader = DataLoader(TensorDataset(x[:200], y[:200]), batch_size=25, shuffle=True)
model = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.1)
best = SimpleNamespace(loss=math.inf, epoch=0, weights=None)
for epoch in range(100):
    model.train()
    for inputs, targets in loader:
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        loss = nn.functional.mse_loss(model.eval()(x[200:]), y[200:]).item()
    scheduler.step(loss)
    if loss < 0.95 * best.loss:
        best.loss, best.epoch, best.weights = loss, epoch, copy.deepcopy(model.state_dict())
    elif epoch >= best.epoch + 3:
        break
assert epoch < 99
assert optimizer.param_groups[0]["lr"] < 0.05
model.load_state_dict(best.weights)
report(1 - best.loss / y[200:].var(), model)
