"""The phases of the benchmark. Each returns its figures by name."""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable, Collection
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.large_data.large_table.load import DRAWS, SERVERS, Load
from benchmarks.large_data.large_table.servers import PhaseFailed, Servers

Figures = dict[str, Any]
Phase = Callable[[Servers], Figures]

PLAIN_STEPS = 500
#: The servers keep two snapshots, so a restart in a long job finds two.
SNAPSHOTS = 2


def growth(servers: Servers) -> Figures:
    """Fill the table."""
    servers.start_client("train")
    return _figures(servers, servers.wait_for_step(0), servers.wait_for_step(servers.load.filling_steps + 2))


def steps(servers: Servers) -> Figures:
    """Train while nothing else happens."""
    first = servers.steps()[-1].number + 20
    return _figures(servers, servers.wait_for_step(first), servers.wait_for_step(first + PLAIN_STEPS))


def snapshot(servers: Servers) -> Figures:
    """Write snapshots during training. Peaks are those of the worse one, and other figures are means."""
    runs = [_during(servers, "snapshot") for _ in range(SNAPSHOTS)]
    peaks = {name: max(run[name] for run in runs) for name in ("shares", "longest_step_s")}
    return {name: statistics.fmean(run[name] for run in runs) for name in runs[0]} | peaks


def read(servers: Servers) -> Figures:
    """Call `ps.read` during training."""
    return _during(servers, "read")


def follower(servers: Servers) -> Figures:
    """Kill the follower during a snapshot, and restart it."""
    return _kill_and_restart(servers, 1)


def coordinator(servers: Servers) -> Figures:
    """Kill the coordinator during a snapshot, and restart it."""
    return _kill_and_restart(servers, 0)


def exact(servers: Servers) -> Figures:
    """Compare a new snapshot with an independent count of each row's updates. This ends the training."""
    servers.run_client("snapshot")
    servers.kill_all()
    if not servers.run_client("is_exact").result:
        raise PhaseFailed("the snapshot does not have exactly the updates of its steps")
    return {"is_exact": True}


def extend(servers: Servers) -> Figures:
    """Finish a job, and run it again with more steps. `shares` covers both runs, with their last snapshots."""
    length = servers.load.filling_steps + 10
    first = servers.run_client("train", length)
    longer = servers.run_client("train", length + 50)
    return {
        "shares": _peak_shares(servers, first.began, longer.ended),
        "longest_step_s": max(_step_times(servers, servers.wait_for_step(length), longer.ended)),
        "next_step_s": servers.wait_for_step(length + 1) - longer.began,
    }


def eviction(servers: Servers) -> Figures:
    """Push new keys into a table that has reached `table_max_rows`."""
    load = servers.load
    servers.start_client("train")
    # A full table drops an eighth of its rows, so these steps include two evictions.
    last = load.filling_steps + load.row_count // 7 // DRAWS + 5
    figures = _figures(servers, servers.wait_for_step(load.filling_steps - 1), servers.wait_for_step(last))
    if (rows := servers.run_client("stored_rows").result) > load.row_count + SERVERS:
        raise PhaseFailed(f"the table has {rows:,} rows, but its limit is {load.row_count:,}")
    return figures


