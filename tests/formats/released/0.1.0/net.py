from torch import nn


def network():
    return nn.Sequential(nn.Linear(5, 3), nn.Tanh(), nn.Linear(3, 2))
