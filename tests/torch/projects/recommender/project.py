"""Simulated ratings of 20,000 films by 100,000 users, most of whom rate rarely."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

USERS, FILMS = 100_000, 20_000


def datasets(ratings=60_000):
    """Return training and test data: ids (user, film) of shape (n, 2), and ratings of shape (n,)."""
    random = torch.Generator().manual_seed(0)
    user = (USERS * torch.rand(ratings, generator=random) ** 6).long()
    film = (FILMS * torch.rand(ratings, generator=random) ** 4).long()
    generosity = torch.randn(USERS, generator=random)
    quality = torch.randn(FILMS, generator=random)
    stars = 3 + 0.7 * generosity[user] + 0.7 * quality[film] + 0.3 * torch.randn(ratings, generator=random)
    ids, test = torch.stack([user, film], 1), ratings // 10
    return TensorDataset(ids[test:], stars[test:]), TensorDataset(ids[:test], stars[:test])


class Net(nn.Module):
    def __init__(self, width=16):
        super().__init__()
        self.users = nn.Embedding(USERS, width, sparse=True)
        self.films = nn.Embedding(FILMS, width, sparse=True)
        self.top = nn.Sequential(nn.Linear(2 * width, 32), nn.ReLU(), nn.Linear(32, 1), nn.Flatten(0))
        for table in (self.users, self.films):
            nn.init.normal_(table.weight, std=0.1)

    def forward(self, ids):
        return self.top(torch.cat([self.users(ids[:, 0]), self.films(ids[:, 1])], 1))
