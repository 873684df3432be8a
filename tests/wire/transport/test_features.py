"""The features that a job needs from its workers."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from paramserver.wire.job.schema import Job
from paramserver.wire.transport.features import FEATURES, required_features

DOCUMENT = (Path(__file__).parents[3] / "docs/wire-format.md").read_text(encoding="utf-8")


def make_job(**tables: dict[str, Any]) -> Job:
    return Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}} | tables)


@pytest.mark.parametrize(
    ("tables", "features"),
    [
        ({}, []),
        ({"train": {"mode": "ssp", "refuse_norm": 1.0}, "optimizer": {"clip_norm": 1.0}}, []),
        ({"data": {"source": "a", "standardize": True, "test": "b", "missing": "error"}}, []),
        ({"data": {"source": "a", "standardize_label": True}}, ["data.standardize_label"]),
        ({"data": {"source": "a", "class_weight": "balanced"}}, ["data.class_weight"]),
        ({"optimizer": {"name": "lbfgs", "curvature": True}}, ["optimizer.curvature"]),
        ({"wire": {"push": "mine.py:Top", "exact_every": 2}}, ["wire.push=own"]),
        ({"train": {"local_steps": 2}}, ["train.local_steps"]),
        (
            {"train": {"local_steps": 2, "local_update": "difference", "local_learning_rate": 0.1}},
            ["train.local_steps", "train.local_update=difference"],
        ),
        ({"wire": {"push": "int8", "pull": "bf16"}}, ["wire.push=int8", "wire.pull=bf16"]),
    ],
)
def test_a_job_requires_the_features_that_change_the_work_of_its_workers(
    tables: dict[str, Any], features: list[str]
) -> None:
    assert required_features(make_job(**tables)) == features
    assert required_features(make_job(**tables), has_tables=True) == [*features, "tables"]


def test_the_document_lists_every_feature() -> None:
    section = DOCUMENT.split("### Features")[1].split("###")[0]
    first_column = "".join(re.findall(r"^\|([^|]+)\|", section, re.MULTILINE))
    others = section.partition("<!-- other features -->")[2]
    assert sorted(re.findall(r"`([^`]+)`", first_column + others)) == sorted(FEATURES)
