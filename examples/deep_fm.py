"""Trains a DeepFM on a folder of daily Parquet files, and writes tomorrow's click probabilities next to their ids.

    pip install torch
    python examples/deep_fm.py clicks
    python examples/deep_fm.py clicks --workers 2 --servers 2

The script first generates a click log in the folder. Each worker reads only its share of a large log, and holds only
the embeddings of its batch. Source: Guo et al., "DeepFM" (2017), section 2.
"""

import argparse
from pathlib import Path

import numpy as np
import pyarrow as pa
import torch
from pyarrow import parquet

import paramserver as ps

IDS = ["user", "ad", "site"]
USERS, ADS, SITES = 2000, 200, 20
DAYS, ROWS_PER_DAY = 7, 20_000


class DeepFM(torch.nn.Module):
    """Adds a linear model, the products of all pairs of embeddings, and a small network on the same embeddings."""

    def __init__(self, ids, numbers=0, dim=8, hidden=64):
        super().__init__()
        # Keys are below 2**53, and differ between columns, so all columns share one table. On the meta device, it takes
        # no memory here. A row holds an id's linear weight, followed by its embedding.
        self.table = torch.nn.Embedding(2**53, 1 + dim, sparse=True, device="meta")
        self.table.initial_std = 0.01
        self.network = torch.nn.Sequential(
            torch.nn.Linear(ids * dim + numbers, hidden), torch.nn.ReLU(), torch.nn.Linear(hidden, 1)
        )

    def forward(self, keys, numbers=None):
        """Return the logit of a click, shape (n,), for int64 keys of shape (n, ids)."""
        rows = self.table(keys)
        weights, embeddings = rows[..., 0], rows[..., 1:]
        pairs = (embeddings.sum(1).square() - embeddings.square().sum(1)).sum(1) / 2
        inputs = embeddings.flatten(1) if numbers is None else torch.cat([embeddings.flatten(1), numbers], dim=1)
        return weights.sum(1) + pairs + self.network(inputs)[:, 0]


def day_of_clicks(day):
    """Return the requests of one day. A click is likelier if the ids of user and ad are close as angles."""
    rng = np.random.default_rng(day)
    user, ad, site = rng.integers([USERS, ADS, SITES], size=(ROWS_PER_DAY, 3)).T
    position = rng.random(ROWS_PER_DAY)
    logit = 2 * np.cos(user - ad) + np.sin(7 * ad) + np.sin(site) / 2 - position - 1
    return pa.table(
        {
            "request": day * ROWS_PER_DAY + np.arange(ROWS_PER_DAY),
            "user": 10**12 + user,
            "ad": [f"ad{number}" for number in ad],
            "site": site,
            "position": position,
            "clicked": rng.random(ROWS_PER_DAY) < 1 / (1 + np.exp(-logit)),
        }
    )


def write_log(folder):
    (folder / "train").mkdir(parents=True, exist_ok=True)
    for day in range(1, DAYS + 1):
        parquet.write_table(day_of_clicks(day), folder / "train" / f"2026-03-{day:02}.parquet")
    parquet.write_table(day_of_clicks(DAYS + 1), folder / "today.parquet")
    parquet.write_table(day_of_clicks(DAYS + 2).drop_columns("clicked"), folder / "tomorrow.parquet")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="gets the generated log and the predictions")
    parser.add_argument("--workers", type=int, default=0, help="worker processes; with 0, this process trains")
    parser.add_argument("--servers", type=int, default=1, help="server processes, if there are workers")
    options = parser.parse_args()
    folder = options.folder
    write_log(folder)

    torch.manual_seed(0)
    result = ps.train(
        DeepFM(len(IDS), numbers=1),
        folder / "train",
        validation=folder / "today.parquet",
        label="clicked",
        hash=IDS,
        ignore=["request"],
        loss=torch.nn.BCEWithLogitsLoss(),
        optimizer="adagrad",
        learning_rate=0.1,
        epochs=3,
        batch_size=1024,
        # One shard per process is fastest, but the result then depends on --workers. Use a constant to avoid that.
        shards=max(1, options.workers),
        workers=options.workers,
        servers=options.servers,
    )
    scores = result.model.evaluate(folder / "today.parquet")
    print(f"today: log loss {scores['log_loss']:.3f}, auc {scores['auc']:.3f}")

    out = folder / "predictions.parquet"
    count = result.write_predictions(folder / "tomorrow.parquet", out, copy=["request"], probabilities=True)
    print(f"{out}: {count:,} predictions, such as {parquet.read_table(out).slice(0, 1).to_pylist()[0]}")

    keys, rows = result.theta["table.weight.keys"], result.theta["table.weight.rows"]
    [embedding] = rows[keys == ps.hash_keys("ad", ["ad7"]), 1:]
    print("the embedding of ad7:", embedding.round(2))


if __name__ == "__main__":
    main()
