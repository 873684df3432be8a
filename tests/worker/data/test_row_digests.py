"""The digests of a site depend on its rows, and on nothing else."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy import sparse

from paramserver.models.array_examples import ArrayExamples
from paramserver.models.loading.access import Access
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import Job
from paramserver.worker.compute import GradientComputation
from paramserver.worker.data.row_digests import Digests, digests_of_examples

RANDOM = np.random.default_rng(0)
TABLE = pd.DataFrame(
    {
        "age": RANDOM.integers(20, 80, 3000),
        "dose": np.where(RANDOM.random(3000) < 0.1, np.nan, RANDOM.integers(0, 99, 3000) / 4),
        "city": RANDOM.choice(["Graz", "Oslo", "Pisa"], 3000),
        "ill": RANDOM.choice(["no", "yes"], 3000),
    }
)


def computation(folder: Path, source: str, objects: dict[str, Any] | None = None, **data: Any) -> GradientComputation:
    data = {"source": source, "sites": 2, "label": "" if objects else "ill", "missing": "mean", **data}
    job = Job.from_dict({"task": {"use": "logistic_regression"}, "data": data})
    return GradientComputation(job, Access.unrestricted(folder, objects))


def digests(folder: Path, table: pd.DataFrame, name: str = "rows.csv", **data: Any) -> Digests:
    table.to_csv(folder / name, index=False) if name.endswith(".csv") else table.to_parquet(folder / name, index=False)
    return computation(folder, name, **data).site_digests()


def test_the_format_of_the_file_and_the_order_of_the_columns_do_not_matter(tmp_path: Path) -> None:
    assert digests(tmp_path, TABLE) == digests(tmp_path, TABLE[["city", "ill", "dose", "age"]], "rows.parquet")


def test_another_order_of_the_rows_changes_only_the_exact_digest(tmp_path: Path) -> None:
    first, other = digests(tmp_path, TABLE), digests(tmp_path, TABLE.sort_values(["city", "ill"], ascending=False))
    assert first.exact != other.exact
    assert first.unordered == other.unordered


@pytest.mark.parametrize(("column", "value"), [("age", 19), ("dose", 0.1), ("city", "Ulm"), ("ill", "maybe")])
def test_one_changed_cell_changes_both_digests(tmp_path: Path, column: str, value: Any) -> None:
    changed = TABLE.copy()
    changed.loc[1234, column] = value
    assert {*digests(tmp_path, TABLE)}.isdisjoint(digests(tmp_path, changed))


def test_the_same_cells_in_other_rows_are_other_data(tmp_path: Path) -> None:
    assert {*digests(tmp_path, TABLE)}.isdisjoint(digests(tmp_path, TABLE.assign(age=TABLE.age.to_numpy()[::-1])))


def test_other_validation_data_changes_the_exact_digest(tmp_path: Path) -> None:
    found = []
    for rows in (10, 11):
        TABLE[:rows].to_csv(tmp_path / "validation.csv", index=False)
        found.append(digests(tmp_path, TABLE, validation="validation.csv"))
    assert found[0].exact != found[1].exact
    assert found[0].unordered == found[1].unordered


@pytest.mark.parametrize("form", ["sparse", "examples"])
def test_sparse_rows_and_examples_are_recognised_in_any_order(tmp_path: Path, form: str) -> None:
    def of(x: Any, y: Any) -> Digests:
        if form == "examples":
            return digests_of_examples(ArrayExamples(x.reshape(-1, 2, 3), y))
        return computation(tmp_path, "rows", {"rows": (sparse.csr_array(x), y)}).site_digests()

    x, y = RANDOM.random((200, 6)) * (RANDOM.random((200, 6)) < 0.2), RANDOM.integers(0, 2, 200)
    first, backwards = of(x, y), of(x[::-1], y[::-1])
    assert (first.exact == backwards.exact, first.unordered == backwards.unordered) == (False, True)
    assert {*first}.isdisjoint(of(x[::-1], y))


def test_a_process_refuses_a_file_that_has_changed_since_its_site_joined(tmp_path: Path) -> None:
    known = digests(tmp_path, TABLE).exact
    digests(tmp_path, TABLE[1:])
    later = computation(tmp_path, "rows.csv")
    later.data.site_digest = known
    with pytest.raises(DataError, match="has changed since it joined the job"):
        later.shard_stats(0)
