"""What a worker computes for a given job changes only together with the version of the protocol.

`protocol_versions/N.json` records what version N computes, and is never edited once the version is released. If this
test fails, workers of that version would silently compute something else than ours. Raise `PROTOCOL`, update the
specification, and record the new version with `make formats`.
"""

from __future__ import annotations

import dataclasses
import json
import re
import tempfile
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.tabular.models.linear import LinearRegression, LogisticRegression
from paramserver.tabular.models.mlp import Mlp
from paramserver.wire.job.schema import KEYS, DataSection
from paramserver.wire.job.setting import EVERY_WORKER
from paramserver.wire.transport.features import PROTOCOL
from paramserver.worker.data.batch_order import select_shard_rows

RECORD = Path(__file__).with_name("protocol_versions") / f"{PROTOCOL}.json"
DOCUMENT = (Path(__file__).parents[2] / "docs/wire-format.md").read_text(encoding="utf-8")
ADVICE = f"workers of protocol {PROTOCOL} compute something else: see the docstring of {Path(__file__).name}"

MODELS = {
    "linear_regression": LinearRegression,
    "logistic_regression": LogisticRegression,
    "softmax_regression": LogisticRegression,
    "mlp": Mlp,
}

#: The model, its options, the number of classes (0: values), and other keys. With 1,100 rows, each default shard has
#: two batches, so five steps reach the third epoch.
JOBS: dict[str, tuple[str, dict[str, Any], int, dict[str, dict[str, Any]]]] = {
    "linear": ("linear_regression", {}, 0, {}),
    "logistic": ("logistic_regression", {}, 2, {}),
    "logistic, three classes": ("logistic_regression", {}, 3, {}),
    "softmax": ("softmax_regression", {}, 3, {}),
    "mlp, values": ("mlp", {"hidden": [2]}, 0, {}),
    "mlp, classes": ("mlp", {"hidden": [2], "activation": "tanh", "alpha": 30.0}, 3, {}),
    "penalties": ("linear_regression", {"l2": 0.1, "alpha": 30.0}, 0, {}),
    "batches of a step": ("linear_regression", {}, 0, {"data": {"batch_of": "step", "batch_size": 300, "shards": 3}}),
    "seed": ("linear_regression", {}, 0, {"train": {"seed": 7}}),
    "standardize": ("linear_regression", {}, 0, {"data": {"standardize": True}}),
    "standardize_label": ("mlp", {"hidden": [2]}, 0, {"data": {"standardize_label": True}}),
    "class_weight": ("logistic_regression", {}, 2, {"data": {"class_weight": "balanced"}}),
    "shard_weights": ("linear_regression", {}, 0, {"data": {"shard_weights": [1.0, 2.0, 3.0, 4.0]}}),
    "local_steps": ("linear_regression", {}, 0, {"train": {"local_steps": 2}}),
}


def defaults() -> dict[str, Any]:
    """Return the defaults of the keys and options that every worker reads."""
    job = ps.Job.from_json('{"task": {"use": "any"}, "data": {"source": "any"}}')
    core_keys = [str(key) for key in KEYS if key.declared.reader is EVERY_WORKER]
    keys = {key: attrgetter(key)(job) for key in core_keys if key not in ("task.use", "data.source")}
    options = {use: dataclasses.asdict(model()) for use, model in MODELS.items()}
    return dict(json.loads(json.dumps({"keys": keys, "options": options})))


def rows_in_blocks() -> list[list[int]]:
    """Return some rows of each shard of data that is large enough to be sharded in blocks."""
    data = DataSection(source="any", shards=3)
    return [[int(row) for row in select_shard_rows(data, 5, shard, 10_000)[::400]] for shard in range(3)]


def trained(name: str, folder: Path) -> list[float]:
    """Return the losses and θ of a short job, which depend on its shards, its batches and its model."""
    use, options, classes, sections = JOBS[name]
    row = np.arange(1100)
    x = np.column_stack([row * 37 % 101 / 64, row * 59 % 83 / 32 - 1])
    y = row * row % 7 % classes if classes else x @ [2.0, -1.0] + row % 11 / 8
    np.savez(folder / "data.npz", x=x, y=y)
    task = {"use": use, "options": options}
    if use == "mlp":
        # A worker may draw the initial θ with any generator.
        shapes = {"w0": (2, 2), "b0": (2,), "w1": (2, classes or 1), "b1": (classes or 1,)}
        first: dict[str, Any] = {key: np.cos(np.arange(np.prod(shape))).reshape(shape) for key, shape in shapes.items()}
        np.savez(folder / "start.npz", **first)
        task["start"] = str(folder / "start.npz")
    data = {"source": str(folder / "data.npz")} | sections.get("data", {})
    train = {"steps": 5, "dtype": "float64"} | sections.get("train", {})
    # As on the wire: the client fills in nothing.
    job = ps.Job.from_json(json.dumps({"task": task, "data": data, "train": train}))
    result = ps.train(job, workers=0, run=False, progress=False)
    theta = np.concatenate([result.theta[key].ravel() for key in sorted(result.theta)])
    return [float(f"{value:.12g}") for value in (*(point.loss for point in result.history), *theta)]


@pytest.fixture(scope="module")
def recorded() -> Any:
    return json.loads(RECORD.read_text(encoding="utf-8"))


def test_defaults_are_those_of_this_version(recorded: Any) -> None:
    assert defaults() == recorded["defaults"], ADVICE


def test_large_data_is_sharded_as_in_this_version(recorded: Any) -> None:
    assert rows_in_blocks() == recorded["rows"], ADVICE


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", JOBS)
def test_a_job_is_computed_as_in_this_version(recorded: Any, name: str, tmp_path: Path) -> None:
    np.testing.assert_allclose(trained(name, tmp_path), recorded["jobs"][name], rtol=1e-9, atol=1e-12, err_msg=ADVICE)


def test_the_specification_states_the_version_and_every_default() -> None:
    assert f"This page describes **version {PROTOCOL}**" in DOCUMENT
    assert f"pb.Join(protocol={PROTOCOL}," in DOCUMENT
    stated = {name: json.loads(value) for name, value in re.findall(r"^\| `([\w.]+)` \| `([^`]+)` \|", DOCUMENT, re.M)}
    found = defaults()
    for values in (found["keys"], *found["options"].values()):
        assert {name: stated.get(name) for name in values} == values


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        jobs = {name: trained(name, Path(tempfile.mkdtemp(dir=temporary))) for name in JOBS}
    text = json.dumps({"defaults": defaults(), "rows": rows_in_blocks(), "jobs": jobs}, indent=2)
    with RECORD.open("x", encoding="utf-8") as file:
        file.write(re.sub(r"\[[^\[\]]*\]", lambda numbers: json.dumps(json.loads(numbers[0])), text) + "\n")
