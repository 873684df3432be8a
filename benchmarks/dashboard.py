"""Measures how much an open dashboard slows down a job with short rounds: `python -m benchmarks.dashboard --help`.

One job runs the whole time. The dashboard and its page are started and stopped again and again, in the order without,
with, with, without, so that a drift of the machine affects both alike. The time in which they start does not count.
To open the page in a browser, this needs `make setup WITH=browser`.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from bokeh.client.session import pull_session

from benchmarks.rounds import constant_job
from paramserver.client.progress.view import View
from paramserver.dashboard.process import run_dashboard
from paramserver.launch.local.cluster import LocalCluster
from paramserver.launch.local.processes import START_TIMEOUT_S
from paramserver.system.processes import start_command
from paramserver.training.client import Client

VIEWERS = {
    "browser": "Chromium draws the page on this machine, so it competes with the job for the cores",
    "session": "a process holds the page's session and draws nothing, as if the browser ran on another machine",
}

#: Pause before each measurement, in which the processes finish starting or ending.
SETTLE_S = 2.0


@contextmanager
def open_page(server: str, viewer: str) -> Iterator[None]:
    """Run the dashboard of a server, and keep its page open."""
    with run_dashboard(server) as link:
        if viewer == "browser":
            from benchmarks.browser import chromium

            with chromium() as browser:
                page = browser.new_page(viewport={"width": 1920, "height": 1080})
                page.goto(link)
                page.locator(".timeline").first.wait_for()
                yield
            return
        command = [sys.executable, "-m", "benchmarks.dashboard", "--hold", link]
        with start_command(command, stdout=subprocess.PIPE) as holder:
            try:
                if holder.stdout is None or not holder.stdout.readline():
                    raise RuntimeError(f"the page at {link} cannot be opened")
                yield
            finally:
                holder.kill()


def hold(link: str) -> None:
    """Receive the updates of a page until this process is killed."""
    session = pull_session(url=link)
    print("open", flush=True)
    session._loop_until_closed()


def round_ms(client: Client, seconds: float) -> float:
    """Return the mean duration of the rounds in the next seconds. A median would hide the rounds that a poll hits."""
    time.sleep(SETTLE_S)
    first = client.status()
    time.sleep(seconds)
    last = client.status()
    if last.state != "train":
        raise RuntimeError(f"the job is {last.state}: {last.reason}")
    return 1e3 * (last.seconds - first.seconds) / (View(last).step - View(first).step)


def main() -> None:
    """Print every measurement, the medians and their ratio."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.dashboard", description=__doc__)
    parser.add_argument("--viewer", choices=VIEWERS, default="session", help=str(VIEWERS))
    parser.add_argument("--pairs", type=int, default=10, help="number of measurements with and without the page")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each measurement")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--size", type=int, default=100_000, help="number of parameters; it sets the time of a round")
    parser.add_argument("--hold", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.hold:
        hold(given.hold)
        return
    print(f"viewer: {VIEWERS[given.viewer]}")
    job = constant_job(given.size, given.workers, train={"steps": 10**8}, server={"durability": "none"})
    times: dict[bool, list[float]] = {False: [], True: []}
    with LocalCluster(given.workers) as cluster, Client(cluster.address, START_TIMEOUT_S, cluster.check) as client:
        cluster.wait_for_workers(client)
        client.submit(job)
        while not View(client.status()).step:
            cluster.check()
            time.sleep(0.1)
        for pair in range(given.pairs):
            for is_open in (True, False) if pair % 2 else (False, True):
                with open_page(cluster.address, given.viewer) if is_open else nullcontext():
                    times[is_open].append(round_ms(client, given.seconds))
            print(f"without {times[False][-1]:.3f} ms, with {times[True][-1]:.3f} ms", flush=True)
    without, with_page = statistics.median(times[False]), statistics.median(times[True])
    ratios = [opened / closed for closed, opened in zip(times[False], times[True], strict=True)]
    print(f"median round: {without:.3f} ms without the page, {with_page:.3f} ms with it ({given.viewer})")
    print(f"ratio {with_page / without:.3f}; single pairs from {min(ratios):.3f} to {max(ratios):.3f}")


if __name__ == "__main__":
    main()
