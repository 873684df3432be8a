"""A network that knows the digits 0 to 4 learns 5 to 9 from a few pictures."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset


def datasets():
    """Return pictures of the digits 0 to 4, then training and test data of the digits 5 to 9."""
    pictures, labels = load_digits(return_X_y=True)
    pictures = torch.tensor(pictures / 16, dtype=torch.float32).reshape(-1, 1, 8, 8)
    labels = torch.tensor(labels)
    known, new = labels < 5, labels >= 5
    pictures, others, labels, of_others = pictures[new], pictures[known], labels[new] - 5, labels[known]
    return (
        TensorDataset(others, of_others),
        TensorDataset(pictures[:300], labels[:300]),
        TensorDataset(pictures[300:], labels[300:]),
    )


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU())
        self.body = nn.Sequential(nn.Conv2d(16, 32, 3), nn.BatchNorm2d(32), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten())
        self.head = nn.Linear(288, 5)

    def forward(self, pictures):
        return self.head(self.body(self.stem(pictures)))


def pretrained():
    """Return a network that was trained on the digits 0 to 4, with a new head and a frozen stem."""
    torch.manual_seed(0)
    net, (pictures, labels) = Net(), datasets()[0][:]
    optimizer = torch.optim.Adam(net.parameters(), lr=0.01)
    for _ in range(15):
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(pictures), labels).backward()
        optimizer.step()
    net.head.reset_parameters()
    net.stem.requires_grad_(False)
    return net
