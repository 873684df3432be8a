"""Each site has its own files and its own workers, and together they train the model of all rows."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn import metrics
from sklearn.linear_model import LogisticRegression

import paramserver as ps
from paramserver.client.connection.status import Status
from tests.support.processes.cluster import Cluster, Control, until
from tests.support.processes.forked import Process
from tests.support.processes.gate import slow_model

#: The rows and the cities of each site.
SITES = {"graz": (300, ["a", "b"]), "oslo": (60, ["b", "c"]), "pisa": (140, ["d"])}


def patients(seed: int, rows: int, cities: list[str]) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"age": rng.normal(40 + 5 * (seed % 10), 10, rows), "city": rng.choice(cities, rows)})
    return table.assign(ill=(table.age / 10 + (table.city == "b") + rng.logistic(size=rows) > 5).astype(int))


def write_patients(folder: Path) -> dict[str, pd.DataFrame]:
    """Give each site its three files, and return the rows of all sites by the name of the file."""
    tables: dict[str, list[pd.DataFrame]] = {"rows": [], "validation": [], "test": []}
    for number, (site, (rows, cities)) in enumerate(SITES.items()):
        (folder / site).mkdir()
        for part, (name, parts) in enumerate(tables.items()):
            parts.append(table := patients(10 * part + number, rows, cities))
            # One site has its columns in another order.
            (table.iloc[:, ::-1] if number == 1 else table).to_csv(folder / site / f"{name}.csv", index=False)
    return {name: pd.concat(parts) for name, parts in tables.items()}


def write_line(folder: Path, slope: float, rows: int = 100, order: int = 1) -> None:
    folder.mkdir(exist_ok=True)
    x = np.linspace(-1, 1, rows)[::order]
    pd.DataFrame({"x": x, "y": slope * x}).to_csv(folder / "rows.csv", index=False)
    (folder / "slow.py").write_text(slow_model(0).replace(".parent)", ".parents[1])"), encoding="utf-8")


def start(cluster: Cluster, control: Control, site: str, *arguments: str) -> Process:
    return cluster.start("worker", "--server", control.address, "--site", site, *arguments)


def train(control: Control, model: str, source: str = "rows.csv", **settings: Any) -> ps.Result:
    return ps.train(model, source, server=control.address, progress=False, **settings)


def line_job(sites: int, **train: Any) -> dict[str, Any]:
    return {
        "task": {"use": "slow.py:Slow"},
        "data": {"source": "rows.csv", "sites": sites, "shards": 2 * sites, "batch_size": 60, "batch_of": "step"},
        "train": {"steps": 60, **train},
        "optimizer": {"name": "sgd", "learning_rate": 0.3},
    }


def waits(status: Status) -> str:
    return " | ".join(wait.reason for wait in status.waiting_for)


@pytest.mark.ci
def test_the_model_and_its_scores_are_those_of_scikit_learn_on_all_rows(cluster: Cluster) -> None:
    tables, control = write_patients(cluster.folder), cluster.server()
    for site in SITES:
        start(cluster, control, site, "--name", site, "--processes", "2" if site == "graz" else "1")
    files = {"validation": "validation.csv", "test": "test.csv", "run": cluster.folder / "run"}
    result = train(control, "logistic_regression", label="ill", sites=3, **files)

    def features(table: pd.DataFrame) -> pd.DataFrame:
        age = (table.age - tables["rows"].age.mean()) / tables["rows"].age.std(ddof=0)
        return pd.get_dummies(table.city).assign(age=age)

    theirs = LogisticRegression(tol=1e-10).fit(features(tables["rows"]), tables["rows"].ill)
    ours = {"validation": result.validations[-1].scores}
    ours["test"] = {name.removeprefix("test_"): value for name, value in result.metrics.items()}
    for name, scores in ours.items():
        y, ones = tables[name].ill, theirs.predict_proba(features(tables[name]))[:, 1]
        assert result.predict_proba(tables[name])[:, 1] == pytest.approx(ones, abs=1e-4)
        assert scores["accuracy"] == pytest.approx(metrics.accuracy_score(y, ones > 0.5))
        assert scores["log_loss"] == pytest.approx(metrics.log_loss(y, ones), abs=1e-5)
        assert scores["auc"] == pytest.approx(metrics.roc_auc_score(y, ones), abs=1e-4)
    rows = {site: size for site, (size, _) in SITES.items()}
    assert result.data is not None
    assert (result.data.sites, result.data.notes) == (rows, ())
    assert json.loads((cluster.folder / "run/result.json").read_text(encoding="utf-8"))["sites"] == rows
    assert train(control, "logistic_regression", label="ill", sites=3, **files).data.sites == rows
    with ps.Client(control.address) as client:
        assert client.evaluate() == result.metrics


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_the_scores_belong_to_the_best_parameters(cluster: Cluster, mode: str) -> None:
    tables, control = write_patients(cluster.folder), cluster.server()
    for site in SITES:
        start(cluster, control, site)
    settings = {"optimizer": "sgd", "learning_rate": 2.0, "batch_size": 48, "epochs": 50, "early_stopping": 2}
    files = {"validation": "validation.csv", "test": "test.csv"}
    result = train(control, "logistic_regression", label="ill", sites=3, mode=mode, **settings, **files)
    assert result.cause == "validation"
    assert result.best is not None
    for name, found in (("validation", result.best.scores["log_loss"]), ("test", result.metrics["test_log_loss"])):
        assert found == pytest.approx(metrics.log_loss(tables[name].ill, result.predict_proba(tables[name])), rel=1e-4)
    assert not any("times as much" in note for note in result.data.notes)


def test_each_site_holds_out_a_share_of_its_rows(cluster: Cluster) -> None:
    control = cluster.server()
    for site, rows, label in (("a", 100, 0.0), ("b", 300, 4.0)):
        (cluster.folder / site).mkdir()
        pd.DataFrame({"x": np.zeros(rows), "y": label}).to_csv(cluster.folder / site / "rows.csv", index=False)
        start(cluster, control, site, "--name", site)
    result = train(control, "linear_regression", sites=2, validation=0.1, test=0.2)
    assert result.data.sites == {"a": 70, "b": 210}
    # The model predicts the mean, 3. A quarter of the errors are 3, and the others are 1.
    assert result.validations[-1].scores["rmse"] == pytest.approx(3**0.5)
    assert result.metrics["test_rmse"] == pytest.approx(3**0.5)


@pytest.mark.ci
def test_a_network_trains_as_long_as_on_all_rows_and_labels_in_other_units_are_noticed(cluster: Cluster) -> None:
    control, x = cluster.server(), np.linspace(0, 1, 400)
    tables = {"kg": pd.DataFrame({"x": x, "y": 70 + x}), "g": pd.DataFrame({"x": x, "y": 1000 * (70 + x)})}
    for site, table in tables.items():
        (cluster.folder / site).mkdir()
        table.to_csv(cluster.folder / site / "rows.csv", index=False)
        start(cluster, control, site, "--name", site)
    result = train(control, "mlp", sites=2, shards=2, hidden=[4])
    assert result.steps == ps.train("mlp", pd.concat(tables.values()), label="y", hidden=[4], workers=0).steps == 400
    assert "the label is about 70.5 at kg, but about 7.05e+04 at g" in result.data.notes[0]


def test_a_second_worker_with_the_same_rows_shares_the_work(cluster: Cluster) -> None:
    control = cluster.server()
    for site, slope in (("a", 1), ("copy", 1), ("b", 3)):
        write_line(cluster.folder / site, slope)
        start(cluster, control, site, "--name", site)
    control.joined("a", "copy", "b")
    result = train(control, "linear_regression", sites=2)
    assert result.data.sites == {"a": 100, "b": 100}
    assert result.theta["w"] == pytest.approx([2], abs=1e-3)
    assert min(result.gradient_counts.values()) > 0
    control.submit(line_job(3))
    expected = "1 more site (2 of 3 have joined: a, b; the workers a and copy have the same rows, so they are one site)"
    control.when(lambda status: expected in waits(status))


@pytest.mark.long
def test_the_bits_do_not_depend_on_the_order_of_arrival_on_processes_or_on_kills(cluster: Cluster) -> None:
    sites = {"a": 100, "b": 40, "c": 250}
    for slope, (site, rows) in enumerate(sites.items()):
        write_line(cluster.folder / site, slope, rows)
    job, first = line_job(3), cluster.server()
    job["data"] |= {"validation": 0.2, "test": 0.1}
    first.submit(job)
    for site in sites:
        start(cluster, first, site, "--name", site)
        first.joined(site)
    undisturbed = first.finish()

    cluster.gate.hold(30)
    control = cluster.server("127.0.0.1:0", "--state", "state")
    control.submit(job | {"server": {"snapshot_every_s": 0.01}})
    workers = {}
    for count, site in enumerate(reversed(sites), 1):
        workers[site] = start(cluster, control, site, "--processes", "2")
        until(lambda count=count: len(control.status().workers) == count, "a worker")
    control.when(lambda status: status.version == 30)
    for process in (workers["b"], control.process):
        process.kill()
        process.wait()
    control = cluster.server(control.address, "--state", "state")
    # The files may even have moved.
    (cluster.folder / "b").rename(cluster.folder / "moved")
    start(cluster, control, "moved")
    cluster.gate.open()
    last = control.finish()
    assert last.state == undisturbed.state == "done"
    assert control.bits() == first.bits()
    assert (last.best.loss, [*last.test]) == (undisturbed.best.loss, [*undisturbed.test])


@pytest.mark.ci
def test_a_site_that_is_gone_is_named_with_a_way_on_and_its_changed_rows_are_refused(cluster: Cluster) -> None:
    control, workers = cluster.server(), {}
    for slope, site in enumerate("abc"):
        write_line(cluster.folder / site, slope)
        workers[site] = start(cluster, control, site, "--name", site)
    cluster.gate.hold(10)
    job = line_job(3)
    job["data"]["test"] = 0.1
    control.submit(job)
    control.when(lambda status: status.version == 10)
    workers["c"].kill()
    # The job's process outlives its worker for a moment, and could finish the step.
    control.when(lambda status: all(each.state == "died" for each in status.workers if each.name == "c"))
    cluster.gate.open()
    status = control.when(lambda status: "waits for site c to come back" in waits(status))
    assert "To continue without it, run `paramserver set --backup-workers 1`" in waits(status)

    write_line(cluster.folder / "c", 2, rows=101)
    assert start(cluster, control, "c", "--name", "c", "--once").wait(40) == 1
    assert "its data has changed since site c began the job" in cluster.logs()

    assert cluster.run("cli", "set", "--backup-workers", "1", "--server", control.address)[0] == 0
    last = control.finish()
    assert last.state == "done"
    assert control.theta()["w"] == pytest.approx([0.5], abs=0.1)
    notes = " ".join(control.status().stats.notes)
    assert "site c was away for the last 50 steps" in notes
    assert "some scores lack its rows" in notes


@pytest.mark.ci
def test_a_job_fails_with_the_name_of_a_site_whose_file_is_missing(cluster: Cluster) -> None:
    control = cluster.server()
    write_line(cluster.folder / "a", 1)
    (cluster.folder / "b").mkdir()
    for site in "ab":
        start(cluster, control, site, "--name", site)
    with pytest.raises(ps.DataError, match=r"site b: .*rows\.csv: no such data file\. .* the worker's --site"):
        train(control, "linear_regression", sites=2)
    write_line(cluster.folder / "b", 2)
    (cluster.folder / "a/test.csv").write_text("x,y\n1,1\n", encoding="utf-8")
    with pytest.raises(ps.DataError, match=r"site b, .*test\.csv: no such data file"):
        train(control, "linear_regression", sites=2, test="test.csv")
    assert control.status().version == 0


@pytest.mark.ci
def test_a_worker_and_a_job_that_disagree_about_sites_say_what_to_change(cluster: Cluster) -> None:
    control = cluster.server()
    write_line(cluster.folder / "a", 1)
    start(cluster, control, "a", "--name", "owner")
    plain = cluster.worker(control, "plain", "--base", "a")
    control.joined("owner", "plain")
    for sites, name, advice in ((1, "plain", "start it with --site DIR"), (0, "owner", "set data.sites to the number")):
        job = line_job(1)
        job["data"]["sites"] = sites
        [(refused, failure)] = [(each.name, each.failure) for each in control.train(job).workers if each.failure]
        assert refused == name
        assert advice in failure
    plain.kill()
    until(lambda: len(control.status().workers) == 1, "the end of the plain worker")
    with pytest.raises(ps.JobError, match=r"all workers have their own data .* set data\.sites"):
        train(control, "linear_regression")


@pytest.mark.ci
def test_sites_that_write_the_same_in_different_ways_are_noticed(cluster: Cluster) -> None:
    control, table = cluster.server(), patients(0, 100, ["Graz", "Oslo"]).assign(dose=np.arange(100.0))
    other = table.assign(age=12 * table.age, city=table.city.str.lower(), ill=table.ill + 1, dose=np.nan)
    for site, rows in (("s1", table), ("s2", other)):
        (cluster.folder / site).mkdir()
        rows.to_csv(cluster.folder / site / "rows.csv", index=False)
        rows.assign(ill=rows.ill.mask(rows.index < 7)).to_csv(cluster.folder / site / "test.csv", index=False)
        start(cluster, control, site, "--name", site)
    settings = {"label": "ill", "sites": 2, "missing": "mean"}
    notes = "\n".join(train(control, "logistic_regression", test="test.csv", **settings).data.notes)
    assert "no site has all labels: s1 has '0', '1', but s2 has '1', '2'" in notes
    assert "column 'city' has 'Graz' at s1 and 'graz' at s2" in notes
    assert f"column 'age' is about {table.age.mean():.3g} at s1, but about {other.age.mean():.3g} at s2" in notes
    assert "column 'dose' is empty at s2" in notes
    assert all(f"site {site}, test.csv: rows without a label are left out (7 in all)" in notes for site in ("s1", "s2"))

    table.assign(city=np.nan).to_csv(cluster.folder / "s2/rows.csv", index=False)
    with pytest.raises(ps.DataError, match=r"only empty cells in site s2.*set categories = \['city'\]"):
        train(control, "logistic_regression", **settings)
    assert "city=" in train(control, "logistic_regression", categories=["city"], **settings).data.encoded


def test_names_of_people_and_scores_without_sums_stay_at_the_site(cluster: Cluster) -> None:
    model = (
        "from paramserver.tabular.models.linear import LinearRegression\n"
        "class Own(LinearRegression):\n"
        "    def metrics(self, params, batch):\n"
        "        return {'largest': batch.y.max()}\n"
    )
    control = cluster.server()
    for site in "ab":
        (folder := cluster.folder / site).mkdir()
        (folder / "own.py").write_text(model, encoding="utf-8")
        names = [f"Patient {site}{row // 2 if row < 20 else row}" for row in range(60)]
        pd.DataFrame({"name": names, "x": np.arange(60) / 60, "y": 1.0}).to_csv(folder / "rows.csv", index=False)
        start(cluster, control, site)
    result = train(control, "own.py:Own", sites=2, test=0.2, steps=5, base=folder)
    assert b"Patient" not in control.status().message.SerializeToString()
    assert [*result.metrics] == ["test_loss"]
    notes = " ".join(result.data.notes)
    assert "column 'name' has a different text in most rows of a site" in notes
    assert "the scores largest are left out" in notes
    train(control, "own.py:Own", sites=2, steps=5, base=folder, categories=["name"])
    assert b"Patient" in control.status().message.SerializeToString()


@pytest.mark.ci
def test_names_that_repeat_leave_a_site_only_if_the_job_lists_their_column(cluster: Cluster) -> None:
    control = cluster.server()
    (folder := cluster.folder / "clinic").mkdir()
    visits = patients(0, 120, ["a", "b"]).assign(name=[f"Patient {row // 4}" for row in range(120)])
    visits.to_csv(folder / "rows.csv", index=False)
    start(cluster, control, "clinic")
    settings: dict[str, Any] = {"label": "ill", "sites": 1, "steps": 2}

    def has_names() -> bool:
        stored = [file.read_bytes() for file in cluster.folder.rglob("*.safetensors")]
        return any(b"Patient" in each for each in (control.status().message.SerializeToString(), *stored))

    with pytest.raises(ps.DataError, match=r"ignore = \['name'\]"):
        train(control, "logistic_regression", **settings)
    assert not has_names()
    assert "city=b" in train(control, "logistic_regression", ignore=["name"], **settings).data.encoded
    keys = train(control, "sparse_logistic_regression", hash=["name", "city"], **settings).data.keys
    assert [*keys] == ["city=a", "city=b"]
    assert not has_names()
    train(control, "logistic_regression", categories=["name"], **settings)
    assert has_names()


@pytest.mark.long
def test_embedding_tables_and_several_servers_are_scored_at_the_sites(cluster: Cluster) -> None:
    tables = write_patients(cluster.folder)
    follower = f"127.0.0.1:{cluster.port()}"
    cluster.server(follower, "--partition", "1/2")
    control = cluster.server("127.0.0.1:0", "--partition", "0/2", "--peers", follower)
    for site in SITES:
        cluster.start("worker", "--server", f"{control.address},{follower}", "--site", site)
    settings = {"hash": ["city"], "ignore": ["age"], "validation": "validation.csv", "test": "test.csv", "servers": 2}
    result = train(control, "logistic_regression", label="ill", sites=3, epochs=3, **settings)
    expected = metrics.log_loss(tables["test"].ill, result.predict_proba(tables["test"]))
    assert result.metrics["test_log_loss"] == pytest.approx(expected, rel=1e-4)


NETWORK = """
import torch
from paramserver.torch import Model

