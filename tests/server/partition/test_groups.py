"""Each parameter group is updated as if it had a separate optimizer."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.update import Updater
from paramserver.wire.errors import JobError
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Layout

SHAPES = [("a.weight", (7, 3)), ("a.bias", (3,)), ("b.weight", (5,)), ("b.bias", (2,)), ("mean", (4,))]
GROUPS = [
    {"tensors": ["*.bias"], "weight_decay": 0.0},
    {"tensors": ["b.*"], "learning_rate": 0.01},
    {"tensors": ["mean"], "average": True},
]


def job(**optimizer: Any) -> Job:
    tables = {"task": {"use": "t"}, "data": {"source": "d"}, "train": {"dtype": "float64"}}
    return Job.from_dict({**tables, "optimizer": {"learning_rate": 0.1, **optimizer}})


def trained(described: Job, layout: Layout, gradients: list[Any], block: int, fuse: bool = False) -> Any:
    update = Updater(described, BUILT_IN, layout, block, 100, fuse)
    theta = np.linspace(-1, 1, layout.size)
    one = (GradientHeader("w", 0, 1, 0, 0, 1, 0.0),)
    for version, gradient in enumerate(gradients, 1):
        blocks = [[gradient[start : start + block]] for start in range(0, layout.size, block)]
        update.apply(theta, blocks, version, version, one)
    return layout.views(theta)


@pytest.mark.parametrize("block", [4, 1000])
@pytest.mark.parametrize("fuse", [False, True])
@pytest.mark.parametrize("optimizer", [{"name": "adamw", "weight_decay": 0.1}, {"momentum": 0.9, "weight_decay": 0.1}])
def test_each_group_has_the_bits_of_a_separate_optimizer(optimizer: dict[str, Any], fuse: bool, block: int) -> None:
    layout = Layout(SHAPES, "float64")
    gradients = [*np.random.default_rng(0).normal(size=(9, layout.size))]
    found = trained(job(**optimizer, groups=GROUPS), layout, gradients, block, fuse)
    own = {
        "a.weight": job(**optimizer),
        "a.bias": job(**{**optimizer, "weight_decay": 0.0}),
        "b.bias": job(**{**optimizer, "weight_decay": 0.0}),
        "b.weight": job(**{**optimizer, "learning_rate": 0.01}),
        "mean": job(learning_rate=1.0),
    }
    for name, described in own.items():
        expected = trained(described, layout, gradients, 1000)[name]
        np.testing.assert_allclose(found[name], expected, rtol=1e-14, atol=1e-16)


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        ({"name": "ftrl", "groups": GROUPS[:1]}, "groups cannot be combined with ftrl"),
        ({"name": "lamb.py:Lamb", "groups": GROUPS}, "groups, such as .* normalisation, cannot be combined with lamb"),
        (
            {"groups": [{"tensors": ["a"], "average": True, "learning_rate": 1.0}]},
            "average = true has no learning_rate",
        ),
        ({"groups": [{"tensor": ["a"]}]}, r"unknown key 'optimizer\.groups\.0\.tensor', did you mean 'tensors'"),
    ],
)
def test_invalid_groups_are_refused(optimizer: dict[str, Any], message: str) -> None:
    with pytest.raises(JobError, match=message):
        job(**optimizer)


@pytest.mark.parametrize("block", [4, 1000])
def test_averaged_tensors_neither_count_in_the_norm_nor_are_clipped(block: int) -> None:
    layout = Layout([("a", (6,)), ("mean", (4,)), ("b", (3,)), ("variance", (5,))], "float64")
    described = job(clip_norm=0.5, groups=[{"tensors": ["mean", "variance"], "average": True}])
    gradients = np.random.default_rng(0).normal(size=(3, layout.size))
    gradients[1] *= 0.01
    expected = layout.views(np.linspace(-1, 1, layout.size))
    for gradient in gradients:
        parts = layout.views(gradient)
        factor = min(1, 0.5 / np.linalg.norm(np.concatenate([parts["a"], parts["b"]])))
        for name, part in parts.items():
            expected[name] -= part if name in ("mean", "variance") else 0.1 * factor * part
    found = trained(described, layout, [*gradients], block)
    for name, values in expected.items():
        np.testing.assert_allclose(found[name], values, rtol=1e-14)


def test_the_median_of_averaged_tensors_uses_their_values() -> None:
    """One of three workers sends nonsense."""
    layout = Layout([("mean", (4,))], "float64")
    tables = job(groups=[{"tensors": ["mean"], "average": True}]).model_dump()
    tables["train"] |= {"aggregate": "median"}
    update = Updater(Job.from_dict(tables), BUILT_IN, layout, 1000, 100, False)
    theta, values = np.zeros(4), np.random.default_rng(1).normal(size=(3, 4))
    values[1] = 1e9
    samples = (5, 6, 7)
    sent = [n * (theta - own) for n, own in zip(samples, values, strict=True)]
    update.apply(theta, [sent], 1, 1, [GradientHeader("w", s, 1, 0, 0, n, 0.0) for s, n in enumerate(samples)])
    np.testing.assert_allclose(theta, np.median(values, axis=0), rtol=1e-14)


@pytest.mark.parametrize(
    ("section", "options", "message"),
    [
        ("train", {"reduce": "sum"}, r"train\.reduce = 'sum' cannot be combined with optimizer\.groups .*: use 'mean'"),
        ("train", {"aggregate": "krum.py:Krum"}, "'krum.py:Krum' cannot be combined .*: use 'median'"),
        ("wire", {"push": "int8"}, "'int8' cannot be combined .*: use 'bf16'"),
    ],
)
def test_options_that_prevent_averaging_are_refused_with_a_remedy(
    section: str, options: dict[str, Any], message: str
) -> None:
    tables = job(groups=GROUPS).model_dump()
    tables["train"]["dtype"] = "float32"
    tables["data"]["shards"] = 5
    Job.from_dict(tables)
    tables[section] |= options
    with pytest.raises(JobError, match=message):
        Job.from_dict(tables)
