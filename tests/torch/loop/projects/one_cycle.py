"""A rare class, drawn more often by a weighted sampler, with `OneCycleLR`."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

from paramserver.torch import join
from tests.torch.loop.projects.report import report

torch.manual_seed(0)
y = (torch.arange(600) % 10 == 0).long()
x = torch.randn(600, 6) + 1.5 * y[:, None]
sampler = WeightedRandomSampler(1.0 + 8 * y[:400], num_samples=250)
loader = DataLoader(TensorDataset(x[:400], y[:400]), batch_size=32, sampler=sampler)
model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.3, epochs=3, steps_per_epoch=len(loader))
run = join(model, optimizer, scheduler)
for epoch in run.epochs(3):
    for step in run.steps(loader):
        optimizer.zero_grad()
        for inputs, labels in step:
            step.backward(nn.functional.cross_entropy(model(inputs), labels))
        optimizer.step()
        scheduler.step()
is_right = (model(x[400:]).argmax(1) == y[400:]).float()
report((is_right[y[400:] == 0].mean() + is_right[y[400:] == 1].mean()) / 2, model)
