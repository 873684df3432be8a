"""The data, the model and the score for predicting whether a user likes a film. Nothing here uses paramserver.

The data is MovieLens 100k, from https://grouplens.org/datasets/movielens/100k/ (Harper and Konstan, "The MovieLens
Datasets: History and Context", 2015).
"""

from collections import defaultdict
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

USERS, FILMS, GENRES = 944, 1683, 19
WIDTH = 32
#: The model sees this many of the films that a user has rated before.
HISTORY = 30


def read_loaders(folder):
    """Return loaders for training and for validation. The last fifth of each user's ratings is for validation."""
    genres = {}
    for line in Path(folder, "u.item").read_text(encoding="latin-1").splitlines():
        fields = line.split("|")
        genres[int(fields[0])] = [genre for genre in range(GENRES) if fields[genre - GENRES] == "1"]
    ratings = defaultdict(list)
    for line in Path(folder, "u.data").read_text(encoding="ascii").splitlines():
        user, film, stars, time = map(int, line.split())
        ratings[user].append((time, film, stars))
    training, validation = [], []
    for user, own in sorted(ratings.items()):
        earlier = []
        for _, film, stars in sorted(own):
            examples = training if len(earlier) < 0.8 * len(own) else validation
            examples.append((user, film, earlier[-HISTORY:], genres[film], stars >= 4))
            earlier.append(film)
    return DataLoader(training, 512, shuffle=True, collate_fn=collate), DataLoader(validation, 4096, collate_fn=collate)


def collate(examples):
    users, films, histories, genres, likes = zip(*examples, strict=True)
    return (torch.tensor(users), torch.tensor(films), as_bags(histories), as_bags(genres)), torch.tensor(likes).float()


def as_bags(lists):
    """Return the ids of all lists, and the offset of each list, as `nn.EmbeddingBag` takes them."""
    lengths = torch.tensor([len(ids) for ids in lists])
    return torch.tensor([each for ids in lists for each in ids], dtype=torch.int64), lengths.cumsum(0) - lengths


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        self.tables = nn.ModuleDict(
            {
                "users": nn.Embedding(USERS, WIDTH, sparse=True),
                "films": nn.Embedding(FILMS, WIDTH, sparse=True),
                "history": nn.EmbeddingBag(FILMS, WIDTH, sparse=True),
                "genres": nn.EmbeddingBag(GENRES, WIDTH, sparse=True),
            }
        )
        for weight in self.tables.parameters():
            nn.init.normal_(weight, std=0.05)
        self.head = nn.Sequential(block(6 * WIDTH, 256), block(256, 128), nn.Linear(128, 1))

    def forward(self, users, films, history, genres):
        user, film = self.tables.users(users), self.tables.films(films)
        taste, kind = self.tables.history(*history), self.tables.genres(*genres)
        return self.head(torch.cat([user, film, taste, kind, user * film, taste * film], 1))[:, 0]


def block(inputs, outputs):
    return nn.Sequential(nn.Linear(inputs, outputs), nn.BatchNorm1d(outputs), nn.ReLU(), nn.Dropout(0.2))


@torch.no_grad()
def auc(model, loader):
    """Return the probability that a liked film scores higher than one that is not liked."""
    model.eval()
    scores = torch.cat([model(*inputs) for inputs, _ in loader])
    likes = torch.cat([labels for _, labels in loader])[scores.argsort()].double()
    dislikes_below = (1 - likes).cumsum(0)
    return float(dislikes_below @ likes / (likes.sum() * dislikes_below[-1]))
