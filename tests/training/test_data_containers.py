"""The same data give the same model in every container, and predicted labels keep their original type."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import paramserver as ps
from paramserver.cli import main

RNG = np.random.default_rng(0)
ROWS = 240
SHOPS = RNG.choice([3, 12, 101], ROWS)
#: The customers of shop 12 are rich. A linear model learns this only if the numbers of the shops are categories.
TABLE = pd.DataFrame(
    {
        "size": RNG.normal(170, 9, ROWS),
        "age": RNG.uniform(20, 70, ROWS),
        "city": RNG.choice(["Ulm", "Bern", "Oslo"], ROWS),
        "shop": SHOPS,
        "rich": np.where(SHOPS == 12, "yes", "no"),
    }
)
NEW = TABLE[::7].reset_index(drop=True)


def categories(table: pd.DataFrame) -> pd.DataFrame:
    return table.astype({"shop": "category"})


def texts(table: pd.DataFrame) -> Any:
    return table.astype({"shop": str}).to_dict("list")


def pair(table: pd.DataFrame) -> Any:
    x = categories(table).drop(columns="rich", errors="ignore")
    return (x, table["rich"]) if "rich" in table else x


def file(name: str, table: pd.DataFrame, **options: Any) -> str:
    getattr(table, f"to_{name}")(f"table.{name}", **options)
    return f"table.{name}"


#: Containers for the same table. Those in `UNTYPED` do not mark the shops as categories.
KINDS: dict[str, Any] = {
    "pandas": categories,
    "pandas-text": lambda table: table.astype({"shop": str, "city": "category"}),
    "pandas-string": lambda table: table.astype({"shop": "string", "city": "string"}),
    "pandas-numbers": lambda table: table,
    "polars": lambda table: pl.DataFrame(texts(table)),
    "polars-categorical": lambda table: pl.DataFrame(texts(table)).cast({"shop": pl.Categorical}),
    "polars-enum": lambda table: pl.DataFrame(texts(table)).cast({"shop": pl.Enum(["3", "12", "101"])}),
    "pyarrow": lambda table: pa.table(texts(table)),
    "pyarrow-dictionary": lambda table: pa.Table.from_pandas(categories(table)),
    "arrays": lambda table: {name: np.array(column) for name, column in texts(table).items()},
    "lists": texts,
    "records": lambda table: table.astype({"shop": str}).to_dict("records"),
    "pair": pair,
    "csv": lambda table: file("csv", table, index=False),
    "parquet": lambda table: file("parquet", categories(table)),
    "feather": lambda table: file("feather", categories(table)),
}
UNTYPED = {"pandas-numbers", "csv"}


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def trained(kind: str, **settings: Any) -> Any:
    settings |= {"categories": ["shop"]} if kind in UNTYPED else {}
    settings |= {"label": "rich"} if kind != "pair" else {}
    return ps.train("softmax_regression", KINDS[kind](TABLE), **{"steps": 60, "workers": 0} | settings)


@cache
def first() -> Any:
    return trained("pandas")


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_of_table_gives_the_same_model(kind: str) -> None:
    result = trained(kind)
    assert (result.predict(NEW) == NEW["rich"]).all()
    assert result.theta_sha256 == first().theta_sha256


@pytest.mark.parametrize("kind", KINDS)
def test_new_rows_can_be_of_any_kind(kind: str) -> None:
    assert (first().predict(KINDS[kind](NEW.drop(columns="rich"))) == NEW["rich"]).all()
    assert first().model.evaluate(KINDS[kind](NEW))["accuracy"] == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["pandas", "pandas-text", "polars", "polars-categorical", "polars-enum", "pyarrow"])
def test_estimators_take_tables(kind: str) -> None:
    x, y = KINDS[kind](TABLE.drop(columns="rich")), TABLE["rich"]
    model = ps.Classifier(epochs=60, workers=0).fit(x, y)
    assert (model.predict(x) == y).all()
    assert model.score(x, y) == 1
    assert ps.Regressor(workers=0).fit(x, SHOPS == 12).score(x, SHOPS == 12) > 0.99


def test_worker_processes_give_the_same_model() -> None:
    result = trained("pandas", workers=1, run=False, test=KINDS["polars"](NEW))
    assert result.theta_sha256 == first().theta_sha256
    assert result.metrics["test_accuracy"] == 1
    assert (result.predict(NEW) == NEW["rich"]).all()


#: The classes of each kind of label, in ascending order.
LABELS: dict[str, list[Any]] = {
    "text": ["no", "yes"],
    "digits-as-text": ["5", "7"],
    "leading-space": [" <=50K", " >50K"],
    "integers": [2, 5, 9],
    "large-ids": [2**60 + 1, 2**60 + 2, 2**60 + 3],
    "bool": [False, True],
    "category": ["large", "medium", "small"],
}
CLASS = np.arange(ROWS) % 3
POINTS = pd.DataFrame({"a": CLASS == 1, "b": CLASS == 2}) + RNG.normal(0, 0.05, (ROWS, 2))
JOB = """task.use = "softmax_regression"
data = { source = "table.parquet", label = "y", standardize = true }"""


def call(x: Any, y: Any = None, model: str = "softmax_regression", **settings: Any) -> Any:
    return ps.train(model, x, y, epochs=60, workers=0, **settings).model


def job_file(x: pd.DataFrame, y: Any) -> Any:
    file("parquet", x.assign(y=y))
    Path("job.toml").write_text(JOB)
    return ps.train(ps.Job.from_toml("job.toml"), workers=0).model


def load(x: pd.DataFrame, y: Any) -> Any:
    call(x, y).save("model")
    return ps.load("model")


ENTRY_POINTS: dict[str, Any] = {
    "pair": call,
    "column": lambda x, y: call(x.assign(y=y), label="y"),
    "mlp": lambda x, y: call(x, y, "mlp"),
    "job-file": job_file,
    "load": load,
    "estimator": lambda x, y: ps.Classifier(epochs=60, workers=0).fit(x, y),
    "model-of-estimator": lambda x, y: ps.Classifier(epochs=60, workers=0).fit(x, y).model_,
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
@pytest.mark.parametrize("kind", LABELS)
def test_predicted_labels_keep_their_original_type(kind: str, entry_point: str) -> None:
    labels = LABELS[kind]
    y = pd.Series([labels[each % len(labels)] for each in CLASS], dtype="category" if kind == "category" else None)
    model = ENTRY_POINTS[entry_point](POINTS, y)
    found = model.predict(POINTS)
    assert (found == y).mean() > 0.99
    assert {type(label) for label in found.tolist()} == {type(labels[0])}
    classes = model.classes_ if entry_point == "estimator" else model.classes
    # As text, True differs from 1.
    assert str(classes.tolist()) == str(labels)


@pytest.mark.exhaustive
@pytest.mark.parametrize("model", ["linear_regression", "mlp"])
def test_float_labels_mean_regression_even_if_they_are_whole_numbers(model: str) -> None:
    result = ps.train(model, POINTS, CLASS + 1.0, workers=0, epochs=300)
    assert len(result.model.classes) == 0
    assert result.predict(POINTS) == pytest.approx(CLASS + 1.0, abs=0.4)


#: Models, with the columns of `TABLE` that they learn from.
MODELS: dict[str, list[str]] = {
    "linear_regression": ["city", "size", "age"],
    "logistic_regression": ["city", "size", "rich"],
    "softmax_regression": ["age", "size", "city"],
    "mlp": ["city", "size", "rich"],
    "sparse_logistic_regression": ["city", "rich"],
    "factorization_machine": ["city", "rich"],
    "matrix_factorization": ["city", "place", "age"],
}


@pytest.mark.long
@pytest.mark.parametrize("model", MODELS)
def test_every_entry_point_trains_the_same_model(model: str) -> None:
    *features, label = MODELS[model]
    table = TABLE.assign(place=SHOPS.astype(str))[MODELS[model]]
    file("parquet", table)
    settings: dict[str, Any] = {"label": label, "source": "table.parquet"}
    if model in ("sparse_logistic_regression", "factorization_machine"):
        settings["hash"] = features
    job = {"task": {"use": model}, "data": settings}
    Path("job.toml").write_text(
        f'task.use = "{model}"\ndata = {{ ' + ", ".join(f"{key} = {value!r}" for key, value in settings.items()) + " }"
    )
    call_settings = {key: value for key, value in settings.items() if key != "source"}
    expected = ps.train(model, table, workers=0, **call_settings)
    found = {
        "file": ps.train(model, "table.parquet", workers=0, **call_settings),
        "workers": ps.train(model, table, workers=2, run=False, **call_settings),
        "job": ps.train(ps.Job.from_dict(job), workers=0),
        "job file": ps.train(ps.Job.from_toml("job.toml"), workers=0),
    }
    assert {name: result.theta_sha256 for name, result in found.items()} == dict.fromkeys(found, expected.theta_sha256)
    with pytest.raises(SystemExit) as ended:
        main(["train", "job.toml", "--run", "run"])
    assert ended.value.code == 0
    assert ps.load("run").theta.keys() == expected.theta.keys()
    for name, values in ps.load("run").theta.items():
        assert values.tobytes() == expected.theta[name].tobytes()
    if model in ("linear_regression", "logistic_regression"):
        estimator: Any = ps.Regressor if model == "linear_regression" else ps.Classifier
        fitted = estimator(workers=0, settings={"shards": 4}).fit(table[features], table[label])
        # A regressor scales its labels, which changes the last digit.
        assert fitted.coef_.ravel() == pytest.approx(expected.model.linear()[0].ravel(), rel=1e-6)
