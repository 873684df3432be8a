"""Trains a model that is larger than the memory of any container.

`make large-model`, or `python -m benchmarks.large_data.model_containers [--model-mb 2000]`. It needs Docker, and disk
space for fifteen times the model. A reference run trains on one server without a limit. The same job then trains on
four limited servers, one of which is killed and restarted. The job is stopped, and continues on five empty servers.
The model then predicts, and learns another day. Exit status 0: the limits are enforced, no container runs out of
memory, the hash and the predictions are those of the reference, and the next day loses no rows.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from safetensors import safe_open

from benchmarks.large_data.compose import Compose, check_limit, print_usages
from benchmarks.large_data.container_cluster import ContainerCluster
from benchmarks.large_data.large_model import SAMPLE_ROWS, VALIDATION, WIDE, write_days
from benchmarks.large_data.table import MB, size_mb
from benchmarks.page import environment

FILES = ("docker-compose.yml", "benchmarks/large_data/model_containers.yml")
WORKERS = 2
#: The exit status of a client whose job was stopped.
STOPPED = 1


def require(condition: object, failure: str) -> None:
    """Exit with the message `failure` unless the condition holds."""
    if not condition:
        raise SystemExit(f"FAIL: {failure}")


def read_result(run: Path) -> Any:
    """Return the content of a run's `result.json`."""
    return json.loads((run / "result.json").read_bytes())


def history(run: Path) -> list[dict[str, Any]]:
    """Return the complete lines of a history that the client may be writing."""
    try:
        lines = (run / "history.jsonl").read_bytes().split(b"\n")
    except FileNotFoundError:
        return []
    return [json.loads(line) for line in lines[:-1]]


def last_step(run: Path) -> int:
    """Return the latest step in a run's history."""
    return max((entry["step"] for entry in history(run)), default=0)


def table_rows(run: Path) -> dict[str, int]:
    """Return the number of rows in each table of a saved model, without loading it."""
    with safe_open(run / "theta.safetensors", "numpy") as file:
        names = file.keys()
        return {name: file.get_slice(name).get_shape()[0] for name in names if name.endswith("keys")}


def train_reference(cluster: ContainerCluster, runs: Path) -> None:
    """Train on one server without a memory limit."""
    cluster.serve(servers=1, workers=WORKERS, server_memory_mb=0)
    cluster.finish(cluster.start_training("client", "day1.toml", "runs/reference"))
    cluster.remove_all()
    result = read_result(runs / "reference")
    # The hash is that of the best parameters. If they were early ones, it would say nothing about the later steps.
    require(result["best"]["step"] == result["steps"], "the best parameters of the reference are not its last ones")


def train_and_interrupt(cluster: ContainerCluster, run: Path, servers: int, server_memory_mb: int) -> int:
    """Train, kill and restart a server, and stop the job. Return the number of finished steps.

    The workers are paused while a command runs, so that the job cannot end meanwhile.
    """

    def wait_for_next_step() -> None:
        step = last_step(run)
        cluster.wait_until(lambda: last_step(run) > step)

    cluster.serve(servers, WORKERS, server_memory_mb)
    client = cluster.start_training("client", "day1.toml", "runs/day1")
    # The first validation follows the first epoch, so the tables are full.
    cluster.wait_until(lambda: any("validation" in entry for entry in history(run)))
    with cluster.workers_paused():
        cluster.command("checkpoint")
    wait_for_next_step()
    cluster.kill_and_restart(cluster.servers[-1])
    print(f"The last server was killed after step {last_step(run)}.", flush=True)
    wait_for_next_step()
    with cluster.workers_paused():
        status = cluster.status()
        require(status["step"] < status["steps"], "the job has ended too early, so raise --epochs")
        cluster.command("stop")
    cluster.finish(client, exit_status=STOPPED)
    require(read_result(run)["status"] == "stopped", "the job was not stopped")
    cluster.remove_all()
    steps = int(read_result(run)["steps"])
    print(f"The job was stopped after step {steps} of {status['steps']}.", flush=True)
    return steps


def continue_training(cluster: ContainerCluster, runs: Path, stopped_at: int) -> None:
    """Finish the stopped job on the cluster's empty servers, and compare it with the reference."""
    cluster.finish(cluster.start_training("client", "day1.toml", "runs/day1"))
    status = cluster.status()
    # The workers are new, so their pushes show how many steps these servers have made.
    pushes = sum(worker["pushes"] for worker in status["workers"] + status["left"])
    first_step = status["steps"] - pushes // len(status["shards"])
    print(f"The job has continued after step {first_step}.")
    require(first_step == stopped_at, f"the job has continued after step {first_step} instead of {stopped_at}")
    actual, expected = (read_result(runs / name)["theta_sha256"] for name in ("day1", "reference"))
    print(f"Hash:      {actual}\nReference: {expected}", flush=True)
    require(actual == expected, "the hashes differ")


