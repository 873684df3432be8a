"""The reference of the Python language, for a model that predicts the next word."""

import re
from collections import Counter
from pydoc_data.topics import topics

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

WORDS, LENGTH = 500, 16


def datasets():
    """Return training and test data: word numbers and those of the following words, both of shape (n, LENGTH)."""
    text = [word for topic in sorted(topics) for word in re.findall(r"\w+|[^\w\s]", topics[topic].lower())]
    numbers = {word: number for number, (word, _) in enumerate(Counter(text).most_common(WORDS - 1), 1)}
    text = torch.tensor([numbers.get(word, 0) for word in text[:40_000]])
    rows = text.unfold(0, LENGTH + 1, LENGTH)
    train, test = rows[torch.arange(len(rows)) % 10 > 0], rows[::10]
    return TensorDataset(train[:, :-1], train[:, 1:]), TensorDataset(test[:, :-1], test[:, 1:])


class Net(nn.Module):
    def __init__(self, width=32):
        super().__init__()
        self.words = nn.Embedding(WORDS, width)
        self.layer = nn.GRU(width, width, batch_first=True)
        self.next = nn.Linear(width, WORDS)
        self.next.weight = self.words.weight

    def forward(self, words):
        return self.next(self.layer(self.words(words))[0])


def loss(scores, following):
    return cross_entropy(scores.flatten(0, 1), following.flatten())
