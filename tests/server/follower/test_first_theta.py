"""If the first θ is sent twice, all servers and workers use the second one."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import PeerGone
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.program import program_job
from paramserver.wire.tensors.layout import GRID
from paramserver.worker import program_session
from paramserver.worker.exchange import servers as worker_servers
from paramserver.worker.exchange.initial import send_initial
from tests.support.processes.cluster import Cluster
from tests.support.processes.manual_worker import ManualWorker
from tests.support.processes.servers import Servers, partitioned
from tests.support.server import engine
from tests.support.workloads.regression import job

FIRST = np.array([1.0, 2.0, 3.0, 4.0])
SECOND = 10 * FIRST


def interrupt_first_theta(monkeypatch: pytest.MonkeyPatch, reached: int) -> None:
    """Make a program send other values to only one server, and then lose its connections, once."""

    async def discard(*_message: object) -> None:
        pass

    async def send_to_one(
        servers: worker_servers.Servers, assignment: Any, job: Any, tables: Any, init: Any, **keywords: Any
    ) -> None:
        monkeypatch.setattr(program_session, "send_initial", send_initial)
        streams = [server.stream for server in servers]
        monkeypatch.setattr(streams[1 - reached], "send", discard)
        await send_initial(servers, assignment, job, tables, {"w": init["w"] + 100}, **keywords)
        # The server answers this pull once it has its part.
        await streams[reached].send(pb.TrainRequest(pull=pb.PullWork(number=1)))
        while (received := await streams[reached].receive()) and not received[0].work.last:
            pass
        raise PeerGone("the test has ended the streams")

    monkeypatch.setattr(program_session, "send_initial", send_to_one)


@pytest.mark.ci
@pytest.mark.parametrize("reached", [0, 1], ids=["coordinator", "follower"])
def test_a_rank_in_shared_memory_trains_on_the_second_theta(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, reached: int
) -> None:
    servers = Servers(cluster, 2)
    interrupt_first_theta(monkeypatch, reached)
    init = np.arange(4.0 * GRID)
    settings: dict[str, Any] = {"init": {"w": init}, "workers": 1, "rank": 0, "steps": 5, "learning_rate": 0.5}
    with ps.connect(servers.addresses, "halve", **settings) as server:
        for step in server.steps():
            theta = server.pull()["w"]
            assert np.array_equal(theta, init / 2**step)
            server.push({"w": theta})
        assert np.array_equal(server.pull()["w"], init / 2**5)
    assert program_session.send_initial is send_initial  # type: ignore[attr-defined]
    assert "has the wrong θ" not in caplog.text


def ask_for_first_theta(cluster: Cluster) -> tuple[Servers, ManualWorker, int]:
    """Return two servers, a worker that they have asked for the first θ, and the term of its lease."""
    servers = Servers(cluster, 2)
    worker = ManualWorker(servers, "first")
    servers.coordinator.submit(
        partitioned(job(data__shards=1, data__batch_size=0, train__steps=2, train__dtype="float64"), 2)
    )
    return servers, worker, worker.send_statistics()


@pytest.mark.ci
def test_training_begins_only_when_all_servers_have_the_same_workers_theta(cluster: Cluster) -> None:
    servers, first, first_term = ask_for_first_theta(cluster)
    first.send_initial(1, first_term, FIRST[2:])
    assert first.fetch(pb.Work()).tolist() == [3.0, 4.0]
    first.main.close()
    servers.coordinator.when(lambda status: not status.workers)

    second = ManualWorker(servers, "second")
    second.main.pull()
    (assignment,) = second.main.work()[0].assignments
    second.send_initial(0, assignment.term, SECOND[:2])
    second.main.pull()
    # The coordinator refuses this at once. If it had answered the pull, that work would arrive first.
    second.main.send(pull_rows=pb.PullRows(term=first_term))
    second.main.expect("refusal")

    second.send_initial(1, assignment.term, SECOND[2:])
    work, values = second.main.work()
    assert [*np.frombuffer(values), *second.fetch(work)] == SECOND.tolist()

    # The first worker's message arrives late.
    first.send_initial(1, first_term, FIRST[2:])
    assert first.fetch(work, number=1).tolist() == [30.0, 40.0]
    first.other.close()
    second.close()


@pytest.mark.ci
def test_a_job_fails_if_a_follower_replaces_its_part_after_training_has_begun(cluster: Cluster) -> None:
    servers, worker, term = ask_for_first_theta(cluster)
    worker.send_initial(1, term, FIRST[2:])
    worker.send_initial(0, term, FIRST[:2])
    worker.main.pull()
    worker.main.work()
    worker.send_initial(1, term + 1, SECOND[2:])
    status = servers.coordinator.finish()
    assert (status.state, "replaced the first parameters" in status.reason) == ("failed", True)
    worker.close()


def test_a_later_sender_of_the_first_theta_has_a_higher_term_even_if_its_lease_is_older() -> None:
    ranks = engine.Cluster()
    ranks.engine = Engine(program_job({"w": (4,)}, {}, 2, True, {"mode": "async"}), BUILT_IN)
    for rank in (0, 1):
        ranks.feed(ev.Joined(f"rank {rank}", frozenset([rank])))
    ranks.feed(ev.Pulled("rank 1"))
    ranks.feed(ev.Pulled("rank 0"))
    _, (first,) = ranks.granted["rank 1"]
    assert first.term > ranks.engine.shards[0].term
    ranks.feed(ev.Left("rank 1", "it died"))
    _, (second,) = ranks.granted["rank 0"]
    assert first.kind == second.kind == ev.Kind.INITIAL
    assert second.term > first.term
    ranks.finish("rank 0")
    assert ranks.engine.phase == "train"
