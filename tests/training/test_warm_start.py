"""A warm start continues from an earlier model and learns new rows, classes and categories."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy.sparse import csr_array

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

    settings: dict[str, Any] = {"options": {"rank": 4}, "batch_size": 10, "workers": 0}
    before = ps.train("factorization_machine", clicks(0), **settings)
    assert before.job.train.uses_local_steps
    now = ps.train("factorization_machine", clicks(20), start=before, learning_rate=1e-9, **settings)
    assert now.theta["v.keys"].tolist() == [*range(50)]
    # This includes the optimizer state of each row, in the last column.
    for rows in ("w.rows", "v.rows"):
        assert now.theta[rows][:20].tobytes() == before.theta[rows][:20].tobytes()
        np.testing.assert_allclose(now.theta[rows][20:30, :-1], before.theta[rows][20:30, :-1], atol=1e-6)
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
    with pytest.raises(ps.ModelError, match=r"has the parameters b \(1,\), v.keys .* need b \(1,\), w \(30,\)"):
        ps.train("logistic_regression", (X, Y), start=before, standardize=False, workers=0)
    dense = ps.train("logistic_regression", (X, Y), standardize=False, workers=0)
    with pytest.raises(ps.ModelError, match=r"has the parameters b .*, w .*, but .* need b \(1,\), w.keys, w.rows"):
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
#: The loss has a single minimum, which these steps reach.
UNTIL_CONVERGED: dict[str, Any] = {
    "options": {"l2": 0.1},
    "dtype": "float64",
    "standardize": False,
    "batch_size": 0,
    "optimizer": "sgd",
    "learning_rate": 0.5,
    "epochs": 500,
    "workers": 0,
}


@pytest.mark.long
def test_new_classes_and_categories_are_learnt_as_well_as_from_scratch() -> None:
    first = ps.train("softmax_regression", FIRST_MAILS, label="kind", **UNTIL_CONVERGED)
    both = ps.train("softmax_regression", MAILS, label="kind", start=first, **UNTIL_CONVERGED)
    fresh = ps.train("softmax_regression", MAILS, label="kind", **UNTIL_CONVERGED)
    assert both.model is not None
    assert both.model.classes.tolist() == ["advert", "bill", "invitation"]
    for name in ("w", "b"):
        np.testing.assert_allclose(both.theta[name], fresh.theta[name], atol=1e-6)
    # Classes and categories that are rare in the new data are not forgotten.
    again = ps.train("softmax_regression", FIRST_MAILS, label="kind", start=both, steps=1, workers=0, standardize=False)
    assert again.theta["w"].shape == (5, 3)


def test_earlier_parameters_are_matched_by_feature_and_class_names(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"label": "kind", "options": {"hidden": [4]}, "workers": 0}
    first = ps.train("mlp", FIRST_MAILS, epochs=3, **settings)
    first.save(tmp_path / "first")
    MAILS.assign(a=MAILS["a"] + 5).to_csv(tmp_path / "mails.csv", index=False)
    now = ps.train("mlp", tmp_path / "mails.csv", start=tmp_path / "first", steps=1, learning_rate=1e-9, **settings)
    old, new = first.theta, now.theta
    # a, b, Bari and Oslo, then advert and invitation.
    np.testing.assert_allclose(new["w0"][[0, 1, 2, 4]], old["w0"], atol=1e-6)
    np.testing.assert_allclose(new["b0"], old["b0"], atol=1e-6)
    np.testing.assert_allclose(new["w1"][:, [0, 2]], old["w1"], atol=1e-6)
    np.testing.assert_allclose(new["b1"][[0, 2]], old["b1"], atol=1e-6)
    # The others start like those of a new model.
    assert new["w0"][3].all()
    assert new["w1"][:, 1].all()
    assert abs(new["b1"][1]) < 1e-6
    # Otherwise the earlier weights would mean something else.
    assert now.model is not None
    assert first.model is not None
    scaling, before = (model.saved.encoding.scaling for model in (now.model, first.model))
    assert scaling is not None
    assert before is not None
    np.testing.assert_allclose(scaling.mean[:2], before.mean[:2])
    np.testing.assert_allclose(scaling.std[:2], before.std[:2])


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


def test_old_and_new_categories_are_listed_with_their_keys() -> None:
    settings: dict[str, Any] = {"label": "kind", "hash": ["from"], "workers": 0}
    known = MAILS[MAILS["kind"] != "bill"]
    first = ps.train("sparse_logistic_regression", known[known["from"] == "Oslo"], **settings)
    now = ps.train("sparse_logistic_regression", known[known["from"] == "Bari"], start=first, **settings)
    assert {*now.data.keys} == {"from=Bari", "from=Oslo"}
    assert {*now.data.keys.values()} <= {*now.theta["w.keys"].tolist()}


class Own:
    """A softmax regression that does not say how it grows."""

    def init(self, rng: np.random.Generator, batch: Any) -> dict[str, Any]:  # noqa: ARG002
        return {"w": np.zeros((batch.x.shape[1], batch.classes))}

    def loss_and_grad(self, params: dict[str, Any], batch: Any) -> tuple[float, dict[str, Any]]:
        odds = np.exp(batch.x @ params["w"])
        delta = odds / odds.sum(axis=1, keepdims=True) - np.eye(batch.classes, dtype=odds.dtype)[batch.labels]
        return float(np.square(delta).mean()), {"w": batch.x.T @ delta / batch.n}


class Growing(Own):
    """The same, with the missing method."""

    def axes(self, batch: Any) -> dict[str, Any]:  # noqa: ARG002
        return {"w": ("features", "classes")}


@pytest.mark.parametrize(
    ("model", "first", "now", "message"),
    [
        (Own, FIRST_MAILS, MAILS, r"does not know class 'bill', 'Graz' in column 'from', and Own cannot learn more"),
        (Own, FIRST_MAILS, MAILS[MAILS["kind"] != "bill"], r"does not know 'Graz' in column 'from'"),
        (Own, (X.toarray(), Y), (X.toarray(), 2 * Y), r"label 2 is none of the 2 classes"),
        ("factorization_machine", (X, Y), (X, 2 * Y), r"cannot learn other classes .*; new in the data: class 2"),
        ("logistic_regression", (X, Y * 0 + 1), (X, Y), r"cannot learn other classes .*; new in the data: class 0"),
        ("linear_regression", (X.toarray(), Y), (X.toarray()[:, 1:], Y), r"29 features, but the earlier data has 30"),
    ],
)
def test_what_a_model_cannot_learn_is_named(model: Any, first: Any, now: Any, message: str) -> None:
    settings = {"label": "kind"} if isinstance(first, pd.DataFrame) else {}
    start = ps.train(model, first, steps=2, workers=0, standardize=False, **settings)
    with pytest.raises(ps.RequestError, match=message):
        ps.train(model, now, start=start, steps=2, workers=0, standardize=False, **settings)


def test_a_logistic_regression_of_two_classes_learns_a_third() -> None:
    first = ps.train("logistic_regression", FIRST_MAILS, label="kind", workers=0)
    now = ps.train("logistic_regression", MAILS, label="kind", start=first, steps=1, learning_rate=1e-9, workers=0)
    old = FIRST_MAILS.drop(columns="kind")
    # The new class begins with the score 0.
    assert now.model is not None
    assert now.model.classes.tolist() == ["advert", "bill", "invitation"]
    advert, _, invitation = now.predict_proba(old).T
    np.testing.assert_allclose(invitation / advert, np.divide(*first.predict_proba(old).T[::-1]), rtol=1e-5)


def test_a_custom_model_can_define_how_it_grows() -> None:
    first = ps.train(Growing, FIRST_MAILS, label="kind", steps=2, workers=0)
    now = ps.train(Growing, MAILS, label="kind", start=first, steps=1, learning_rate=1e-9, workers=0)
    np.testing.assert_allclose(now.theta["w"][np.ix_([0, 1, 2, 4], [0, 2])], first.theta["w"], atol=1e-6)
    assert now.theta["w"].shape == (5, 3)


@pytest.mark.long
def test_new_regression_labels_are_not_classes() -> None:
    x = X.toarray()
    first = ps.train("linear_regression", (x, Y * 3), workers=0)
    how: dict[str, Any] = {"epochs": 300, "optimizer": "sgd", "workers": 0}
    now = ps.train("linear_regression", (x, Y * 5), start=first, **how)
    assert now.model is not None
    fresh = ps.train("linear_regression", (x, Y * 5), standardize=True, **how)
    np.testing.assert_allclose(now.theta["w"], fresh.theta["w"], atol=1e-3)


def test_known_categories_keep_their_features_among_thousands_of_new_ones() -> None:
    def visits(first: int, cities: int) -> pd.DataFrame:
        numbers = np.repeat(np.arange(first, first + cities), 2)
        return pd.DataFrame({"city": [f"c{n:04}" for n in numbers], "buys": np.where(numbers % 2, "yes", "no")})

    settings: dict[str, Any] = {"label": "buys", "standardize": False, "workers": 0, "max_categories": 1000}
    first = ps.train("softmax_regression", visits(0, 50), **settings)
    now = ps.train("softmax_regression", visits(50, 1500), start=first, steps=1, learning_rate=1e-9, **settings)
    # The last feature stands for all rare categories.
    assert now.theta["w"].shape == (1001, 2)
    np.testing.assert_allclose(now.theta["w"][:50], first.theta["w"], atol=1e-6)
    assert (now.predict(visits(0, 50)[["city"]]) == visits(0, 50)["buys"]).all()


def test_the_earlier_model_decides_whether_features_are_standardised(tmp_path: Path) -> None:
    x = X.toarray()
    for how in ({}, {"standardize": False}):
        first = ps.train("linear_regression", (x, Y * 3), workers=0, run=tmp_path / f"run{len(how)}", **how)
        for start in (first, str(first.run)):
            now = ps.train("linear_regression", (x, Y * 5), start=start, epochs=2, workers=0)
            assert now.model.saved.job.data.standardize == (not how)
