"""Recommenders and a transformer. `batch` generates the arguments of `forward`, which returns the loss."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

#: Every fourth table of the DLRM is a bag with this many ids.
_BAG = 4
_NUMBERS = 13
_ZIPF_EXPONENT = 1.05


class Recommender(nn.Module):  # type: ignore[misc]
    """Tables on a `device`, each of which gets the number of ids in `bags`."""

    def __init__(self, sizes: Sequence[int], bags: Sequence[int], width: int, device: str) -> None:
        super().__init__()
        self.bags = [*bags]
        self.tables = nn.ModuleList()
        for size, bag in zip(sizes, bags, strict=True):
            kind = partial(nn.EmbeddingBag, mode="sum") if bag > 1 else nn.Embedding
            table = kind(size, width, sparse=True, _weight=torch.empty(size, width, device=device).normal_(std=0.05))
            table.initial_std = 0.05
            self.tables.append(table)

    def batch(self, step: int, rows: int) -> tuple[Tensor, Tensor, Tensor]:
        """Return ids that follow Zipf's law, numbers, and labels that depend on both."""
        random = np.random.default_rng(step)
        columns = []
        for table, bag in zip(self.tables, self.bags, strict=True):
            power, size = 1 - _ZIPF_EXPONENT, table.num_embeddings
            ranks = (1 + random.random((rows, bag)) * (size**power - 1)) ** (1 / power)
            # Spread the frequent ids over the table.
            columns.append(ranks.astype(np.int64) * 1_000_003 % size)
        ids = np.hstack(columns)
        numbers = random.standard_normal((rows, _NUMBERS), np.float32)
        labels = numbers[:, 0] + 2 * (ids[:, 0] % 2) + random.logistic(size=rows) / 2 > 1
        return torch.from_numpy(ids), torch.from_numpy(numbers), torch.from_numpy(labels).float()

    def look_up(self, ids: Tensor) -> Tensor:
        """Return a row of each table for each example, shape (n, tables, width)."""
        columns = ids.split(self.bags, 1)
        return torch.stack([table(each.squeeze(1)) for table, each in zip(self.tables, columns, strict=True)], 1)


class Factorisation(Recommender):
    """The dot product of a user's row and an item's."""

    def __init__(self, sizes: Sequence[int], width: int) -> None:
        super().__init__(sizes, [1, 1], width, "cpu")
        self.bias = nn.Parameter(torch.zeros(1))

    def forward(self, ids: Tensor, _numbers: Tensor, labels: Tensor) -> Tensor:
        """Return the mean loss."""
        users, items = self.look_up(ids).unbind(1)
        return functional.binary_cross_entropy_with_logits((users * items).sum(1) + self.bias, labels)


class Dlrm(Recommender):
    """The dot products of the rows of all tables, and two small perceptrons."""

    def __init__(self, sizes: Sequence[int], width: int, hidden: int, device: str = "cpu") -> None:
        super().__init__(sizes, [_BAG if number % 4 == 3 else 1 for number in range(len(sizes))], width, device)
        pairs = torch.ones(len(sizes) + 1, len(sizes) + 1).tril(-1).flatten().nonzero()[:, 0]
        self.register_buffer("pairs", pairs, persistent=False)
        half = hidden // 2
        self.bottom = nn.Sequential(nn.Linear(_NUMBERS, half), nn.ReLU(), nn.Linear(half, width), nn.ReLU())
        layers = nn.Linear(len(pairs) + width, hidden), nn.ReLU(), nn.Linear(hidden, half), nn.ReLU()
        self.top = nn.Sequential(*layers, nn.Linear(half, 1))

    def forward(self, ids: Tensor, numbers: Tensor, labels: Tensor) -> Tensor:
        """Return the mean loss. The ids must be where the tables need them."""
        device = self.pairs.device
        x = self.bottom(numbers.to(device))
        vectors = torch.cat([x[:, None], self.look_up(ids).to(device)], 1)
        products = torch.bmm(vectors, vectors.mT).flatten(1).index_select(1, self.pairs)
        scores = self.top(torch.cat([x, products], 1))[:, 0]
        return functional.binary_cross_entropy_with_logits(scores, labels.to(device))


class Transformer(nn.Module):  # type: ignore[misc]
    """A language model like GPT-2, whose output layer shares the embedding's weight."""

    def __init__(self, words: int, length: int, width: int, layers: int, dropout: float = 0.0) -> None:
        super().__init__()
        self.words = nn.Embedding(words, width, _weight=0.02 * torch.randn(words, width))
        self.places = nn.Parameter(0.02 * torch.randn(length, width))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(width, width // 64, 4 * width, dropout, batch_first=True, norm_first=True)
            for _ in range(layers)
        )
        self.norm = nn.LayerNorm(width)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(length), persistent=False)

    def batch(self, step: int, rows: int) -> tuple[Tensor]:
        """Return sequences in which each word is one, two or three above the one before it."""
        steps = np.random.default_rng(step).integers(1, 4, (rows, len(self.places) + 1))
        return (torch.from_numpy(steps.cumsum(1) % self.words.num_embeddings),)

    def forward(self, words: Tensor) -> Tensor:
        """Return the mean loss of predicting each next word."""
        words = words.to(self.places.device)
        x = self.words(words[:, :-1]) + self.places
        for layer in self.layers:
            x = layer(x, self.mask, is_causal=True)
        scores = functional.linear(self.norm(x), self.words.weight)
        return functional.cross_entropy(scores.flatten(0, 1), words[:, 1:].flatten())
