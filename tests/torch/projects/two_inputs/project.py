"""Two pictures of digits: which one is larger?"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import Dataset, random_split


class Pairs(Dataset):
    def __init__(self):
        pictures, labels = load_digits(return_X_y=True)
        random = torch.Generator().manual_seed(0)
        self.pictures = torch.tensor(pictures / 16, dtype=torch.float32)
        self.labels = torch.tensor(labels)
        self.pairs = torch.randint(len(labels), (8000, 2), generator=random)

    def __len__(self):
        return len(self.pairs)

    def __getitem__(self, row):
        left, right = self.pairs[row]
        is_larger = self.labels[left] > self.labels[right]
        return {"left": self.pictures[left], "right": self.pictures[right]}, is_larger.float()


def datasets():
    """Return training and test data."""
    return random_split(Pairs(), [0.8, 0.2], torch.Generator().manual_seed(0))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.value = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1), nn.Flatten(0))

    def forward(self, left, right):
        return self.value(left) - self.value(right)
