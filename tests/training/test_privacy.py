"""Private training keeps the promises of docs/privacy.md."""

from __future__ import annotations

import json
import math
import re
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy import sparse, stats

import paramserver as ps
from paramserver.client.privacy import compute_epsilon
from paramserver.server.partition.noise import Noise
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.job.states import Phase
from paramserver.wire.transport.features import required_features
from tests.support.jobs import make_job
from tests.support.server.in_process import Training, at_once, read_snapshots

X = np.random.default_rng(0).normal(size=(200, 3))
Y = (X[:, 0] > 0).astype(int)
PRIVATE: dict[str, Any] = {"noise": 2.0, "classes": [0, 1]}


@pytest.fixture
def _same_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make trainings in this process repeatable."""
    monkeypatch.setattr("paramserver.snapshots.snapshot.new_secret", lambda _job: bytes(32))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        pytest.param((0.01, 4, 10_000, 4.2435e-6), 1.0, id="setting of Abadi et al., Fourier accountant"),
        pytest.param((0.04, 1.5, 2249, 1e-5), 6.77740, id="Opacus, PRV"),
        pytest.param((0.2, 0.5, 3, 0.15594), 1.0, id="dp-accounting"),
    ],
)
def test_epsilon_agrees_with_published_values(arguments: Any, expected: float) -> None:
    assert compute_epsilon(*arguments) == pytest.approx(expected, rel=0.01)


def test_without_sampling_epsilon_matches_the_closed_form() -> None:
    """Balle and Wang, "Improving the Gaussian Mechanism for Differential Privacy", 2018, theorem 8."""
    epsilon = ps.train("logistic_regression", (X, Y), batch_size=1000, steps=9, privacy=PRIVATE).privacy.epsilon
    mu, cdf = math.sqrt(9) / 2, stats.norm.cdf
    assert 0.99e-5 < cdf(mu / 2 - epsilon / mu) - math.exp(epsilon) * cdf(-mu / 2 - epsilon / mu) <= 1e-5


class Constant:
    """Every example has the same large gradient, in the first coordinate only."""

    def init(self, _rng: Any, batch: ps.Batch) -> Any:
        return {"w": np.full(20_001, batch.x.sum() + batch.y.sum())}

    def loss_and_grad(self, params: Any, _batch: ps.Batch) -> Any:
        return 1.0, {"w": 1000 * np.eye(1, params["w"].size, dtype=np.float32)[0]}


@pytest.mark.long
@pytest.mark.usefixtures("_same_secret")
@pytest.mark.parametrize(("shards", "batch_size"), [(1, 1), (4, 6)])
def test_noise_has_the_promised_deviation_even_if_batches_are_empty(shards: int, batch_size: int) -> None:
    settings: Any = {"shards": shards, "batch_size": batch_size, "steps": 400, "learning_rate": 1, "workers": 0}
    w = ps.train(Constant(), (X, Y), privacy={"noise": 0.5, "clip": 3.0}, **settings).theta["w"]
    std = math.sqrt(400) * 0.5 * 3 / batch_size
    assert w[1:].std() == pytest.approx(std, rel=0.02)
    assert stats.kstest(w[1:] / std, "norm").pvalue > 0.001
    assert w[0] == pytest.approx(-400 * 3, rel=0.15)


def test_the_same_noise_is_never_added_to_two_different_sums() -> None:
    noise, total = Noise(bytes(32), 1.0, 1), np.zeros(1000)
    first = noise.noisy_mean(total, 7)
    np.testing.assert_array_equal(first, noise.noisy_mean(total, 7))
    assert np.std(first - noise.noisy_mean(total + 1e-9, 7)) == pytest.approx(math.sqrt(2), rel=0.1)


def test_the_seed_does_not_determine_the_noise() -> None:
    one, other = (ps.train("logistic_regression", (X, Y), steps=1, seed=1, privacy=PRIVATE) for _ in range(2))
    assert one.theta_sha256 != other.theta_sha256


@pytest.mark.long
@pytest.mark.usefixtures("_same_secret")
def test_the_documented_example_reaches_90_percent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (Path(__file__).parents[2] / "docs/privacy.md").read_text(encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {}
    exec(re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0], names)
    result = names["result"]
    assert 2.95 < result.privacy.epsilon <= 3
    assert result.privacy.steps == result.steps
    assert result.metrics["test_accuracy"] >= 0.9
    assert ps.load("tumour-model").privacy == result.privacy


@pytest.mark.long
@pytest.mark.usefixtures("_same_secret")
def test_a_membership_attack_is_no_better_than_epsilon_allows() -> None:
    """The loss threshold of Yeom et al., "Privacy Risk in Machine Learning", 2018, on labels that must be memorised."""
    rng = np.random.default_rng(1)
    x, y, is_member = rng.normal(size=(1000, 100)), rng.integers(10, size=1000), np.arange(1000) < 500

    def attack(noise: float | None) -> float:
        privacy = noise and {"noise": noise, "classes": range(10)}
        settings: Any = {"hidden": [64], "batch_size": 100, "epochs": 40, "learning_rate": 0.01, "workers": 0}
        result = ps.train("mlp", (x[is_member], y[is_member]), privacy=privacy, **settings)
        likelihood = result.predict_proba(x)[np.arange(1000), y]
        return float(np.mean((likelihood > np.median(likelihood)) == is_member))

    allowed = (math.e + 1e-5) / (1 + math.e)
    found = [attack(noise) for noise in (None, 0.1, ps.noise_for(1, rows=500, batch_size=100, epochs=40))]
    print("accuracy of the attack without privacy, with hardly any noise, and at ε = 1:", found)
    assert found[0] > 0.9
    assert found[1] > allowed, "clipping alone must not pass this test"
    assert found[2] <= allowed


@pytest.mark.long
@pytest.mark.parametrize(
    ("model", "labels", "classes"),
    [
        ("linear_regression", [0, 1, 77777.5], []),
        ("mlp", ["a", "b", "rare"], ["rare", "b", "a"]),
        ("mlp", [2, 5, 9], [2, 5, 9]),
    ],
)
def test_models_of_neighbouring_data_sets_differ_only_in_their_parameters(
    model: str, labels: Any, classes: Any, tmp_path: Path
) -> None:
    saved = []
    for last in (f"0.5,{labels[0]}", f"123456.5,{labels[2]}"):
        rows = [f"{x},{labels[y]}" for x, y in zip(X[:, 0], Y, strict=True)]
        (tmp_path / "rows.csv").write_text("\n".join(["x,y", *rows, last]), encoding="utf-8")
        result = ps.train(model, tmp_path / "rows.csv", label="y", privacy={"noise": 2, "classes": classes})
        result.save(tmp_path / "model")
        saved.append({file.name: file.read_bytes() for file in (tmp_path / "model").iterdir()})
        del saved[-1]["theta.safetensors"]
    assert saved[0] == saved[1]
    if classes:
        assert result.predict(pd.DataFrame({"x": [-2.0, 2.0]})).tolist() == labels[:2]


@pytest.mark.long
def test_a_run_reports_epsilon_but_neither_losses_nor_batch_sizes(tmp_path: Path) -> None:
    result = ps.train("mlp", (X, Y), batch_size=20, steps=9, privacy=PRIVATE, workers=2, run=tmp_path / "run")
    history = [*map(json.loads, (result.run / "history.jsonl").read_bytes().splitlines())]
    assert [(point["loss"], point["samples"]) for point in history] == [(None, 20 * n) for n in range(1, 10)]
    summary = json.loads((result.run / "result.json").read_bytes())
    assert (summary["loss"], summary["privacy"]["epsilon"]) == (None, compute_epsilon(0.1, 2.0, 9, 1e-5))
    assert not re.search(r"\bnan\b", result._repr_html_())
    assert "privacy" in required_features(result.job)
    with pytest.raises(ps.RequestError, match="plan cannot be combined with privacy"):
        ps.plan(result.job)


@pytest.mark.parametrize(
    ("key", "value"),
    {
        "mode": "async",
        "backup_workers": 1,
        "aggregate": "median",
        "reduce": "sum",
        "local_steps": 2,
        "push": "int8",
        "servers": 2,
        "standardize": True,
        "missing": "mean",
        "batch_of": "shard",
        "optimizer": "lbfgs",
        "target_loss": 0.0,
        "tolerance": 0.1,
        "max_seconds": 9,
        "start": "earlier",
        "validation": 0.2,
        "test": (X, Y),
    }.items(),
)
def test_a_setting_that_breaks_the_guarantee_is_refused_by_name(key: str, value: Any) -> None:
    with pytest.raises(ps.JobError, match=f"{key}.* cannot be combined with privacy"):
        ps.train("logistic_regression", (X, Y), privacy=PRIVATE, **{key: value})


@pytest.mark.parametrize(
    ("model", "data", "privacy", "said"),
    [
        ("mlp", (X, Y), {}, "'privacy.noise' is missing"),
        ("mlp", (X, Y), {"noise": 1}, "list all possible labels in privacy.classes"),
        ("mlp", (X, 2 * Y), PRIVATE, "a label that is not in privacy.classes"),
        ("mlp", (X, Y), PRIVATE | {"delta": 0.01}, "too large for 200 rows"),
        ("mlp", (X, Y, 1.0 + Y), PRIVATE, "weight"),
        ("mlp", (sparse.csr_array(X), Y), PRIVATE, "sparse data"),
        ("mlp", (pd.DataFrame({"town": ["a", "b"] * 100}), Y), PRIVATE, "'town' has categories"),
        ("sparse_logistic_regression", (X, Y), PRIVATE, "privacy, which must hide"),
        ("factorization_machine", (X, Y), PRIVATE, "privacy, which must hide"),
        ("matrix_factorization", (X, Y), PRIVATE, "privacy, which must hide"),
    ],
)
def test_data_and_models_that_would_reveal_a_row_are_refused(model: str, data: Any, privacy: Any, said: str) -> None:
    with pytest.raises(ps.ParamserverError, match=said):
        ps.train(model, data, privacy=privacy)


def test_estimators_are_refused() -> None:
    with pytest.raises(ValueError, match="privacy"):
        ps.Regressor(settings={"privacy": {"noise": 1}}).fit(X, X[:, 0])


def test_a_private_row_never_becomes_the_header(tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text("NA,0.125,1\n" + "0.5,0.25,0\n1.5,0.75,1\n" * 9, encoding="utf-8")
    with pytest.raises(ps.DataError, match="the header may be a private row"):
        ps.train("logistic_regression", tmp_path / "rows.csv", privacy=PRIVATE)


@pytest.mark.parametrize("data", [{"validation": "./d.csv"}, {"missing": "drop"}])
def test_a_submitted_job_is_checked_too(data: dict[str, Any]) -> None:
    with pytest.raises(ps.JobError, match="cannot be combined with privacy"):
        ps.Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "d.csv"} | data, "privacy": PRIVATE})


@pytest.mark.parametrize("key", ["data", "test"])
@pytest.mark.parametrize("column", ["a", "y"])
def test_the_advice_on_empty_cells_names_no_setting_that_privacy_refuses(key: str, column: str) -> None:
    frame = pd.DataFrame({"a": X[:, 0], "y": X[:, 1]})
    tables = {"data": frame.copy(), "test": frame + 1}
    tables[key].loc[3, column] = np.nan
    with pytest.raises(ps.ParamserverError, match="With privacy, fill such cells yourself") as caught:
        ps.train("linear_regression", tables["data"], "y", test=tables["test"], privacy={"noise": 2.0}, workers=0)
    assert "missing" not in str(caught.value)


@pytest.mark.long
@pytest.mark.parametrize("copied", [5, 1000, 5000])
def test_many_duplicate_rows_get_a_warning(copied: int) -> None:
    frame = pd.DataFrame(np.random.default_rng(0).normal(size=(5000, 2)), columns=["a", "y"])
    both = pd.concat([frame, frame[:copied]])
    result = ps.train("linear_regression", both, "y", privacy={"noise": 2.0}, steps=1, workers=0)
    assert result.data is not None
    assert any("ε is too low" in note for note in result.data.notes) == (copied >= 1000)


@pytest.mark.long
@pytest.mark.parametrize("workers", [0, 1])
def test_a_finished_job_erases_its_secret_and_continues_with_a_new_one(tmp_path: Path, workers: int) -> None:
    def train(run: str, steps: int) -> ps.Result:
        settings: dict[str, Any] = {"privacy": PRIVATE, "batch_size": 20, "steps": steps, "workers": workers}
        result = ps.train("logistic_regression", (X, Y), run=tmp_path / run, **settings)
        assert [(each.version, each.secret) for each in read_snapshots(tmp_path / run / "state")] == [(steps, b"")]
        return result

    first = train("run", 6)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    longer, other = train("run", 9), train("copy", 9)
    assert longer.privacy.epsilon == compute_epsilon(0.1, 2.0, 9, 1e-5) > first.privacy.epsilon
    assert longer.theta_sha256 != other.theta_sha256, "nothing in the state determines the further noise"


def test_the_secret_is_erased_from_the_archive_and_after_a_crash(tmp_path: Path) -> None:
    job = make_job(privacy={"noise": 2.0}, data={"batch_size": 20, "batch_of": "step"}, train={"steps": 3})
    done = Training(job).finish(at_once).controller.snapshot()
    assert done.engine is not None
    stopped = replace(done, engine=done.engine.model_copy(update={"phase": Phase.STOPPED}))

    def files_with_secret() -> list[Path]:
        return [file for file in tmp_path.rglob("*.safetensors") if done.secret.hex().encode() in file.read_bytes()]

    with closing(StateDirectory(tmp_path)) as directory:
        directory.snapshots.begin(stopped)
        directory.snapshots.begin(Snapshot("another", make_job()))
        directory.snapshots.begin(stopped)
        kept = {file: file.read_bytes() for file in files_with_secret()}
        assert len(kept) == 2
        directory.snapshots.save(done)
    assert not files_with_secret()
    # As if the server had died right after it wrote the last snapshot.
    for file, content in kept.items():
        file.write_bytes(content)
    StateDirectory(tmp_path).close()
    assert not files_with_secret()


@pytest.mark.parametrize(("rate", "noise", "steps", "delta"), [(0.001, 1000, 10**9, 1e-5), (1, 190, 10**6, 1 - 1e-15)])
def test_extreme_settings_get_only_the_bound_that_is_quick_to_compute(
    monkeypatch: pytest.MonkeyPatch, rate: float, noise: float, steps: int, delta: float
) -> None:
    dp = pytest.importorskip("dp_accounting")
    monkeypatch.delattr(dp.pld, "PLDAccountant")
    event = dp.SelfComposedDpEvent(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(noise)), steps)
    assert compute_epsilon(rate, noise, steps, delta) == dp.rdp.RdpAccountant().compose(event).get_epsilon(delta)
