"""Trains on more data than the workers have memory, in containers that read it from an S3 server.

`make large-data`, or `python -m benchmarks.large_data.containers [--data-mb 4000] [--mini-batches]`. It needs Docker,
SeaweedFS's `weed` executable, and disk space for six times the data. Four workers train twice, with empty caches.
In the second run, one is killed and not replaced. Exit status 0: the memory limit is enforced, no worker runs out of
memory, both runs have the same hash, and the model is as good as that of scikit-learn on a sample.
"""

from __future__ import annotations

import argparse
import json
import secrets
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from pyarrow import dataset
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss

import paramserver as ps
from benchmarks.large_data.compose import SAMPLE_EVERY_S, Compose, Usage, check_limit, print_usages
from benchmarks.large_data.table import MINI_BATCHES, table_job, write_table
from benchmarks.page import environment

FILES = ("docker-compose.yml", "examples/s3/compose.yml", "benchmarks/large_data/compose.yml")
BUCKET = "tables"

UPLOAD = f"""
import os
from pyarrow import fs

endpoint = os.environ["AWS_ENDPOINT_URL"]
store = fs.S3FileSystem(endpoint_override=endpoint, allow_bucket_creation=True, request_timeout=60)
store.create_dir("{BUCKET}")
fs.copy_files("/data", "{BUCKET}", destination_filesystem=store, use_threads=False)
"""

WORKERS = 4
#: The size of the validation data, relative to the training data. By default, it exceeds a worker's memory too.
VALIDATION_SHARE = 0.2
#: scikit-learn trains on this many rows.
SAMPLE_ROWS = 2_000_000
#: The log loss may be this many times that of scikit-learn.
MAX_LOSS_RATIO = 1.005
#: The validation loss that the workers report may differ this much from the recomputed one.
MAX_REPORTING_ERROR = 1e-5
JOIN_TIMEOUT_S = 120


class Run(NamedTuple):
    """A finished run."""

    folder: Path
    #: The content of `result.json`.
    result: dict[str, Any]
    #: The server's last status.
    status: dict[str, Any]
    #: From the start of the client to its end.
    seconds: float
    workers: list[Usage]


def s3_variables(folder: Path, weed: Path) -> dict[str, str]:
    """Return the variables for `FILES`. `weed` is linked statically, so it runs in the project's image."""
    return {
        "EXTRAS": "sklearn",
        "SCRATCH": str(folder),
        "WEED": str(weed.resolve()),
        "DATA_URL": f"s3://{BUCKET}",
        "AWS_ENDPOINT_URL": "http://s3:8333",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": secrets.token_hex(8),
        "AWS_SECRET_ACCESS_KEY": secrets.token_hex(16),
    }


def fill_bucket(compose: Compose) -> None:
    """Start the S3 server, and upload the folder `data`."""
    compose.docker("compose up --detach --wait s3")
    compose.docker("compose exec -T s3 python -c", UPLOAD)


def server_status(compose: Compose) -> Any:
    """Return the server's status."""
    return json.loads(compose.docker("compose exec -T server paramserver status --json"))


def reset(compose: Compose) -> None:
    """Remove the workers with their caches, and the server with its state. The bucket stays."""
    compose.docker("compose kill server worker")
    compose.docker("compose rm --stop --force --volumes server worker")
    compose.docker("volume rm", f"{compose.name}_state")


def start_workers(compose: Compose) -> list[str]:
    """Start the server and the workers. Return the workers' containers when all have joined."""
    compose.docker(f"compose up --detach --scale worker={WORKERS} server worker")
    deadline = time.monotonic() + JOIN_TIMEOUT_S
    while len(server_status(compose)["workers"]) < WORKERS:
        if time.monotonic() > deadline:
            raise TimeoutError(f"not all workers have joined:\n{compose.docker('compose logs worker')}")
    return compose.docker("compose ps --quiet worker").split()


def train(compose: Compose, name: str, kills_worker: bool) -> Run:
    """Train in new containers. With `kills_worker`, kill one once the client has recorded the first steps."""
    print(f"Run '{name}':", flush=True)
    workers = start_workers(compose)
    for worker in workers:
        compose.watch(worker)
    folder = compose.folder / "runs" / name
    began = time.monotonic()
    command = f"paramserver train folder/job.toml --server server:50051 --run runs/{name}"
    client = compose.start(f"compose run --rm -T --no-deps client {command}")
    if kills_worker:
        while client.poll() is None and not has_steps(folder):
            time.sleep(0.02)
        compose.docker("kill", workers[0])
    exit_status = client.wait()
    seconds = time.monotonic() - began
    time.sleep(2 * SAMPLE_EVERY_S)
    usages = [compose.usage(worker) for worker in workers]
    print_usages({f"worker{number}": usage for number, usage in enumerate(usages)})
    if exit_status:
        logs = compose.docker("compose logs --tail 30 server worker")
        raise SystemExit(f"{logs}\nFAIL: the client has ended with status {exit_status}")
    result = json.loads((folder / "result.json").read_bytes())
    run = Run(folder, result, server_status(compose), seconds, usages)
    reset(compose)
    return run