def network():
    return Model(lambda: torch.nn.Linear(2, 2), torch.nn.CrossEntropyLoss())

class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, row):
        shift = float(open("shift.txt").read())
        return torch.tensor([row % 2 - 0.5, shift]) + 0.01 * torch.randn(2), row % 2

def noisy():
    return Noisy()

def text():
    shift = open("shift.txt").read()
    return torch.ones(40, 2) + int(shift), ["cat", shift] * 20
"""


@pytest.mark.long
def test_datasets_with_random_transforms_and_equal_labels_are_different_sites(cluster: Cluster) -> None:
    pytest.importorskip("torch")
    control = cluster.server()
    for shift, site in enumerate("ab"):
        (folder := cluster.folder / site).mkdir()
        (folder / "net.py").write_text(NETWORK, encoding="utf-8")
        (folder / "shift.txt").write_text(str(shift), encoding="utf-8")
        start(cluster, control, site, "--name", site, "--processes", str(1 + shift))
    settings = {"sites": 2, "base": folder, "steps": 30, "learning_rate": 0.1}
    result = train(control, "net.py:network", "net.py:noisy", test=0.25, **settings)
    assert result.data.sites == {"a": 30, "b": 30}
    assert result.metrics["test_accuracy"] == 1
    with pytest.raises(ps.DataError, match="number the classes yourself"):
        train(control, "net.py:network", "net.py:text", **settings)


def test_a_run_without_a_server_refuses_sites() -> None:
    with pytest.raises(ps.JobError, match=r"sites = 2 needs workers that have their own data.*--site DIR"):
        ps.train("linear_regression", "rows.csv", sites=2)
