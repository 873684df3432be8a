"""A job that a client resumes, and its result with and without interruptions."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from paramserver import Client
from paramserver.models.loading.access import Access
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import theta_sha256
from tests.support.jobs import make_job
from tests.support.server.in_process import Training, hash_parameters

#: Its steps are slow while the file `slow` exists, and fail while `fail` does.
MODEL = """
import pathlib, time
import numpy as np

class Model:
    def init(self, rng, batch):
        return {"w": rng.normal(size=6)}

    def loss_and_grad(self, params, batch):
        here = pathlib.Path(__file__).parent
        if (here / "fail").exists():
            raise ValueError("the model fails")
        if (here / "slow").exists():
            time.sleep(0.05)
        error = params["w"] - batch.y.mean()
        return float(error @ error), {"w": 2 * error}
""".lstrip()


def job_of(folder: Path, steps: int, servers: int = 1, **sections: dict[str, Any]) -> Job:
    if not (folder / "model.py").exists():
        (folder / "model.py").write_text(MODEL)
    server = {"servers": servers, "snapshot_every_s": 0.1} | sections.pop("server", {})
    base = {"data": {"shards": 2}, "train": {"steps": steps}, "optimizer": {"name": "adam"}}
    return make_job(task={"use": "model.py:Model"}, server=server, **base | sections).in_folder(folder)


def undisturbed(folder: Path, steps: int, **sections: dict[str, Any]) -> str:
    (folder / "slow").unlink(missing_ok=True)
    store = Training(job_of(folder, steps, **sections), Access.unrestricted(folder)).finish(None).controller.store
    assert store is not None
    return hash_parameters(store)


def finish(client: Client, state: str = "done") -> str:
    *_, last = client.watch()
    assert last.state == state, last.status.reason
    return theta_sha256(client.pull()[0])


def pushes(client: Client) -> int:
    return sum(worker.pushes for worker in client.status().workers)
