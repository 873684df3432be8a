"""The names and defaults that settings have in PyTorch and optax."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paramserver.wire.errors import JobError, RequestError

#: The defaults of optax that differ from ours. `paramserver.jax` uses them.
OPTAX_DEFAULTS: dict[str, dict[str, float]] = {
    "adamw": {"weight_decay": 1e-4},
    "adagrad": {"initial_accumulator": 0.1, "epsilon": 1e-7},
    "rmsprop": {"rho": 0.9},
}

#: Names in PyTorch and optax that are accepted for our settings.
_ALIASES = {
    "lr": "learning_rate",
    "eps": "epsilon",
    "b1": "beta1",
    "b2": "beta2",
    "alpha": "rho",
    "initial_accumulator_value": "initial_accumulator",
}

#: Settings that choose or change columns. PyTorch modules and JAX functions get their data unchanged.
_COLUMN_SETTINGS = (
    "standardize",
    "missing",
    "features",
    "ignore",
    "hash",
    "categories",
    "numbers",
    "weight",
    "label",
    "class_weight",
    "standardize_label",
)


def with_canonical_names(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Check the settings for a PyTorch module or a JAX function, and return them with our names.

    Raises:
        JobError: if a setting is given under two names, `betas` is not a pair, or the learning rate is a function.
        RequestError: if a setting chooses or changes columns.
    """
    renamed: dict[str, Any] = {}
    given: dict[str, str] = {}
    for key, value in settings.items():
        # `missing="error"` and empty values are the defaults, so they are allowed.
        if key in _COLUMN_SETTINGS and value and value != "error":
            raise RequestError(
                f"{key} is for tables, but here the data reach the model as they are: leave it out, and prepare the "
                "data before, or in a Dataset"
            )
        named = {_ALIASES.get(key, key): value}
        if key == "betas":
            if not isinstance(value, tuple | list) or len(value) != 2:
                raise JobError(f"betas is {value!r}; a pair is expected, such as (0.9, 0.999)")
            named = dict(zip(("beta1", "beta2"), value, strict=True))
        for name in named:
            if name in renamed:
                raise JobError(f"{given[name]} and {key} are the same setting: leave out one of them")
            given[name] = key
        renamed |= named
    if callable(renamed.get("learning_rate")):
        raise JobError(
            f"{given['learning_rate']} is a function, whose values the server cannot compute: give the highest rate, "
            "and the schedule by settings, such as learning_rate=0.001, schedule='cosine', warmup_steps=100"
        )
    return renamed
