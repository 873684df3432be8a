"""Several clients take turns on one server. Each gets the outcome and the parameters of its own job."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

from paramserver import Client, Job, JobFailed, train
from paramserver.client.connection.client import FINAL_STATES
from paramserver.models.loading.access import Access
from paramserver.server.app import OPTIONS, add_services
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.wire.tensors.layout import theta_sha256
from paramserver.wire.transport.grpc_channels import add_port, port_options
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.reconnect import work
from paramserver.worker.session import WorkerSession
from tests.support.jobs import make_job

DEADLINE_S = 30.0


def job(rate: float, steps: int = 40, **server: Any) -> Job:
    return make_job(
        data={"shards": 2, "batch_size": 0},
        train={"steps": steps, "dtype": "float64"},
        optimizer={"learning_rate": rate},
        server=server,
    )


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """Serve in a thread, with one worker; yield the address."""
    started: list[str] = []
    is_ready, is_over = threading.Event(), threading.Event()

    async def serve() -> None:
        server = grpc.aio.server(options=(*OPTIONS, *port_options()))
        port = add_port(server, "127.0.0.1:0")
        directory = StateDirectory(tmp_path / "state")
        jobs = JobManager(directory)
        add_services(server, jobs)
        await server.start()
        started.append(f"127.0.0.1:{port}")
        is_ready.set()
        worker = asyncio.create_task(
            work(
                lambda: started,
                WorkerSession(WorkerIdentity("w"), access=Access.unrestricted(tmp_path), transport="grpc"),
                10.0,
            )
        )
        await asyncio.to_thread(is_over.wait)
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)
        await server.stop(0.1)
        await jobs.close()
        directory.close()

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    assert is_ready.wait(DEADLINE_S)
    yield started[0]
    is_over.set()
    thread.join()


WARNS = """
import warnings
import numpy as np

class Mean:
    def init(self, rng, batch):
        return {"m": np.zeros(1, batch.y.dtype)}

    def loss_and_grad(self, params, batch):
        warnings.warn(f"{batch.n} rows are few")
        return 1.0, {"m": params["m"]}
"""


def test_model_warnings_are_reported_for_every_job_of_a_worker(
    address: str, tmp_path: Path, recwarn: pytest.WarningsRecorder
) -> None:
    (tmp_path / "mean.py").write_text(WARNS)
    np.savez(tmp_path / "data.npz", x=np.eye(5), y=np.zeros(5))
    for _ in range(2):
        result = train("mean.py:Mean", "data.npz", server=address, base=tmp_path, shards=2, steps=3, run=False)
        assert result.data is not None
        assert result.data.notes in (
            ("UserWarning (mean.py, line 10): 2 rows are few",),
            ("UserWarning (mean.py, line 10): 3 rows are few",),
        )
    assert "rows are few" in str(recwarn.pop(UserWarning).message), "the worker shows them too"


def learnt(wanted: Job, address: str) -> str:
    """Train a job; return the hash of the parameters."""
    with Client(address) as client:
        client.submit(wanted)
        assert list(client.watch())[-1].status.state == "done"
        return theta_sha256(client.pull()[0])


@pytest.mark.long
def test_every_client_of_a_sweep_gets_its_own_parameters(address: str) -> None:
    jobs = [job(rate) for rate in (0.05, 0.1, 0.2, 0.4, 0.6)]
    alone = [learnt(each, address) for each in jobs]
    assert len(set(alone)) == len(jobs)
    with ThreadPoolExecutor(len(jobs)) as threads:
        assert list(threads.map(learnt, jobs, [address] * len(jobs))) == alone


def test_a_client_whose_job_was_replaced_gets_its_result_and_controls_no_other_job(address: str) -> None:
    with Client(address) as first, Client(address) as second, Client(address) as stranger:
        ours = first.submit(job(0.1))
        points = [point for update in first.watch() for point in update.points]
        theta, version = first.pull()
        assert theta.keys() == stranger.pull()[0].keys()
        theirs = second.submit(job(0.2, steps=10**9))
        assert first.submit(job(0.1), job_id=ours) == ours
        assert [point for update in first.watch() for point in update.points] == points
        again, version_again = first.pull()
        assert (theta_sha256(again), version_again) == (theta_sha256(theta), version)
        for call in (first.stop, first.checkpoint):
            with pytest.raises(JobFailed, match=r"the job is done \("):
                call()
        # A client that names no job gets the current one.
        assert stranger.status().job_id == theirs
        assert stranger.status().state not in FINAL_STATES
        stranger.stop()


def test_a_client_sees_the_history_of_rounds_before_it_is_in_a_snapshot(address: str) -> None:
    with Client(address) as client:
        client.submit(job(0.1, steps=10**9, durability="log", snapshot_every_s=3600))
        for update in client.watch():
            if update.points and update.points[-1].step > 1:
                assert update.status.state == "train"
                break
        client.stop()
