"""A variational autoencoder of handwritten digits (Kingma and Welling, "Auto-Encoding Variational Bayes", 2013)."""

import torch
from sklearn.datasets import load_digits
from torch import nn


def datasets():
    """Return pictures for training and for the test, of shape (n, 64)."""
    pictures = torch.tensor(load_digits().data / 16, dtype=torch.float32)
    return pictures[:1500], pictures[1500:]


class Net(nn.Module):
    def __init__(self, width=8):
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 2 * width))
        self.decoder = nn.Sequential(nn.Linear(width, 128), nn.ReLU(), nn.Linear(128, 64))

    def forward(self, pictures):
        mean, log_variance = self.encoder(pictures).chunk(2, dim=1)
        noise = torch.randn_like(mean) if self.training else 0
        return self.decoder(mean + noise * (log_variance / 2).exp()), mean, log_variance


def loss(output, pictures):
    """Return the negative lower bound of the log-likelihood."""
    logits, mean, log_variance = output
    error = nn.functional.binary_cross_entropy_with_logits(logits, pictures, reduction="none").sum(1)
    divergence = (mean**2 + log_variance.exp() - log_variance - 1).sum(1) / 2
    return (error + divergence).mean()
