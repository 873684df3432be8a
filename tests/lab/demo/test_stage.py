import io

import numpy as np
import pytest
from rich.console import Console

from paramserver.client.connection.status import Status
from paramserver.lab.demo.show import Frame
from paramserver.lab.demo.stage import stage
from paramserver.v1 import paramserver_pb2 as pb


@pytest.mark.parametrize("columns", [80, 160])
def test_each_worker_has_a_line_that_says_when_it_computed_and_what_it_does_now(columns: int) -> None:
    status = pb.StatusResponse(
        state=pb.JOB_STATE_TRAIN,
        seconds=10.0,
        workers=[
            pb.WorkerStatus(
                name="worker-0",
                state=pb.WORKER_STATE_READY,
                activity=pb.WORKER_ACTIVITY_WAITS,
                waits_for=["worker-1"],
                shards=[0],
            ),
            pb.WorkerStatus(
                name="worker-1", state=pb.WORKER_STATE_READY, activity=pb.WORKER_ACTIVITY_COMPUTES, shards=[1, 2]
            ),
        ],
    )
    computed = {"worker-0": [(0.0, 5.0)], "worker-1": [(0.0, 10.0)], "worker-2": [(0.0, 2.5)]}
    theta = {"w": np.array([2.0]), "b": np.array([-1.0])}
    out = io.StringIO()
    with stage(Console(file=out, width=columns), "A title") as draw:
        draw(Frame(Status(status), [], computed, {"worker-2": 2.5}, theta, 10.0))
    title, *workers, line = filter(None, out.getvalue().splitlines())
    assert title == "A title"
    assert [row.split()[0] for row in workers] == list(computed)
    assert [row.split(maxsplit=2)[2].strip() for row in workers] == ["waits for worker-1", "has 2 data parts", "killed"]
    waits, computes, killed = (row.split()[1] for row in workers)
    assert set(computes) == {"█"}
    assert waits.count("█") == pytest.approx(len(computes) / 2, abs=1)
    assert waits.count("·") == pytest.approx(len(computes) / 2, abs=1)
    assert len(killed) == pytest.approx(len(computes) / 4, abs=1)
    assert line.strip() == "after 10.0 s: y = 2.000 x - 1.000"
    assert max(map(len, workers)) <= columns
