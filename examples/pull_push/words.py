"""Word vectors by skip-gram with negative sampling (Mikolov et al., 2013). See docs/pull-push.md#rows-by-key."""

import sys

import numpy as np

import paramserver as ps

rank = int(sys.argv[1])
LABELS = np.float32([1, 0, 0, 0])


def batch(step):
    """Return 64 words, each with a neighbour and three random words. Neighbours share their tens digit."""
    rng = np.random.default_rng([rank, step])
    words = rng.integers(100, size=64)
    neighbours = words // 10 * 10 + rng.integers(10, size=64)
    return words, np.column_stack([neighbours, rng.integers(100, size=(64, 3))])


tables = {"in": ps.Table(16, scale=0.1), "out": ps.Table(16)}
with ps.connect("127.0.0.1:50051", "words", tables=tables, workers=2, rank=rank, steps=500, learning_rate=10) as server:
    for step in server.steps():
        words, contexts = batch(step)  # keys of the shapes (64,) and (64, 4)
        rows = server.pull(rows={"in": words, "out": contexts})
        u, v = rows["in"][:, None], rows["out"]  # (64, 1, 16) and (64, 4, 16)
        scores = (u * v).sum(2)
        loss = (np.logaddexp(0, scores) - LABELS * scores).sum() / len(words)
        error = (1 / (1 + np.exp(-scores)) - LABELS)[..., None] / len(words)
        server.push({"in": (words, (error * v).sum(1)), "out": (contexts, error * u)}, samples=len(words), loss=loss)
    vectors = server.pull(rows={"in": np.arange(100)})["in"]

nearest = np.argsort(np.linalg.norm(vectors - vectors[42], axis=1))[:10]
print("nearest to 42:", *sorted(nearest))
