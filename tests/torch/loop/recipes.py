"""Ordinary lines of a training loop, each once in a plain loop and once with `join`. RECIPE chooses one.

The data are sorted, and the last batch is short. Nothing is random, so the two loops must agree up to rounding.
"""

from __future__ import annotations

import copy
import os
from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from paramserver.torch import Variables, join
from tests.torch.loop.projects.report import report

EPOCHS = 4


class Recipe:
    def __init__(self, name: str) -> None:
        torch.manual_seed(0)
        y = torch.arange(rows := 72 if name == "hidden state" else 65) * 3 // rows
        self.name, self.loader = name, DataLoader(TensorDataset(torch.randn(rows, 4) + y[:, None], y), 12)
        self.model = model = nn.ModuleDict({"body": nn.RNNCell(4, 6), "head": nn.Sequential(nn.Linear(6, 3))})
        trained = model.head if name in ("added parameters", "unowned gradients") else model
        self.optimizer = torch.optim.SGD(trained.parameters(), 0.01, momentum=0.5)
        model.body.requires_grad_(name != "added parameters")
        model.teacher, model.temperature = copy.deepcopy(model.head).requires_grad_(False), 1.0
        if name == "added parameters":
            model.head.append(nn.PReLU(3).requires_grad_(False))

    def begin_epoch(self, epoch: int) -> None:
        if self.name == "added parameters" and epoch == 1:
            added = self.model.head[1].requires_grad_(True)
            self.optimizer.add_param_group({"params": [added.weight], "lr": 0.1})
            self.optimizer.add_param_group({"params": self.model.body.requires_grad_(True).parameters()})
            self.model.head[0].bias.requires_grad_(False)
            self.model.temperature = 2.0

    def forward(self, x: Any, y: Any, hidden: Any) -> tuple[Any, Any, int]:
        hidden = self.model.body(x, hidden if self.name == "hidden state" else None)
        scores = self.model.head(hidden) / self.model.temperature + self.model.teacher(hidden)
        loss = cross_entropy(scores, y, reduction="sum" if self.name == "sum" else "mean")
        if self.name == "zero_grad":
            self.optimizer.zero_grad()
        return loss, hidden.detach(), int((scores.argmax(1) == y).sum())

    def update(self) -> None:
        if self.name == "unowned gradients":
            nn.utils.clip_grad_norm_(self.model.parameters(), 0.1)
        self.optimizer.step()
        if self.name != "zero_grad":
            self.optimizer.zero_grad()
        if self.name == "teacher":
            self.model.teacher[0].weight.data.lerp_(self.model.head[0].weight.data, 0.1)


def plain(recipe: Recipe) -> list[int]:
    correct = []
    for epoch in range(EPOCHS):
        recipe.begin_epoch(epoch)
        hidden, hits = None, 0
        for x, y in recipe.loader:
            loss, hidden, count = recipe.forward(x, y, hidden)
            loss.backward()
            hits += count
            recipe.update()
        correct += hits, sum(recipe.forward(x, y, None)[2] for x, y in recipe.loader)
    return correct


def shared(recipe: Recipe) -> list[int]:
    run = join(recipe.model, recipe.optimizer, totals := Variables(correct=(correct := [])))
    for epoch in run.epochs(EPOCHS):
        recipe.begin_epoch(epoch)
        totals.hits = totals.validated = 0
        for step in run.steps(recipe.loader):
            for x, y in step:
                loss, step.state, count = recipe.forward(x, y, step.state)
                step.backward(loss)
                run.add(totals, hits=count)
            recipe.update()
        recipe.optimizer.zero_grad()
        for x, y in run.divide(recipe.loader):
            run.add(totals, validated=recipe.forward(x, y, None)[2])
        correct += totals.hits, totals.validated
    return correct


if __name__ == "__main__":
    print("correct", shared(chosen := Recipe(os.environ["RECIPE"])))
    report(0, chosen.model)