def best(servers: Servers) -> Figures:
    """Train through two validations, each of which has a new best score."""
    epoch = servers.load.epoch_steps
    servers.start("worker", "paramserver.cli", "work", "--server", ",".join(servers.addresses))
    servers.start_client("train_with_validation")
    figures = _figures(servers, servers.wait_for_step(epoch - 10), servers.wait_for_step(2 * epoch + epoch // 2))
    if (version := servers.run_client("best_version").result) < 2 * epoch:
        raise PhaseFailed(f"the best version is {version}, but the validation of version {2 * epoch} should be better")
    return figures


#: The phases of a group run in this order, on the same table.
GROUPS: list[list[Phase]] = [
    [growth, steps, snapshot, read, follower, coordinator, exact],
    [best],
    [extend],
    [eviction],
]
PHASES = [phase.__name__ for group in GROUPS for phase in group]


def measure(tree: Path, load: Load, names: Collection[str], limit_shares: float | None) -> dict[str, Figures]:
    """Run the named phases and those that they need, and return the figures by phase.

    A phase that fails has only the figure `failed`, with the reason. So have the later phases of its group.
    """
    names = _with_prerequisites(names)
    results: dict[str, Figures] = {}
    for group in GROUPS:
        if phases := [phase for phase in group if phase.__name__ in names]:
            with Servers(tree, load._replace(keys="new") if eviction in phases else load, limit_shares) as servers:
                results |= _run_group(servers, phases)
    return results


def _with_prerequisites(names: Collection[str]) -> set[str]:
    needed = set(names)
    if needed & {"follower", "coordinator"}:
        needed.add("snapshot")
    if needed & {phase.__name__ for phase in GROUPS[0]}:
        needed.add("growth")
    return needed


def _run_group(servers: Servers, phases: list[Phase]) -> dict[str, Figures]:
    results = {phase.__name__: {"failed": "an earlier phase has failed"} for phase in phases}
    for phase in phases:
        began = time.monotonic()
        try:
            results[phase.__name__] = phase(servers)
        except PhaseFailed as error:
            results[phase.__name__] = {"failed": str(error)}
            break
        finally:
            print(f"{phase.__name__} took {time.monotonic() - began:.0f} s", file=sys.stderr)
    return results


def _during(servers: Servers, action: str) -> Figures:
    """Run an action of `clients`, and return the figures of the training meanwhile."""
    read_before = servers.disk_read_bytes()
    reply = servers.run_client(action)
    servers.wait_for_step(servers.steps()[-1].number + 2)
    disk_read_mb = (servers.disk_read_bytes() - read_before) / 1e6
    return _figures(servers, reply.began, reply.ended) | {"disk_read_mb": disk_read_mb}


def _kill_and_restart(servers: Servers, number: int) -> Figures:
    """Return the time from the restart until a step has ended, and the memory from the kill until shortly after."""
    client = servers.start_client("snapshot")
    third_bytes = servers.load.table_mb * 1e6 / SERVERS / 3
    servers.wait_until(lambda: servers.unfinished_snapshot_bytes(number) > third_bytes or client.poll() == 0)
    if client.poll() == 0:
        raise PhaseFailed("the snapshot was complete before the kill: use a larger table")
    servers.kill("snapshot")
    servers.kill(f"server{number}")
    known = len(servers.steps()) - 1
    restarted = time.monotonic()
    servers.start_server(number)

    def first_repeated() -> int | None:
        pairs = enumerate(pairwise(servers.steps()[known:]), known + 1)
        return next((index for index, (before, step) in pairs if step.number <= before.number), None)

    servers.wait_until(first_repeated)
    index = first_repeated()
    assert index is not None
    servers.wait_until(lambda: len(servers.steps()) > index + 50)
    second, last = servers.steps()[index + 1], servers.steps()[index + 50]
    return {
        "shares": _peak_shares(servers, restarted, last.began),
        "survivor_shares": servers.peak_shares(1 - number, restarted, last.began),
        "longest_step_s": max(_step_times(servers, second.began, last.began)),
        "next_step_s": second.began - restarted,
    }


def _figures(servers: Servers, began: float, ended: float) -> Figures:
    times = _step_times(servers, began, ended)
    return {
        "shares": _peak_shares(servers, began, ended),
        "longest_step_s": max(times),
        "median_step_s": statistics.median(times),
        "steps_per_s": len(times) / sum(times),
        "duration_s": ended - began,
    }


def _step_times(servers: Servers, began: float, ended: float) -> list[float]:
    """Return the seconds of each step that overlaps with a period."""
    pairs = pairwise(step.began for step in servers.steps())
    return [end - start for start, end in pairs if end > began and start < ended]


def _peak_shares(servers: Servers, began: float, ended: float) -> float:
    return max(servers.peak_shares(number, began, ended) for number in range(SERVERS))
