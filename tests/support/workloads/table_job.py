"""A job with embedding tables."""

from __future__ import annotations

from typing import Any

from paramserver.wire.job.schema import Job

SHARDS = 3


def make_job(task: str = "LogisticRows", **sections: Any) -> Job:
    base: dict[str, Any] = {
        "task": {"use": f"tests.support.workloads.sparse_tasks:{task}"},
        "data": {
            "source": "tests.support.workloads.sparse_tasks:words",
            "shards": SHARDS,
            "batch_size": 32,
            "batch_of": "shard",
        },
        "train": {"dtype": "float64", "steps": 12},
        "optimizer": {"name": "ftrl", "learning_rate": 0.5, "l1": 0.003},
    }
    return Job.from_dict(base | {name: base.get(name, {}) | section for name, section in sections.items()})
