"""Sentences from Python's documentation, for a transformer that predicts which package they come from."""

import ast
import re
import sysconfig
from collections import Counter
from pathlib import Path

import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

PACKAGES = ("email", "logging", "unittest")
WORDS, LONGEST = 1000, 16
#: The token ids of the padding and of all rare words.
PADDING, RARE = 0, 1


def sentences(package):
    """Yield the words of each sentence in the docstrings of a package."""
    for file in sorted(Path(sysconfig.get_path("stdlib"), package).glob("*.py")):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                for sentence in re.split(r"[.:]\s+|\n\n", ast.get_docstring(node) or ""):
                    words = re.findall(r"[a-z]+", sentence.lower())
                    if len(words) >= 5:
                        yield words[:LONGEST]


def datasets():
    """Return training and test data: lists of pairs of word numbers, of any length, and a class."""
    found = [(words, label) for label, package in enumerate(PACKAGES) for words in sentences(package)]
    frequent = Counter(word for words, _ in found for word in words).most_common(WORDS - 2)
    numbers = {word: number for number, (word, _) in enumerate(frequent, 2)}
    examples = [(torch.tensor([numbers.get(word, RARE) for word in words]), label) for words, label in found]
    return [each for row, each in enumerate(examples) if row % 5], examples[::5]


def collate(examples):
    """Return a batch whose sentences are padded to the longest."""
    words, labels = zip(*examples, strict=True)
    return pad_sequence(words, batch_first=True, padding_value=PADDING), torch.tensor(labels)


class Net(nn.Module):
    def __init__(self, width=32):
        super().__init__()
        self.words = nn.Embedding(WORDS, width, padding_idx=PADDING)
        self.places = nn.Parameter(0.02 * torch.randn(LONGEST, width))
        self.layer = nn.TransformerEncoderLayer(width, 4, 2 * width, dropout=0.1, batch_first=True)
        self.classes = nn.Linear(width, len(PACKAGES))

    def forward(self, words):
        is_padding = words == PADDING
        found = self.layer(self.words(words) + self.places[: words.shape[1]], src_key_padding_mask=is_padding)
        found = found.masked_fill(is_padding[..., None], 0).sum(1) / (~is_padding).sum(1, keepdim=True)
        return self.classes(found)
