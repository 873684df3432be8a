"""Self-distillation: the model holds a student, its moving average as the teacher, and the teacher's mean output."""

import copy

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from tests.torch.loop.projects.report import report

torch.manual_seed(0)


class Pair(nn.Module):
    def __init__(self):
        super().__init__()
        self.student = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        self.register_buffer("centre", torch.zeros(3))

    @torch.no_grad()
    def follow(self, mean_output):
        self.centre = self.centre.lerp(mean_output, 0.1)
        for mean, new in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
            mean.data.mul_(0.8).add_(0.2 * new)


y = torch.arange(356) % 3
x = torch.randn(356, 6) + 3 * nn.functional.one_hot(y, 6)
loader, model = DataLoader(TensorDataset(x[:256], y[:256]), batch_size=32, shuffle=True), Pair()
optimizer = torch.optim.SGD(model.student.parameters(), lr=0.1, momentum=0.9)
for epoch in range(3):
    for inputs, labels in loader:
        scores, targets = model.student(inputs), model.teacher(inputs)
        loss = cross_entropy(scores, labels) + 0.5 * cross_entropy(scores, (targets - model.centre).softmax(1))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        model.follow(targets.mean(0))
report((model.teacher(x[256:]).argmax(1) == y[256:]).float().mean(), model)
