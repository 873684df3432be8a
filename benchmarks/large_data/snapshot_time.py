"""Measures the share of the training time that snapshots of a large table take. Prints one line of JSON.

`python -m benchmarks.large_data.snapshot_time [--model-mb 1000] [--seconds 360]`. One server trains with the default
interval between snapshots. Only snapshots of the full table count, and the run continues until it has two of them.

Speed varies too much between runs, so the steps during a snapshot are compared with the steps around it. `pause_s` is
the delay of the slowest step, and `lost_s` is the delay of all steps together. `interval_s` is the time from the start
of one snapshot to the start of the next. `lost_share` is the mean of `lost_s` divided by that of `interval_s`.
"""

from __future__ import annotations

import argparse
import json
import signal
import tempfile
import time
from pathlib import Path

import numpy as np

from benchmarks.large_data.cluster import DEADLINE_S, MeasuredCluster
from benchmarks.large_data.large_model import WIDE, write_days
from benchmarks.large_data.snapshot_watcher import SeenSnapshot, SnapshotWatcher
from paramserver.training.directory.history import read_history

#: The job must not end before the measurement does.
EPOCHS = 100_000
#: Steps this close to a snapshot count as part of it, because the server may still be freeing memory and files.
MARGIN_S = 1.0
#: The normal duration of a step is measured for this long before and after a snapshot.
BASELINE_S = 15.0


def measure_snapshot(snapshot: SeenSnapshot, step_times: np.ndarray, is_normal: np.ndarray) -> dict[str, float]:
    """Return what a snapshot has cost.

    Args:
        snapshot: the snapshot.
        step_times: the monotonic times between steps, shape (steps + 1,).
        is_normal: whether each step is free of snapshots and table growth, shape (steps,).
    """
    durations = np.diff(step_times)
    step_s = durations[is_normal & steps_near(snapshot, step_times, MARGIN_S + BASELINE_S)].mean()
    delays = durations[steps_near(snapshot, step_times, MARGIN_S)] - step_s
    duration_s = snapshot.ended_at - snapshot.began_at
    return {"step_s": step_s, "pause_s": delays.max(), "duration_s": duration_s, "lost_s": delays.sum()}


def steps_near(snapshot: SeenSnapshot, step_times: np.ndarray, distance_s: float) -> np.ndarray:
    """Return whether each step overlaps a snapshot, or is within `distance_s` of it."""
    return (step_times[1:] > snapshot.began_at - distance_s) & (step_times[:-1] < snapshot.ended_at + distance_s)


def summarize(watcher: SnapshotWatcher, run: Path, keys: int) -> dict[str, object]:
    """Return the means over the snapshots of the full table, and the figures of each."""
    points, _ = read_history(run)
    step_times = watcher.training_began_at + np.array([point.seconds for point in points])
    is_normal = np.array([point.epoch >= 1 for point in points[:-1]])
    for snapshot in watcher.snapshots:
        is_normal &= ~steps_near(snapshot, step_times, MARGIN_S)
    snapshots = [each for each in watcher.with_rows(keys) if each.ended_at + MARGIN_S < step_times[-1]]
    costs = [measure_snapshot(snapshot, step_times, is_normal) for snapshot in snapshots]
    means = {name: np.mean([cost[name] for cost in costs]) for name in costs[0]}
    means["interval_s"] = np.diff([snapshot.began_at for snapshot in snapshots]).mean()
    means["lost_share"] = means["lost_s"] / means["interval_s"]
    return {
        **{name: round(value, 4) for name, value in means.items()},
        "snapshots": [{name: round(value, 3) for name, value in cost.items()} for cost in costs],
    }


def measure(base: Path, megabytes: int, seconds: float) -> dict[str, object]:
    """Train for at least `seconds`, and until there has been a whole interval between snapshots of the full table."""
    keys = WIDE.keys(megabytes)
    write_days(base, keys)
    with MeasuredCluster(base) as cluster:
        cluster.serve(servers=1, workers=1)
        client = cluster.start_training(WIDE.job("day1.svm", EPOCHS), base / "run")
        watcher = SnapshotWatcher(cluster)
        earliest_end = time.monotonic() + seconds

        def is_long_enough() -> bool:
            if client.has_ended():
                raise RuntimeError(f"the client has ended early:\n{client.log()[-3000:]}")
            watcher.poll()
            snapshots = watcher.with_rows(keys)
            if len(snapshots) < 2:
                return False
            return time.monotonic() > max(earliest_end, snapshots[1].ended_at + MARGIN_S + BASELINE_S)

        cluster.wait_until(is_long_enough, seconds + DEADLINE_S)
    return {"size_mb": megabytes, **summarize(watcher, base / "run", keys)}


def main() -> None:
    """Run the measurement and print it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model-mb", type=int, default=1000, help="size of the model")
    parser.add_argument("--seconds", type=float, default=360, help="minimum length of the run")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as folder:
        print(json.dumps(measure(Path(folder), options.model_mb, options.seconds)))


if __name__ == "__main__":
    main()
