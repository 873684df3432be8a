"""Three machines that each have only their own Parquet files train the model of all rows together."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pytest
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import accuracy_score, log_loss, roc_auc_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import paramserver as ps
from benchmarks.deployment import Deployment
from benchmarks.machines import Machine, Network, Process
from paramserver.client.connection.status import Status
from tests.support.processes.cluster import until

DEADLINE_S = 120

JOB = """
task = { use = "logistic_regression" }
data = { source = "train", test = "test", label = "bought", sites = 3 }
"""


class Site(NamedTuple):
    #: The number of rows in each file of the training data.
    parts: tuple[int, ...]
    products: tuple[str, ...]
    mean_age: float
    processes: int


SITES = {
    "north": Site((2500, 1500, 2001), ("boots", "coat", "skis", "tent"), 55, processes=2),
    "south": Site((900, 803), ("boots", "sandals", "fan"), 30, processes=2),
    "west": Site((250, 57), ("tent", "kite"), 40, processes=1),
}
EFFECTS = {"boots": 0.3, "coat": -0.8, "skis": 1.2, "tent": -0.2, "sandals": 0.9, "fan": -1.1, "kite": 1.6}
NUMBERS = ["age", "income"]

#: The power fails after this step at the earliest.
STEP = 3


def write_tables(disks: Path, kind: str, share: float, seed: int) -> pd.DataFrame:
    """Write a folder of Parquet files for each site, and return the rows of all sites."""
    rng, tables = np.random.default_rng(seed), []
    for name, site in SITES.items():
        (folder := disks / name / kind).mkdir(parents=True)
        for number, size in enumerate(site.parts):
            rows = round(share * size)
            table = pd.DataFrame({"product": rng.choice(site.products, rows)})
            table["age"], table["income"] = rng.normal(site.mean_age, 9, rows), rng.lognormal(10, 0.4, rows)
            log_odds = table["product"].map(EFFECTS) - (table["age"] - 45) / 15 + (table["income"] - 24_000) / 12_000
            table["bought"] = np.where(log_odds + rng.logistic(size=rows) > 0, "yes", "no")
            table.to_parquet(folder / f"part-{number}.parquet")
            tables.append(table)
    return pd.concat(tables, ignore_index=True)


def scikit_learn(train: pd.DataFrame, test: pd.DataFrame) -> tuple[dict[str, float], dict[str, float]]:
    """Return the coefficients for the unscaled features, and the test scores."""
    columns = make_column_transformer((OneHotEncoder(), ["product"]), (StandardScaler(), NUMBERS))
    model = LogisticRegression(solver="newton-cholesky", tol=1e-12)
    pipeline = make_pipeline(columns, model).fit(train, train["bought"])
    encoder, scaler = columns["onehotencoder"], columns["standardscaler"]
    of_products, of_numbers = np.split(model.coef_[0], [-len(NUMBERS)])
    coefficients = {f"product={name}": each for name, each in zip(encoder.categories_[0], of_products, strict=True)}
    coefficients |= zip(NUMBERS, of_numbers / scaler.scale_, strict=True)
    coefficients["intercept"] = model.intercept_[0] - of_numbers @ (scaler.mean_ / scaler.scale_)
    labels, probabilities = test["bought"], pipeline.predict_proba(test)[:, 1]
    return coefficients, {
        "test_accuracy": accuracy_score(labels, pipeline.predict(test)),
        "test_log_loss": log_loss(labels, probabilities),
        "test_auc": roc_auc_score(labels, probabilities),
    }


def shell(machine: Machine, command: str) -> str:
    """Return the output of a command, which runs in the folder of the network."""
    process = machine.start(["sh", "-ec", command], stdout=subprocess.PIPE, text=True)
    output, _ = process.communicate()
    assert process.returncode == 0, command
    return str(output)


def mount_disk(machine: Machine, site: str = "") -> None:
    """Give a machine the files of one site as `data`, or of none, and hide all others until it boots again."""
    if site:
        shell(machine, f"mount --bind disks/{site} data")
    shell(machine, "mount -t tmpfs none disks")
    files = range(len(SITES[site].parts) if site else 0)
    own = [f"./data/{kind}/part-{number}.parquet" for kind in ("test", "train") for number in files]
    assert sorted(shell(machine, "find . -name '*.parquet'").split()) == own


class Cluster(NamedTuple):
    folder: Path
    deployment: Deployment
    client: Machine
    sites: dict[str, Machine]

    def wait_for(self, condition: Callable[[Status], object], what: str) -> Status:
        def matching() -> Status | None:
            self.deployment.check()
            status = self.deployment.client.status()
            assert status.state != "failed", status.reason
            return status if condition(status) else None

        found: Status = until(matching, what, DEADLINE_S)
        return found

    def wait_for_reason(self, words: str) -> Status:
        return self.wait_for(lambda status: any(words in wait.reason for wait in status.waiting_for), repr(words))

    def start(self, run: str, order: Sequence[str], slow: str = "") -> Process:
        """Start the client and return it. Start each site when the server has recognised those before it.

        The link of the site `slow` is throttled before the last site starts.
        """
        command = ["paramserver", "train", "job.toml", "--server", self.deployment.addresses[0], "--run", run]
        with (self.folder / f"{run}.log").open("w") as log:
            client = self.client.start(command, stdout=log, stderr=log)
        for count, name in enumerate(order):
            self.wait_for_reason(f"({count} of {len(order)} ")
            if slow and name == order[-1]:
                self.sites[slow].configure("tc qdisc replace dev eth0 root tbf rate 10kbit burst 2kb latency 10s")
            self.deployment.work(name, self.sites[name], SITES[name].processes, site=self.folder / "data")
        return client

    def finish(self, run: str, client: Process) -> dict[str, Any]:
        """Wait for the client, stop the workers, and return result.json."""
        assert client.wait(DEADLINE_S) == 0, self.deployment.log(run)
        for name in self.sites:
            self.deployment.kill(name)
        self.deployment.wait_for_workers()
        return dict(json.loads((self.folder / run / "result.json").read_bytes()))

    def cut_power(self, name: str) -> int:
        """Power a site off, and boot it when the job waits for it. Return the step at which the job waited."""
        machine = self.sites[name]
        self.wait_for(lambda status: status.state == "train" and min(status.clock) >= STEP, f"step {STEP}")
        machine.unplug()
        self.deployment.kill_machine(machine)
        status = self.wait_for_reason(f"waits for site {name} to come back")
        mount_disk(machine, name)
        machine.limit(None)
        machine.plug()
        self.deployment.restart()
        return min(status.clock)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_sites_match_scikit_learn_and_a_power_cut_keeps_the_bits(network: Network, tmp_path: Path) -> None:
    train, test = write_tables(tmp_path / "disks", "train", 1, 0), write_tables(tmp_path / "disks", "test", 0.3, 1)
    (tmp_path / "job.toml").write_text(JOB)
    (tmp_path / "data").mkdir()
    server, laptop, sites = network.add(), network.add(), {name: network.add() for name in SITES}
    for name, machine in (("", server), ("", laptop), *sites.items()):
        mount_disk(machine, name)
    with Deployment([server], tmp_path, tmp_path / "data") as deployment:
        cluster = Cluster(tmp_path, deployment, laptop, sites)
        calm = cluster.finish("calm", cluster.start("calm", ["north", "south", "west"]))
        # Steps are slow until the power fails, so that the job cannot end before.
        client = cluster.start("disturbed", ["south", "west", "north"], slow="south")
        cut_at = cluster.cut_power("south")
        disturbed = cluster.finish("disturbed", client)
    assert STEP <= cut_at < disturbed["steps"] - 1
    assert (disturbed["theta_sha256"], disturbed["metrics"]) == (calm["theta_sha256"], calm["metrics"])
    assert calm["sites"] == disturbed["sites"] == {name: sum(site.parts) for name, site in SITES.items()}

    found = ps.load(tmp_path / "calm").coefficients.to_dict()
    together = ps.train("logistic_regression", train, label="bought", workers=0)
    assert found == pytest.approx(together.coefficients.to_dict(), rel=1e-10)

    coefficients, scores = scikit_learn(train, test)
    assert found == pytest.approx(coefficients, rel=5e-4)
    assert calm["metrics"]["test_accuracy"] == scores["test_accuracy"]
    assert calm["metrics"]["test_log_loss"] == pytest.approx(scores["test_log_loss"], abs=1e-6)
    # The AUC of sites comes from histograms.
    assert calm["metrics"]["test_auc"] == pytest.approx(scores["test_auc"], abs=1e-4)
