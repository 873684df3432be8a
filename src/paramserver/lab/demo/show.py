"""The animated `paramserver demo`: each mode in turn with a slow worker, then a run in which a worker is killed."""

from __future__ import annotations

from statistics import mean

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table

from paramserver.client.connection.updates import Point
from paramserver.client.progress.live import workers_table
from paramserver.client.progress.view import View
from paramserver.lab.demo import paced
from paramserver.lab.demo.regression import LEARNING_RATE, STEPS, compare, demo_job, exact_line, print_demo
from paramserver.launch.local.cluster import LocalCluster, check_counts
from paramserver.system.processes import kill
from paramserver.training.client import Client
from paramserver.wire.errors import JobFailed
from paramserver.wire.job.schema import Job

#: Seconds per step of a fast worker.
STEP_S = 0.4
#: Seconds per step of the slow worker.
SLOW_STEP_S = 1.2
#: Seconds for which each mode runs.
MODE_DURATION_S = 6.0

#: Steps that a worker may be ahead in mode ssp.
STALENESS = 2

#: Steps are short in the last run, because the exact solution needs hundreds of them.
_SHORT_STEP_S = 0.008
#: A worker is killed after this time, which is less than half of the last run.
_KILL_AFTER_S = 1.5


def show_demo(workers: int) -> None:
    """Train in every mode for some seconds, then kill a worker in a run that ends at the exact solution.

    Args:
        workers: number of worker processes, at least 2. The last one is slow.

    Raises:
        RequestError: if a number of processes is wrong.
        JobFailed: if training fails.
    """
    check_counts(workers)
    console = Console(highlight=False)
    slow = f"worker-{workers - 1}"
    victim = f"worker-{workers - 2}"
    console.print(_introduction(workers, slow))
    table = Table(box=None, padding=(0, 3, 0, 1), header_style="dim")
    table.add_column("mode")
    for heading in ("pushes", "loss", "fast workers waited"):
        table.add_column(heading, justify="right")
    # Disable restarts, so that the killed worker stays dead.
    with LocalCluster(workers, restarts=0) as cluster, Client(cluster.address) as client:
        cluster.wait_for_workers(client)
        for number, (mode, text) in enumerate(_modes(slow).items(), 1):
            console.print(f"\n[bold]{number}. {text}")
            pace = {"seconds": STEP_S, "slow_worker": workers - 1, "slow_seconds": SLOW_STEP_S}
            # The time limit ends the job so long before its last step that nobody waits in async.
            job = _job(workers, mode, STEPS, MODE_DURATION_S, **pace)
            shown, view, _ = _train(console, cluster, client, job)
            waited = mean(row.waiting_share for row in shown.rows if row.worker.name != slow)
            loss = "–" if view.loss is None else f"{view.loss:.4f}"
            table.add_row(mode, str(_pushes(view)), loss, f"{waited:.0%} of the time")
        console.print(f"\n[bold]Each mode after {MODE_DURATION_S:g} s (the loss is the error: lower is better)", table)
        console.print("Here, the slow worker kept its shard. Normally, a faster one could take it.")
        console.print(
            f"\n[bold]4. A crash: {victim} is killed during training (kill -9). The server then deals out the shards "
            "again. The mode is sync, no worker is slow, and the steps are much shorter."
        )
        job = _job(workers, "sync", STEPS, 0.0, seconds=_SHORT_STEP_S)
        _, _, history = _train(console, cluster, client, job, victim)
        theta, _ = client.pull()
    console.print("\n[bold]The result after a worker was killed, compared with the exact solution")
    print_demo(compare(theta, history))
    console.print("\nREADME.md shows how to train your own model.")


def _introduction(workers: int, slow: str) -> str:
    """Say what a parameter server is, what is about to happen, and how to read the live view."""
    line = exact_line()
    return (
        "A parameter server trains one model on several computers. The server holds the parameters of the model, and "
        "each worker holds a part of the data (a shard). In every step, a worker gets the parameters, computes how "
        "they should change to fit its data better (the gradient), and pushes this to the server.\n\n"
        f"Here, the model is a line, fitted to 1000 points. The exact solution is y = {line['w']:.3f} x + "
        f"{line['b']:.3f}. A server and {workers} workers now start as processes on this computer, which takes a few "
        f"seconds. A step takes {STEP_S:g} s, but {slow} is slow and needs {SLOW_STEP_S:g} s.\n\n"
        'In the tables below, the column "now" shows whether a worker [green]computes[/] or [yellow]waits[/], and '
        '"time" shows for how long. "waited" is the share of its time that it has spent waiting. Workers, shards and '
        "steps are numbered from 0."
    )


def _modes(slow: str) -> dict[str, str]:
    return {
        "sync": f"Mode sync: all workers take each step together, so the others wait for {slow}.",
        "ssp": (
            f"Mode ssp (stale synchronous parallel): fast workers wait once they are {STALENESS + 1} steps "
            "ahead of the slowest."
        ),
        "async": f"Mode async: no worker waits. While {slow} computes, the others keep updating the parameters.",
    }


def _train(
    console: Console, cluster: LocalCluster, client: Client, job: Job, victim: str = ""
) -> tuple[View, View, list[Point]]:
    """Show a job while it trains, and kill the worker `victim`.

    Returns:
        The view that stays on the screen, the view of the finished job, and its history.
    """
    client.submit(job, name="demo")
    history: list[Point] = []
    views: list[View] = []
    with Live(console=console, refresh_per_second=8) as live:
        for update in client.watch(check=cluster.check):
            history += update.points
            # `status.reason` is set once training ends. All workers then wait for the final loss, in every mode.
            if update.state == "train" and not update.status.reason:
                views.append(View(update.status))
                live.update(_picture(views[-1]))
            if update.seconds >= _KILL_AFTER_S and victim in (pids := cluster.pids()):
                kill(pids[victim])
        final = View(update.status)
        # Even in sync, nobody waits at the start of a step. So keep the last moment at which the most workers waited.
        shown = final if victim else max(reversed(views), key=_waiting_and_computing, default=final)
        live.update(_picture(shown))
    if not console.is_terminal:
        # Add the final newline, which Rich omits.
        console.print()
    if update.state != "done":
        raise JobFailed(update.status.reason)
    return shown, final, history


def _waiting_and_computing(view: View) -> tuple[int, int]:
    activities = [row.worker.activity for row in view.rows]
    return activities.count("waits"), activities.count("computes")


def _pushes(view: View) -> int:
    return sum(worker.pushes for worker in (*view.status.workers, *view.dead))


def _picture(view: View) -> Group:
    """Return the workers and their speed. It counts pushes, because a job's step is that of its slowest worker."""
    seconds = view.status.seconds
    pushes = _pushes(view)
    return Group(workers_table(view), f"{pushes} pushes in {seconds:.1f} s: {pushes / (seconds or 1):.1f} per second")


def _job(workers: int, mode: str, steps: int, max_seconds: float, **pace: float) -> Job:
    """Return a linear regression with one shard for each worker. A worker uses its whole shard in every step."""
    return demo_job(
        task={"use": paced.USE, "options": pace},
        data={"shards": workers},
        train={"mode": mode, "steps": steps, "staleness": STALENESS},
        optimizer={"learning_rate": LEARNING_RATE},
        stop={"max_seconds": max_seconds},
        # Otherwise the server would move the slow worker's shard, and sync would not show any waiting.
        server={"balance": "processes"},
    )
