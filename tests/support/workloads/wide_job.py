"""A job whose θ is large enough to travel through shared memory."""

from __future__ import annotations

from typing import Any

import numpy as np

from paramserver.models.model import Params

#: θ is cut at 65,536, in the middle of the one tensor.
SIZE = 100_000


class Wide:
    """A task whose gradient depends on θ everywhere, and on the shard."""

    def init(self, rng: np.random.Generator, _batch: Any) -> Params:
        return {"w": rng.normal(size=SIZE)}

    def loss_and_grad(self, params: Params, batch: Any) -> tuple[float, Params]:
        return 0.0, {"w": np.sin(params["w"]) + batch.y.mean()}


def make_job(**tables: Any) -> dict[str, Any]:
    job = {
        "task": {"use": f"{__name__}:Wide"},
        "data": {"source": "builtin:linear", "shards": 2, "batch_size": 8, "batch_of": "shard"},
        "train": {"steps": 6, "dtype": "float32"},
        "optimizer": {"name": "sgd", "learning_rate": 0.1, "momentum": 0.9},
    }
    return {name: {**job.get(name, {}), **tables.get(name, {})} for name in {**job, **tables}}
