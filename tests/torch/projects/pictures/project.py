"""Handwritten digits for a small convolutional network. Training pictures are shifted and get noise."""

import random

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import Dataset


class Digits(Dataset):
    def __init__(self, pictures, labels, augment=False):
        self.pictures, self.labels, self.augment = pictures, labels, augment

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, row):
        picture = self.pictures[row]
        if self.augment:
            picture = picture.roll((random.randint(-1, 1), random.randint(-1, 1)), (1, 2))
            picture = picture + 0.1 * torch.randn(picture.shape)
        return picture, self.labels[row]


def datasets():
    """Return training, validation and test data."""
    pictures, labels = load_digits(return_X_y=True)
    pictures = torch.tensor(pictures / 16, dtype=torch.float32).reshape(-1, 1, 8, 8)
    labels = torch.tensor(labels)
    return (
        Digits(pictures[:1200], labels[:1200], augment=True),
        Digits(pictures[1200:1400], labels[1200:1400]),
        Digits(pictures[1400:], labels[1400:]),
    )


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv2d(1, 16, 3, padding=1),
            nn.BatchNorm2d(16),
            nn.ReLU(),
            nn.Conv2d(16, 32, 3),
            nn.BatchNorm2d(32),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Dropout(0.2),
            nn.Linear(288, 10),
        )

    def forward(self, pictures):
        return self.layers(pictures)