def has_steps(run: Path) -> bool:
    """Return whether the history in a run directory has begun."""
    history = run / "history.jsonl"
    return history.exists() and history.stat().st_size > 0


def check_runs(undisturbed: Run, killed: Run) -> list[str]:
    """Print the results of both runs, and return what is wrong with them."""
    failures = []
    for run in (undisturbed, killed):
        name = run.folder.name
        print(f"{name}: {run.result['steps']} steps, {run.seconds:.0f} s in all, hash {run.result['theta_sha256']}")
        oom_kills = [usage.oom_kills for usage in run.workers]
        if oom_kills != [0] * WORKERS:
            failures.append(f"the workers of the run '{name}' had these out-of-memory kills: {oom_kills}")
    if killed.result["theta_sha256"] != undisturbed.result["theta_sha256"]:
        failures.append("the hashes differ")
    pushes = sum(worker["pushes"] for worker in killed.status["left"] if worker["state"] == "died")
    print(f"The killed worker had pushed {pushes} times.")
    if not 0 < pushes < killed.result["steps"]:
        failures.append("the worker was not killed during training, so raise --data-mb")
    return failures


def validation_loss(model: Any, data: Path) -> float:
    """Return a model's log loss on all validation rows, as scikit-learn computes it."""
    total = 0.0
    rows = 0
    for batch in dataset.dataset(data / "validation").to_batches():
        features = batch.to_pandas()
        labels = features.pop("y")
        total += log_loss(labels, model.predict_proba(features), normalize=False, labels=[0, 1])
        rows += len(labels)
    return total / rows


def check_score(run: Run, data: Path) -> list[str]:
    """Print the scores of a run and of scikit-learn, and return what is wrong with them."""
    # All rows have the same distribution, so the first ones are a random sample.
    features = dataset.dataset(data / "train").head(SAMPLE_ROWS).to_pandas()
    labels = features.pop("y")
    expected = validation_loss(LogisticRegression().fit(features, labels), data)
    actual = validation_loss(ps.load(run.folder), data)
    reported = run.result["best"]["validation"]["log_loss"]
    print(f"Validation log loss: {actual:.6f}, reported by the workers as {reported:.6f}.")
    print(f"scikit-learn, trained on {len(labels):,} rows: {expected:.6f}.")
    failures = []
    if not actual <= MAX_LOSS_RATIO * expected:
        failures.append(f"the log loss is more than {MAX_LOSS_RATIO} times that of scikit-learn")
    if not abs(reported - actual) <= MAX_REPORTING_ERROR:
        failures.append("the reported log loss is not that of the model")
    return failures


def main() -> int:
    """Run the measurements and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data-mb", type=int, default=4000, help="size of the training data")
    parser.add_argument("--memory-mb", type=int, default=750, help="limit for each worker, the server and the client")
    parser.add_argument("--mini-batches", action="store_true", help="train one epoch in batches of 8,192 rows")
    options = parser.parse_args()
    weed = shutil.which("weed")
    if weed is None:
        parser.error("the S3 server `weed` is not on PATH. Install it with `conda install -c conda-forge seaweedfs`")
    if shutil.which("docker") is None:
        parser.error("`docker` is not on PATH. Install Docker Engine and Docker Compose")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(environment(), flush=True)
    job = table_job(f"s3://{BUCKET}/train") + f'data.validation = "s3://{BUCKET}/validation"\n'
    # The names of the folders would become a feature, which scikit-learn does not get.
    job += 'data.ignore = ["day"]\n'
    if options.mini_batches:
        job += MINI_BATCHES

    with (
        tempfile.TemporaryDirectory() as name,
        Compose(Path(name), FILES, options.memory_mb, s3_variables(Path(name), Path(weed))) as compose,
    ):
        (compose.folder / "runs").mkdir()
        (compose.folder / "job/job.toml").write_text(job, encoding="utf-8")
        print("Building the image.", flush=True)
        compose.docker("compose build server")
        check_limit(compose, "worker", options.memory_mb)
        print("Writing and uploading the data.", flush=True)
        data = compose.folder / "data"
        write_table(data / "train", options.data_mb, seed=0, by_day=True)
        write_table(data / "validation", VALIDATION_SHARE * options.data_mb, seed=1, by_day=True)
        fill_bucket(compose)
        undisturbed = train(compose, "undisturbed", kills_worker=False)
        killed = train(compose, "killed", kills_worker=True)
        failures = check_runs(undisturbed, killed) + check_score(killed, data)
    print(f"FAIL: {'; '.join(failures)}" if failures else "PASS")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
