"""The checks for custom methods find faults, and the built-in methods pass them."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.models.loading.access import Access
from paramserver.models.loading.user_code import load_object
from paramserver.server.partition.optimizers.elementwise import adam
from paramserver.server.partition.optimizers.optimizer import StepInfo
from paramserver.testing import check

ROOT = Path(__file__).parents[2]
EXAMPLES, DOCUMENT = ROOT / "examples/methods", ROOT / "docs/extending.md"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "name",
    [
        "geometric_median.py:GeometricMedian",
        "clipped_mean.py:ClippedMean",
        "krum.py:MultiKrum",
        "trimmed_mean.py:TrimmedMean",
        "random_k.py:RandomK",
        "sampled_barrier.py:SampledBarrier",
        "staleness_aware.py:StalenessAware",
    ],
)
def test_the_examples_pass(name: str) -> None:
    check(load_object(name, Access.unrestricted(EXAMPLES), ps.ModelError))


@pytest.mark.long
def test_the_classes_in_the_documentation_pass() -> None:
    _, methods = DOCUMENT.read_text(encoding="utf-8").split("\n## Your own methods\n")
    blocks = re.findall(r"```python\n(.*?)```", methods, re.DOTALL)
    found: dict[str, Any] = {}
    for block in blocks:
        if "class " in block:
            exec(block, found)
    classes = [each for each in found.values() if isinstance(each, type)]
    assert len(classes) == 4
    for each in classes:
        check(each)


class Median:
    def aggregate(self, gradients: Any, _samples: Any, _rng: Any) -> Any:
        return np.median(gradients, axis=0)


class Mean:
    def aggregate(self, gradients: Any, samples: Any, _rng: Any) -> Any:
        return np.average(gradients, axis=0, weights=samples)


class Adam:
    state = ("mean", "square")

    def update(self, theta: Any, gradient: Any, state: Any, step: Any, _rng: Any) -> Any:
        kept, scratch = SimpleNamespace(**state), np.empty((2, theta.size), theta.dtype)
        adam(0.9, 0.999, 1e-8, 0.0, False).update(
            theta, gradient, kept, StepInfo(step.number, step.learning_rate), scratch
        )
        return theta


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", [Median, Mean(), Adam])
def test_built_in_methods_pass(method: Any) -> None:
    check(method)


class Remembers:
    calls = 0

    def aggregate(self, gradients: Any, _samples: Any, _rng: Any) -> Any:
        self.calls += 1
        return gradients[0] + self.calls


class Unseeded:
    # Shared by all objects. With a new seed in each run, two calls would sometimes agree by chance.
    random = np.random.default_rng(0)

    def may_start(self, _shard: int, clocks: Any, _rng: Any) -> Any:
        return self.random.random() < 0.5 or len(clocks) < 3


class Climbs:
    def update(self, theta: Any, gradient: Any, _state: Any, step: Any, _rng: Any) -> Any:
        return theta + step.learning_rate * gradient


class Divides:
    def aggregate(self, gradients: Any, _samples: Any, _rng: Any) -> Any:
        with np.errstate(all="ignore"):
            return gradients[0] / np.abs(gradients).sum()


@pytest.mark.parametrize(
    ("method", "message"),
    [
        (Remembers, "a call changes the result of the next one"),
        (Unseeded, "two equal calls have different results"),
        (Climbs, "the loss has risen"),
        (Divides, "returned a value that is not finite"),
        (list, "list has none of the methods"),
    ],
)
def test_a_faulty_method_is_reported(method: Any, message: str) -> None:
    with pytest.raises((AssertionError, ps.RequestError), match=message):
        check(method)
