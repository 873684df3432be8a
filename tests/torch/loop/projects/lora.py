"""Low-rank adapters on a frozen network, with gradients accumulated over two batches."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paramserver.torch import join
from tests.torch.loop.projects.report import report

torch.manual_seed(0)


class Adapted(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.base = nn.Linear(inputs, outputs).requires_grad_(False)
        self.down, self.up = nn.Linear(inputs, 3, bias=False), nn.Linear(3, outputs, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x):
        return self.base(x) + 2 * self.up(self.down(x))


x = torch.randn(400, 10)
y = (x[:, 0] + x[:, 1] > 0).long()
loader = DataLoader(TensorDataset(x[:300], y[:300]), batch_size=32, shuffle=True)
model = nn.Sequential(Adapted(10, 64), nn.Tanh(), Adapted(64, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.03, eps=1e-4)
run = join(model, optimizer)
for epoch in run.epochs(3):
    for step in run.steps(loader):
        for inputs, labels in step:
            step.backward(nn.functional.cross_entropy(model(inputs), labels) / 2)
        if step.index % 2:
            optimizer.step()
            optimizer.zero_grad()
report((model(x[300:]).argmax(1) == y[300:]).float().mean(), model)
