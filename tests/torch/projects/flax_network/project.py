"""Handwritten digits for a network of Flax."""

from flax import linen as nn
from sklearn.datasets import load_digits


def datasets():
    """Return training and test data: pictures of shape (n, 8, 8, 1), and labels."""
    pictures, labels = load_digits(return_X_y=True)
    pictures = pictures.reshape(-1, 8, 8, 1).astype("float32") / 16
    return (pictures[:1400], labels[:1400]), (pictures[1400:], labels[1400:])


class Net(nn.Module):
    @nn.compact
    def __call__(self, pictures, train=False):
        found = nn.relu(nn.Conv(16, (3, 3))(pictures))
        found = nn.max_pool(found, (2, 2), (2, 2)).reshape(len(pictures), -1)
        return nn.Dense(10)(nn.Dropout(0.2, deterministic=not train)(found))
