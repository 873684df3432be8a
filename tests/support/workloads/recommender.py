"""A small model with every kind of table, and data for it."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Recommender(nn.Module):  # type: ignore[misc]
    """Looks one table up twice, with padding, and another in bags. A third shares its weight with the bags."""

    def __init__(self, is_noisy: bool = False, device: str = "cpu", size: int = 50) -> None:
        super().__init__()
        self.users = nn.Embedding(size, 4, padding_idx=0, sparse=True, device=device)
        self.history = nn.EmbeddingBag(size, 4, padding_idx=3, sparse=True, device=device)
        self.items = nn.Embedding(size, 4, padding_idx=3, sparse=True, device=device)
        self.items.weight = self.history.weight
        noise = [nn.BatchNorm1d(8, momentum=None), nn.Dropout(0.2)] if is_noisy else []
        self.head = nn.Sequential(nn.Linear(4, 8), *noise, nn.Tanh(), nn.Linear(8, 1))
        self.double()

    def forward(self, ids: Any) -> Any:
        bags = self.history(ids[:, 2:].flatten(), 3 * torch.arange(len(ids)))
        return self.head(self.users(ids[:, 0]) * self.users(ids[:, 1]) + bags * self.items(ids[:, 1]))[:, 0]


def ratings(**options: Any) -> Any:
    """Return a loader with five batches, the last of three rows."""
    ids = torch.randint(50, (67, 5))
    return DataLoader(TensorDataset(ids, (ids[:, 0] % 2).double()), 16, **options)


def train(run: Any, model: Any) -> None:
    for _ in run.epochs():
        for ids, targets in run.batches():
            loss = nn.functional.mse_loss(model(ids), targets)
            loss.backward()
            run.push(loss)
