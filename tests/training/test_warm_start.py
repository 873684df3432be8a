"""A warm start continues from an earlier model and learns new keys. It refuses new classes and categories."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy.sparse import csr_array
from sklearn.metrics import log_loss

import paramserver as ps
from paramserver.wire.tensors.embeddings import Table, initial_rows

RNG = np.random.default_rng(0)
X = csr_array(RNG.standard_normal((600, 30)) * (RNG.random((600, 30)) < 0.2))
Y = (X.sum(axis=1) > 0).astype(int)
RATINGS = pd.DataFrame({name: RNG.integers(0, 20, 400).astype(str) for name in ("user", "film")})
RATINGS["stars"] = RNG.integers(1, 6, 400)
MODELS = {
    "sparse_logistic_regression": ((X, Y), {}),
    "factorization_machine": ((X, Y), {}),
    "matrix_factorization": (RATINGS, {"label": "stars", "hash": ["user", "film"]}),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("model", MODELS)
def test_two_short_runs_equal_one_long_run(model: str, tmp_path: Path) -> None:
    """Gradient descent on all rows remembers nothing but the parameters."""
    data, columns = MODELS[model]
    settings: dict[str, Any] = columns | {"batch_size": 0, "workers": 0}
    whole = ps.train(model, data, epochs=4, **settings)
    half = ps.train(model, data, epochs=2, **settings)
    half.save(tmp_path / "half")
    for start in (half, tmp_path / "half"):
        assert ps.train(model, data, epochs=2, start=start, **settings).theta_sha256 == whole.theta_sha256


def test_earlier_table_rows_are_kept_and_new_rows_are_initialised_as_usual() -> None:
    def clicks(first: int) -> tuple[csr_array, Any]:
        return csr_array((X.data, X.indices + first, X.indptr), shape=(600, first + 30)), Y

    settings: dict[str, Any] = {"options": {"rank": 4, "drift": 0}, "batch_size": 10, "workers": 0}
    before = ps.train("factorization_machine", clicks(0), **settings)
    assert before.job.train.uses_local_steps
    now = ps.train("factorization_machine", clicks(20), start=before, learning_rate=1e-9, **settings)
    assert now.theta["v.keys"].tolist() == [*range(50)]
    # This includes the optimizer state of each row, in the last columns.
    for rows, width in (("w.rows", 1), ("v.rows", 4)):
        assert now.theta[rows][:20].tobytes() == before.theta[rows][:20].tobytes()
        np.testing.assert_allclose(now.theta[rows][20:30, :width], before.theta[rows][20:30, :width], atol=1e-6)
    new = initial_rows(0, "v", Table(4, 0.05), np.arange(30, 50), np.dtype(np.float32))
    np.testing.assert_allclose(now.theta["v.rows"][30:, :4], new, atol=1e-6)
    assert (now.theta["v.rows"][:30, 4] >= before.theta["v.rows"][:, 4]).all()


@pytest.mark.long
def test_the_result_is_identical_with_worker_processes_and_several_servers() -> None:
    before = ps.train("factorization_machine", (X, Y), workers=0)
    one, other = (
        ps.train("factorization_machine", (X[:300], Y[:300]), start=before, run=False, **processes)
        for processes in ({"workers": 0}, {"workers": 2, "servers": 2})
    )
    assert one.theta_sha256 == other.theta_sha256
    assert one.theta_sha256 != before.theta_sha256


@pytest.mark.long
def test_the_local_optimizer_state_of_rows_is_dropped_if_it_is_not_needed() -> None:
    before = ps.train("factorization_machine", (X, Y), batch_size=10, workers=0)
    now = ps.train("factorization_machine", (X, Y), start=before, optimizer="adagrad", learning_rate=1e-9, workers=0)
    assert now.theta["v.rows"].shape == (30, 8)
    np.testing.assert_allclose(now.theta["v.rows"], before.theta["v.rows"][:, :8], atol=1e-6)
    again = ps.train("factorization_machine", (X, Y), start=now, learning_rate=1e-9, batch_size=10, workers=0)
    np.testing.assert_allclose(again.theta["v.rows"][:, :8], before.theta["v.rows"][:, :8], atol=1e-5)


def test_a_model_of_another_shape_is_named(tmp_path: Path) -> None:
    before = ps.train("factorization_machine", (X, Y), batch_size=10, workers=0)
    # The rows have nine numbers too, but the last is not a factor.
    with pytest.raises(ps.ModelError, match=r"table 'v' has .* shape \(30, 9\); .* rows \(n, 10\) are expected"):
        ps.train("factorization_machine", (X, Y), options={"rank": 9}, start=before, optimizer="sgd", workers=0)
    with pytest.raises(
        ps.ModelError, match=r"has the parameters b \(1,\), .* memory \(3,\), v.keys .* need b \(1,\), w \(30,\)"
    ):
        ps.train("logistic_regression", (X, Y), start=before, standardize=False, workers=0)
    dense = ps.train("logistic_regression", (X, Y), standardize=False, workers=0)
    with pytest.raises(ps.ModelError, match=r"has the parameters b .*, w .*, but .* need b \(1,\), .*, w.keys, w.rows"):
        ps.train("sparse_logistic_regression", (X, Y), start=dense, workers=0)
    np.savez(tmp_path / "theta.npz", **before.theta | {"v.keys": before.theta["v.keys"][::-1]})
    with pytest.raises(ps.ModelError, match=r"ascending keys"):
        ps.train("factorization_machine", (X, Y), start=tmp_path / "theta.npz", workers=0)


def make_mails(rows: int = 200) -> pd.DataFrame:
    chance = np.random.default_rng(1)
    mails = pd.DataFrame(chance.normal(size=(rows, 2)), columns=["a", "b"])
    mails["from"] = chance.choice(["Bari", "Graz", "Oslo"], rows)
    score = mails["b"] + (mails["from"] == "Graz") - (mails["from"] == "Bari")
    mails["kind"] = np.select([mails["a"] > 0.5, score > 0], ["bill", "invitation"], "advert")
    return mails


MAILS = make_mails()
#: One class and one category are still missing. Both sort between the others.
FIRST_MAILS = MAILS[(MAILS["kind"] != "bill") & (MAILS["from"] != "Graz")]


@pytest.mark.parametrize("labels", [MAILS["kind"], MAILS["kind"].map({"advert": 2, "bill": 3, "invitation": 5})])
@pytest.mark.parametrize(("model", "options"), [("logistic_regression", {}), ("mlp", {"hidden": [4]})])
def test_classes_and_categories_that_the_new_data_lacks_keep_their_meaning(
    model: str, options: dict[str, Any], labels: pd.Series
) -> None:
    mails = MAILS.assign(kind=labels)
    first = ps.train(model, mails, label="kind", options=options, epochs=3, workers=0)
    # The mean of `a` differs too.
    fewer = mails.loc[FIRST_MAILS.index]
    now = ps.train(model, fewer, label="kind", start=first, batch_size=0, steps=1, learning_rate=1e-9, workers=0)
    np.testing.assert_allclose(now.predict_proba(mails), first.predict_proba(mails), atol=1e-5)
    # The labels of the new rows have their earlier class numbers.
    expected = log_loss(fewer["kind"], first.predict_proba(fewer), labels=first.classes)
    assert now.loss == pytest.approx(expected, abs=1e-4)


def test_sparse_data_can_have_more_columns_than_the_earlier_data() -> None:
    settings: dict[str, Any] = {"workers": 0, "shards": 2, "standardize": True}
    first = ps.train("logistic_regression", (X[:, :20], Y), **settings)
    now = ps.train("logistic_regression", (X, Y), start=first, steps=1, learning_rate=1e-9, **settings)
    np.testing.assert_allclose(now.theta["w"], np.append(first.theta["w"], np.zeros(10)), atol=1e-6)
    fresh = ps.train("logistic_regression", (X, Y), steps=1, **settings)
    assert now.model is not None
    assert fresh.model is not None
    scaling, own = (model.saved.encoding.scaling for model in (now.model, fresh.model))
    assert scaling is not None
    assert own is not None
    np.testing.assert_allclose(scaling.std, own.std)


def test_a_network_learns_new_features_of_sparse_data() -> None:
    first = ps.train("mlp", (X[:, :20], Y), hidden=[4], epochs=2, workers=0)
    now = ps.train("mlp", (X, Y), start=first, steps=1, learning_rate=1e-9, workers=0)
    assert now.theta["w0"].shape == (30, 4)
    np.testing.assert_allclose(now.theta["w0"][:20], first.theta["w0"], atol=1e-6)


def test_old_and_new_categories_are_listed_with_their_keys() -> None:
    settings: dict[str, Any] = {"label": "kind", "hash": ["from"], "workers": 0}
    known = MAILS[MAILS["kind"] != "bill"]
    first = ps.train("sparse_logistic_regression", known[known["from"] == "Oslo"], **settings)
    now = ps.train("sparse_logistic_regression", known[known["from"] == "Bari"], start=first, **settings)
    assert {*now.data.keys} == {"from=Bari", "from=Oslo"}
    assert {*now.data.keys.values()} <= {*now.theta["w.keys"].tolist()}


@pytest.mark.parametrize(("before", "now"), [([], ["from"]), (["from"], ["from", "a"])])
def test_other_hashed_columns_than_before_are_refused(before: list[str], now: list[str]) -> None:
    settings: dict[str, Any] = {"label": "kind", "standardize": False, "steps": 1, "workers": 0}
    mails = FIRST_MAILS.assign(a=FIRST_MAILS["a"].round().astype(int))
    first = ps.train("logistic_regression", mails, hash=before, **settings)
    with pytest.raises(ps.ModelError, match=r"was trained with hash = .* hash the same columns"):
        ps.train("logistic_regression", mails, hash=now, start=first, **settings)


class Own:
    """A softmax regression that does not say that its labels are classes."""

    def init(self, rng: np.random.Generator, batch: Any) -> dict[str, Any]:  # noqa: ARG002
        return {"w": np.zeros((batch.x.shape[1], batch.classes))}

    def loss_and_grad(self, params: dict[str, Any], batch: Any) -> tuple[float, dict[str, Any]]:
        odds = np.exp(batch.x @ params["w"])
        delta = odds / odds.sum(axis=1, keepdims=True) - np.eye(batch.classes, dtype=odds.dtype)[batch.labels]
        return float(np.square(delta).mean()), {"w": batch.x.T @ delta / batch.n}


@pytest.mark.parametrize(
    ("model", "first", "now", "message"),
    [
        ("logistic_regression", FIRST_MAILS, MAILS, r"know class 'bill', 'Graz' in column 'from', .* without start"),
        (Own, FIRST_MAILS, MAILS[MAILS["kind"] != "bill"], r"does not know 'Graz' in column 'from'"),
        (Own, (X.toarray(), Y), (X.toarray(), 2 * Y), r"label 2 is none of the 2 classes"),
        (Own, (X.toarray(), Y), (X.toarray(), -Y), r"label -1 is none of the 2 classes"),
        ("factorization_machine", (X, Y), (X, 2 * Y), r"does not know class 2"),
        ("logistic_regression", (X, Y * 0 + 1), (X, Y), r"does not know class 0"),
        ("mlp", (X, Y), (X, Y / 2), r"is values, but classes in the earlier data"),
        ("mlp", (X, Y), (X, np.where(Y, "yes", "no")), r"is text, but numbers in the earlier data"),
        ("linear_regression", (X.toarray(), Y), (X.toarray()[:, 1:], Y), r"29 features, but the earlier data has 30"),
    ],
)
def test_what_a_model_cannot_learn_is_named(model: Any, first: Any, now: Any, message: str) -> None:
    settings = {"label": "kind"} if isinstance(first, pd.DataFrame) else {}
    start = ps.train(model, first, steps=2, workers=0, standardize=False, **settings)
    with pytest.raises(ps.RequestError, match=message):
        ps.train(model, now, start=start, steps=2, workers=0, standardize=False, **settings)


@pytest.mark.long
def test_new_regression_labels_are_not_classes() -> None:
    x = X.toarray()
    first = ps.train("linear_regression", (x, Y * 3), workers=0)
    how: dict[str, Any] = {"epochs": 300, "batch_size": 256, "optimizer": "sgd", "workers": 0}
    now = ps.train("linear_regression", (x, Y * 5), start=first, **how)
    assert now.model is not None
    fresh = ps.train("linear_regression", (x, Y * 5), standardize=True, **how)
    np.testing.assert_allclose(now.theta["w"], fresh.theta["w"], atol=1e-3)


def test_new_categories_share_the_feature_of_the_rare_ones() -> None:
    def visits(first: int, cities: int) -> pd.DataFrame:
        numbers = np.repeat(np.arange(first, first + cities), 2)
        return pd.DataFrame({"city": [f"c{n:04}" for n in numbers], "buys": np.where(numbers % 2, "yes", "no")})

    first = ps.train("logistic_regression", visits(0, 150), label="buys", max_categories=120, workers=0)
    later = visits(150, 50).assign(buys="yes")
    # The limit of the new job does not matter.
    now = ps.train("logistic_regression", later, label="buys", start=first, max_categories=110, alpha=0, workers=0)
    assert "the 120 most frequent have a feature each, and the others share one" in " ".join(now.data.notes)
    np.testing.assert_allclose(now.theta["w"][:120], first.theta["w"][:120], atol=1e-6)
    assert now.theta["w"][120] > first.theta["w"][120] + 0.01


def test_the_earlier_model_decides_whether_features_are_standardised(tmp_path: Path) -> None:
    x = X.toarray()
    for how in ({}, {"standardize": False}):
        first = ps.train("linear_regression", (x, Y * 3), workers=0, run=tmp_path / f"run{len(how)}", **how)
        for start in (first, str(first.run)):
            now = ps.train("linear_regression", (x, Y * 5), start=start, epochs=2, workers=0)
            assert now.model.saved.job.data.standardize == (not how)


@pytest.mark.parametrize("is_file", [False, True])
def test_a_new_column_is_left_out_with_a_note(is_file: bool, tmp_path: Path) -> None:
    houses = pd.DataFrame(np.random.default_rng(1).normal(size=(60, 4)), columns=["area", "age", "floor", "price"])
    settings: dict[str, Any] = {"label": "price", "workers": 0}
    first = ps.train("linear_regression", houses[["area", "price"]], **settings)
    houses.to_csv(tmp_path / "houses.csv", index=False)
    data = tmp_path / "houses.csv" if is_file else houses

    def notes(*ignore: str) -> str:
        return " ".join(ps.train("linear_regression", data, start=first, ignore=[*ignore], **settings).data.notes)

    assert "columns that the earlier model does not know are left out: 'age'. To use" in notes("floor")
    assert "left out" not in notes("floor", "age")
