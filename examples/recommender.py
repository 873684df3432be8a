"""Trains a recommendation model whose embeddings exist only on the servers.

    pip install torch
    python examples/recommender.py

With these options, the servers store 1 GB of rows, and as much optimizer state. A worker holds only its batch's rows.

    python examples/recommender.py --users 1000000 --dim 256 --ratings 4000000 --epochs 1 --batch-size 8192 \
        --workers 2 --servers 2
"""

import argparse

import numpy as np
import torch

import paramserver as ps


class Recommender(torch.nn.Module):
    """Predicts a rating from the embeddings of a user and an item."""

    def __init__(self, users, items, dim):
        super().__init__()
        # On the meta device, a weight has a shape but takes no memory.
        self.user = torch.nn.Embedding(users, dim, sparse=True, device="meta")
        self.item = torch.nn.Embedding(items, dim, sparse=True, device="meta")
        self.user.initial_std = self.item.initial_std = 0.1 / dim**0.5
        self.quality = torch.nn.Linear(dim, 1)

    def forward(self, pairs):
        user, item = self.user(pairs[:, 0]), self.item(pairs[:, 1])
        return 3 + (user * item).sum(1) + self.quality(item)[:, 0]


def ratings(count, users, items, seed):
    """Return pairs of a user and an item, and ratings with noise of standard deviation 0.3."""
    rng = np.random.default_rng(seed)
    pairs = rng.integers([users, items], size=(count, 2))
    user, item = pairs.T
    # Every id is an angle, and users like the items that point their way. Some items are also better than others.
    stars = 3 + np.cos(user - item) + np.sin(7 * item) + rng.normal(0, 0.3, count)
    return pairs, stars.astype(np.float32)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--users", type=int, default=2000)
    parser.add_argument("--items", type=int, default=200)
    parser.add_argument("--dim", type=int, default=16, help="numbers in each row")
    parser.add_argument("--ratings", type=int, default=100_000, help="training examples")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--batch-size", type=int, default=1024)
    parser.add_argument("--workers", type=int, default=0, help="worker processes; with 0, this process trains")
    parser.add_argument("--servers", type=int, default=1, help="server processes, if there are workers")
    parser.add_argument("--run", help="directory for snapshots and the result")
    options = parser.parse_args()

    torch.manual_seed(0)
    sizes = options.users, options.items
    result = ps.train(
        Recommender(*sizes, options.dim),
        ratings(options.ratings, *sizes, seed=0),
        validation=ratings(10_000, *sizes, seed=1),
        test=ratings(10_000, *sizes, seed=2),
        loss=torch.nn.MSELoss(),
        optimizer="adagrad",
        learning_rate=0.4 / options.dim**0.5,
        epochs=options.epochs,
        batch_size=options.batch_size,
        shards=4,
        workers=options.workers,
        servers=options.servers,
        run=options.run,
    )
    rows = [result.theta[f"{name}.weight.rows"] for name in ("user", "item")]
    print(f"{sum(map(len, rows)):,} stored rows, {sum(each.nbytes for each in rows) / 1e6:,.1f} MB")
    print(f"test rmse {result.metrics['test_rmse']:.2f}; always predicting the mean gives 1.04")

    items = np.arange(min(options.items, 10_000))
    stars = result.predict(np.column_stack([np.zeros_like(items), items]))
    print("the best items for user 0:", *np.argsort(-stars)[:5])


if __name__ == "__main__":
    main()
