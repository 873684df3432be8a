import random

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import Dataset, random_split

import paramserver as ps


class Digits(Dataset):
    """Handwritten digits, moved by up to one pixel each time."""

    def __init__(self):
        pictures, labels = load_digits(return_X_y=True)
        self.pictures = torch.tensor(pictures / 16, dtype=torch.float32).reshape(-1, 1, 8, 8)
        self.labels = labels

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, row):
        shift = random.randint(-1, 1), random.randint(-1, 1)
        return self.pictures[row].roll(shift, dims=(1, 2)), self.labels[row]


torch.manual_seed(0)
training, validation, test = random_split(Digits(), [0.7, 0.1, 0.2])
net = nn.Sequential(
    nn.Conv2d(1, 32, 3), nn.BatchNorm2d(32), nn.ReLU(), nn.Flatten(), nn.Dropout(0.2), nn.Linear(1152, 10)
)
result = ps.train(
    net,
    training,
    loss=nn.CrossEntropyLoss(),
    validation=validation,
    test=test,
    learning_rate=0.01,
    epochs=20,
    workers=2,
)
print(result.metrics["test_accuracy"])
torch.save(net.state_dict(), "digits.pt")
