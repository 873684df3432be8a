"""The animated `paramserver demo`: each mode in turn with a slow worker, then a run in which a worker is killed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Self

from paramserver.client.connection.client import ENDED, Client, Point, Update
from paramserver.client.connection.status import Status
from paramserver.lab.demo import paced
from paramserver.lab.demo.regression import RATE, STEPS, DemoResult, compare, demo_job
from paramserver.launch.local.cluster import LocalCluster, check_counts
from paramserver.server.controller.timeline import Span
from paramserver.system.processes import kill
from paramserver.wire.errors import JobFailed
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array

#: Seconds per step for a fast worker and for the slow one, and the seconds that each mode runs for.
STEP_S, SLOW_STEP_S, SCENE_S = 0.4, 1.2, 6.0

#: Steps that a worker may be ahead in mode ssp.
STALENESS = 2

#: Steps are short in the last run, because the exact solution needs hundreds of them. Together, they still take
#: twice as long as the killed worker lives.
_SHORT_STEP_S, _KILL_AFTER_S, _LAST_SCENE_S = 0.008, 1.5, 6.0

#: Draws the current frame.
Draw = Callable[["Frame"], None]

#: Prints a text, and returns a context in which the frames of a training can be drawn.
Stage = Callable[[str], AbstractContextManager[Draw]]


class Frame(NamedTuple):
    """One frame of the animation. Times are in seconds since training began."""

    status: Status
    #: New points of the history.
    points: Sequence[Point]
    #: The (start, end) intervals in which each worker computed, in order. The last one may still be in progress.
    computed: dict[str, list[tuple[float, float]]]
    #: When workers died.
    died: dict[str, float]
    theta: Mapping[str, Array]
    #: How long the training will probably take.
    expected_s: float

    @classmethod
    def of(cls, update: Update, timeline: Iterable[Span], theta: Mapping[str, Array], expected_s: float) -> Self:
        """Return the frame of an update; `timeline` may be a little newer."""
        status = update.status
        now = status.seconds
        died = {worker.name: now - worker.activity_s for worker in status.left if worker.state == "died"}
        computed: dict[str, list[tuple[float, float]]] = {worker.name: [] for worker in status.workers}
        for span in timeline:
            computed.setdefault(span.worker, []).append((span.start, span.end))
        for worker in status.workers:
            times, start = computed[worker.name], now - worker.activity_s
            if status.state == "train" and worker.activity == "computes" and (not times or start >= times[-1][1]):
                times.append((start, now))
        return cls(status, update.points, dict(sorted(computed.items())), died, theta, expected_s)


def waited_share(frame: Frame, workers: Sequence[str]) -> float:
    """Return the share of the time in which workers did not compute."""
    total_s = frame.status.seconds * len(workers)
    computed_s = sum(overlap(frame.computed[name], 0.0, frame.status.seconds) for name in workers)
    return max(0.0, 1 - computed_s / total_s) if total_s else 0.0


def overlap(times: Iterable[tuple[float, float]], start: float, end: float) -> float:
    """Return how many seconds of the intervals `times` lie between `start` and `end`."""
    return sum(max(0.0, min(last, end) - max(first, start)) for first, last in times)


class ModeResult(NamedTuple):
    """What one mode has achieved in `SCENE_S` seconds."""

    mode: str
    #: Number of gradients from all workers.
    gradients: int
    loss: float
    #: Share of the time in which the fast workers waited.
    waited: float


def run_show(workers: int, servers: int, stage: Stage) -> tuple[list[ModeResult], DemoResult]:
    """Train in every mode for some seconds, then kill a worker in a training that ends at the exact solution.

    Args:
        workers: number of worker processes, at least 2. The last one is slow.
        servers: number of server processes.
        stage: shows the trainings.

    Raises:
        RequestError: if a number of processes is wrong.
        JobFailed: if training fails.
    """
    check_counts(workers, servers)
    slow, victim = f"worker-{workers - 1}", f"worker-{workers - 2}"
    modes = []
    # The killed worker stays dead.
    with LocalCluster(workers, restarts=0, servers=servers) as cluster, Client(cluster.address) as client:
        cluster.wait_for_workers(client)
        for number, (mode, text) in enumerate(_modes(slow).items(), 1):
            # Without rounds, each gradient changes the parameters separately.
            rate = RATE if mode == "sync" else RATE / workers
            pace = {"seconds": STEP_S, "slow_worker": workers - 1, "slow_seconds": SLOW_STEP_S}
            job = _job(workers, servers, mode, rate, 10**6, SCENE_S, **pace)
            with stage(f"{number}. {text}") as draw:
                for frame in _train(client, job, cluster.check, SCENE_S):
                    # The last steps are cut off when the job ends, so the final status does not say who was computing.
                    if frame.status.state not in ENDED:
                        draw(frame)
                        last = frame
            fast = [name for name in last.computed if name != slow]
            modes.append(ModeResult(mode, sum(frame.status.clock), frame.status.loss, waited_share(last, fast)))
        history: list[Point] = []
        text = (
            f"4. A crash: {victim} is killed during training (kill -9), and another worker takes over its data. The "
            "mode is sync again, but now all workers are fast, and a step takes a few milliseconds."
        )
        job = _job(workers, servers, "sync", RATE, STEPS, 0.0, seconds=_SHORT_STEP_S)
        with stage(text) as draw:
            for frame in _train(client, job, cluster.check, _LAST_SCENE_S):
                if frame.status.state not in ENDED:
                    draw(frame)
                history += frame.points
                if frame.status.seconds >= _KILL_AFTER_S and victim in (pids := cluster.pids()):
                    kill(pids[victim])
        theta, _ = client.pull()
    return modes, compare(theta, history)


def _modes(slow: str) -> dict[str, str]:
    return {
        "sync": f"Mode sync: all workers take each step together, so the others wait for {slow}.",
        "ssp": f"Mode ssp: fast workers wait only if they are more than {STALENESS} steps ahead of the slowest.",
        "async": f"Mode async: no worker waits. While {slow} computes, the others keep updating the parameters.",
    }


def _train(client: Client, job: Job, check: Callable[[], None], seconds: float) -> Iterator[Frame]:
    """Train a job and yield what happens, several times a second; `seconds` is how long it will probably take."""
    client.submit(job)
    for update in client.watch(check):
        is_training = update.status.state not in ("statistics", "initialise")
        theta = client.pull()[0] if is_training else {}
        yield Frame.of(update, client.timeline(), theta, seconds)
    if update.status.state != "done":
        raise JobFailed(update.status.reason)


def _job(workers: int, servers: int, mode: str, rate: float, steps: int, max_seconds: float, **pace: float) -> Job:
    """Return a linear regression with one shard for each worker. A worker uses its whole shard in every step."""
    return demo_job(
        servers=servers,
        task={"use": paced.USE, "options": pace},
        data={"shards": workers},
        train={"mode": mode, "steps": steps, "staleness": STALENESS},
        optimizer={"learning_rate": rate},
        stop={"max_seconds": max_seconds},
        # Otherwise the server would move the slow worker's shard, and sync would not show any waiting.
        server={"balance": "processes"},
    )
