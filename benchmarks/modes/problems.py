"""Four small models with their data, their usual settings, and a held-out score for which lower is better."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.page import ROOT

LETTERS = 'abcdefghijklmnopqrstuvwxyz .,`\n-|()[]_#=/:"'
VOCABULARY, CONTEXT, WIDTH = len(LETTERS) + 1, 16, 32
USERS, FILMS = 943, 1682

Examples = tuple[Tensor, Tensor]


class Problem(NamedTuple):
    """What a user would train in `sync`."""

    model: Callable[[], nn.Module]
    training: Examples
    held_out: Examples
    loss: Callable[[Tensor, Tensor], Tensor]
    score: Callable[[Tensor, Tensor], Tensor]
    batch: int
    epochs: int
    #: Keywords of `connect`.
    settings: dict[str, Any]


class Transformer(nn.Module):  # type: ignore[misc]
    """Predicts the next letter."""

    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Embedding(VOCABULARY, WIDTH)
        self.places = nn.Parameter(0.1 * torch.randn(CONTEXT, WIDTH))
        nn.init.normal_(self.letters.weight, std=0.1)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 2, 2 * WIDTH, 0.0, batch_first=True, norm_first=True) for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))

    def forward(self, text: Tensor) -> Any:
        """Return the scores of the letter after each one."""
        x = self.letters(text) + self.places
        for block in self.blocks:
            x = block(x, nn.Transformer.generate_square_subsequent_mask(CONTEXT), is_causal=True)
        return self.head(x)


class Recurrent(nn.Module):  # type: ignore[misc]
    """Predicts the next letter."""

    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Embedding(VOCABULARY, WIDTH)
        self.memory = nn.LSTM(WIDTH, 2 * WIDTH, batch_first=True)
        self.head = nn.Linear(2 * WIDTH, VOCABULARY)

    def forward(self, text: Tensor) -> Any:
        """Return the scores of the letter after each one."""
        return self.head(self.memory(self.letters(text))[0])


class Ratings(nn.Module):  # type: ignore[misc]
    """Predicts a rating from the product of a user's and a film's row, and from a small network on both."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = nn.Embedding(USERS + FILMS, 8, sparse=True)
        nn.init.normal_(self.rows.weight, std=0.05)
        self.head = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 1))

    def forward(self, ids: Tensor) -> Any:
        """Return the rating for each pair of ids."""
        x = self.rows(ids)
        return x.prod(1).sum(1) + self.head(x.flatten(1))[:, 0]


def convnet() -> nn.Module:
    """Return a classifier for the digits."""
    return nn.Sequential(
        *(nn.Conv2d(1, 12, 3, bias=False), nn.BatchNorm2d(12), nn.ReLU()),
        *(nn.Conv2d(12, 24, 3, 2, 1, bias=False), nn.BatchNorm2d(24), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(24 * 9, 10)),
    )


def letter_loss(scores: Tensor, letters: Tensor) -> Tensor:
    """Return the mean cross-entropy of all letters."""
    return functional.cross_entropy(scores.flatten(0, 1), letters.flatten())


def percent_wrong(scores: Tensor, labels: Tensor) -> Tensor:
    """Return the error rate."""
    return 100 * (scores.argmax(1) != labels).float().mean()


def root_mean_square(predictions: Tensor, labels: Tensor) -> Tensor:
    """Return the RMSE."""
    return functional.mse_loss(predictions, labels).sqrt()


def _split(x: Tensor, y: Tensor, training: int, held_out: int) -> tuple[Examples, Examples]:
    first, second = torch.from_numpy(np.random.default_rng(0).permutation(len(y)))[: training + held_out].split(
        training
    )
    return (x[first], y[first]), (x[second], y[second])


@cache
def problems(movielens: Path) -> dict[str, Problem]:
    """Return the problems by their titles. `movielens` is the file `u.data` of MovieLens 100k."""
    from sklearn.datasets import load_digits

    text = "".join(page.read_text(encoding="utf-8") for page in sorted(ROOT.glob("docs/*.md"))).lower()
    windows = torch.tensor([LETTERS.find(each) + 1 for each in text]).unfold(0, CONTEXT + 1, CONTEXT)
    letters = _split(windows[:, :-1], windows[:, 1:], 12_800, 1000)
    images, labels = map(torch.from_numpy, load_digits(return_X_y=True))
    digits = _split(images.float().view(-1, 1, 8, 8) / 16, labels, 1216, 581)
    table = torch.from_numpy(np.loadtxt(movielens, np.int64))
    ratings = _split(table[:, :2] + torch.tensor([-1, USERS - 1]), table[:, 2] - 3.5, 90_112, 9888)
    adamw = {"optimizer": "adamw", "learning_rate": 0.001, "schedule": "cosine", "warmup_steps": 20, "clip_norm": 1.0}
    nesterov = {"learning_rate": 0.1, "momentum": 0.9, "nesterov": True, "weight_decay": 5e-4}
    rows = {"tensors": ["rows.weight"], "name": "adagrad", "learning_rate": 0.05}
    adam = {"optimizer": "adam", "learning_rate": 0.001, "groups": [rows]}
    rmsprop = {"optimizer": "rmsprop", "learning_rate": 0.002, "momentum": 0.5}
    return {
        "transformer, AdamW: loss": Problem(Transformer, *letters, letter_loss, letter_loss, 32, 1, adamw),
        "convnet, Nesterov: % wrong": Problem(
            convnet, *digits, functional.cross_entropy, percent_wrong, 64, 13, nesterov
        ),
        "MovieLens, Adagrad and Adam: RMSE": Problem(
            Ratings, *ratings, functional.mse_loss, root_mean_square, 1024, 4, adam
        ),
        "LSTM, RMSprop: loss": Problem(Recurrent, *letters, letter_loss, letter_loss, 64, 1, rmsprop),
    }