def predict(cluster: ContainerCluster, runs: Path, name: str) -> list[str]:
    """Return the lines with the probabilities that a run predicts for the next day."""
    command = f"predict runs/{name} folder/day2.svm --probabilities --out runs/{name}.csv"
    cluster.finish(cluster.start(f"predict-{name}", "client", command))
    return (runs / f"{name}.csv").read_text(encoding="utf-8").splitlines()[1:]


def use_model(cluster: ContainerCluster, runs: Path) -> None:
    """Predict with the model, and train it for another day."""
    predictions = predict(cluster, runs, "day1")
    require(len(predictions) == SAMPLE_ROWS, f"there are {len(predictions)} predictions for {SAMPLE_ROWS} rows")
    require(predictions == predict(cluster, runs, "reference"), "the predictions differ from those of the reference")
    cluster.finish(cluster.start_training("client-next-day", "day2.toml", "runs/day2"))
    before = table_rows(runs / "day1")
    after = table_rows(runs / "day2")
    print(f"The model has {size_mb(runs / 'day1/theta.safetensors'):,.0f} MB. Rows: {before}, and next day: {after}.")
    require(before and all(after[name] >= rows for name, rows in before.items()), "the next day has lost rows")


def run_scenario(cluster: ContainerCluster, runs: Path, options: argparse.Namespace) -> None:
    """Run all stages, and exit at the first failure."""
    began = time.monotonic()

    def announce(stage: str) -> None:
        print(f"[{time.monotonic() - began:.0f} s] {stage}", flush=True)

    announce("Training the reference.")
    train_reference(cluster, runs)
    announce(f"Training on {options.servers} servers.")
    stopped_at = train_and_interrupt(cluster, runs / "day1", options.servers, options.server_memory_mb)
    announce(f"Continuing on {options.servers + 1} servers.")
    cluster.serve(options.servers + 1, WORKERS, options.server_memory_mb)
    continue_training(cluster, runs, stopped_at)
    announce("Predicting, and learning the next day.")
    use_model(cluster, runs)
    announce("Done.")


def main() -> int:
    """Run the measurements and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model-mb", type=int, default=2000, help="size of the model")
    parser.add_argument("--server-memory-mb", type=int, default=1000, help="limit for each server")
    parser.add_argument("--memory-mb", type=int, default=1000, help="limit for each worker and client")
    parser.add_argument("--servers", type=int, default=4, help="number of servers at first; later there is one more")
    parser.add_argument("--epochs", type=int, default=2, help="a small model needs more, or its job ends too early")
    options = parser.parse_args()
    if options.servers < 2 or options.epochs < 2:
        parser.error("--servers and --epochs must be at least 2")
    if shutil.which("docker") is None:
        parser.error("`docker` is not on PATH. Install Docker Engine and Docker Compose")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(environment(), flush=True)
    variables = {"EXTRAS": "sparse", "SERVER_MEMORY_BYTES": str(options.server_memory_mb * MB)}

    with tempfile.TemporaryDirectory() as name, Compose(Path(name), FILES, options.memory_mb, variables) as compose:
        folder = compose.folder / "job"
        (folder / "runs").mkdir()
        print("Building the image.", flush=True)
        compose.docker("compose build server")
        check_limit(compose, "server", options.server_memory_mb)
        check_limit(compose, "worker", options.memory_mb)
        check_limit(compose, "client", options.memory_mb)
        write_days(folder, WIDE.keys(options.model_mb))
        (folder / "day1.toml").write_text(WIDE.job("day1.svm", options.epochs) + VALIDATION, encoding="utf-8")
        (folder / "day2.toml").write_text(WIDE.next_day_job(), encoding="utf-8")
        cluster = ContainerCluster(compose)
        try:
            run_scenario(cluster, folder / "runs", options)
        finally:
            cluster.remove_all()
            print_usages(cluster.usages)
    killed = [name for name, usage in cluster.usages.items() if usage.oom_kills]
    print(f"FAIL: out of memory: {', '.join(killed)}" if killed else "PASS")
    return bool(killed)


if __name__ == "__main__":
    sys.exit(main())
