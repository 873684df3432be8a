"""The typed settings of `train` match the keys of a job and the options of the built-in models."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Literal, get_type_hints

import pytest

import paramserver as ps
from paramserver.models.built_in import BUILT_IN
from paramserver.training.settings.keywords import Settings
from paramserver.wire.job.methods import Aggregation, Compressor, Consistency

HINTS = get_type_hints(Settings)
#: Arguments of `train` itself, besides `options`. The optimizer is given by its name.
TRAIN_ARGUMENTS = {"use", "options", "source", "test", "validation", "name"}
#: These accept more types in a call than in a job file, where they are strings and lists.
WIDER_TYPES = {
    "start": str | Path | ps.Result | ps.TrainedModel,
    "label": str | int,
    "weight": str | int,
    "class_weight": Literal["balanced"] | Mapping[Any, float] | None,
    "shard_weights": Sequence[float],
    "groups": Sequence[Mapping[str, Any]],
}
#: Besides the built-in methods, these accept a custom class, an instance of it, or its name.
METHODS: dict[str, Any] = {"aggregate": Aggregation, "mode": Consistency, "push": Compressor}
SECTIONS = {
    name: field.annotation for name, field in ps.Job.model_fields.items() if name not in ("versions", "privacy")
}
KEYS = {key: field.annotation for kind in SECTIONS.values() for key, field in kind.model_fields.items()}  # type: ignore[union-attr]
OPTIONS = {
    name: each
    for model in map(resolve_name, BUILT_IN.values())
    for name, each in inspect.signature(model).parameters.items()
}


def test_there_is_a_setting_for_each_key_and_option_and_no_other() -> None:
    # `data` and `server` are arguments of `train`.
    others = (SECTIONS.keys() - {"data", "server"}) | {"privacy", "metrics", "device", "amp"}
    assert HINTS.keys() == (KEYS.keys() - TRAIN_ARGUMENTS) | OPTIONS.keys() | others
    assert not HINTS.keys() & inspect.signature(ps.train).parameters.keys()


@pytest.mark.parametrize("key", sorted(KEYS.keys() - TRAIN_ARGUMENTS))
def test_a_setting_has_the_type_of_its_key(key: str) -> None:
    expected = Sequence[str | int] if KEYS[key] == list[str] else KEYS[key]
    if key in METHODS:
        expected = expected | str | METHODS[key] | type[METHODS[key]]
    assert HINTS[key] == WIDER_TYPES.get(key, expected)


def test_help_lists_every_setting_and_readable_defaults() -> None:
    described = inspect.getdoc(ps.train)
    assert described is not None
    assert HINTS.keys() <= {*re.findall(r"\w+", described[described.index("The settings of `train`") :])}
    assert "lambda" not in str(inspect.signature(ps.train))
