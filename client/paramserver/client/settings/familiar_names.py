"""Arguments of other libraries, and what `train` has instead."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paramserver.wire.errors import JobError, RequestError

#: What to use instead of each name, in one sentence.
FAMILIAR_NAMES = {
    **dict.fromkeys(("lr", "eta", "learning_rate_init"), "use learning_rate"),
    **dict.fromkeys(("random_state", "random_seed"), "use seed"),
    **dict.fromkeys(("n_jobs", "num_workers"), "use workers, the number of worker processes"),
    "verbose": "use progress=True",
    **dict.fromkeys(("max_iter", "n_estimators", "num_steps"), "use epochs, the passes over the data, or steps"),
    "C": "use alpha=0.5 / C, so that C=1 is alpha=0.5",
    "penalty": "use alpha, the weight of the squared parameters",
    "betas": "use beta1 and beta2",
    "eps": "use epsilon",
    **dict.fromkeys(("scheduler", "lr_scheduler"), "use schedule, such as schedule='cosine'"),
    **dict.fromkeys(("solver", "optim"), "use optimizer, such as optimizer='adam'"),
    "tol": "use tolerance, or early_stopping with validation data",
    "hidden_layer_sizes": "use hidden, such as hidden=[128]",
    **dict.fromkeys(("validation_split", "validation_fraction"), "use validation=0.2 to hold out a fifth of the rows"),
    **dict.fromkeys(("validation_data", "eval_set"), "use validation, such as validation=(X, y)"),
    "test_size": "use test=0.2 to hold out a fifth of the rows",
    **dict.fromkeys(("X", "x", "y", "target"), "give the data as in train(model, X, y), or a table and label='price'"),
    **dict.fromkeys(
        ("sample_weight", "weights"),
        "give the weights of the rows as in train(model, (X, y, weights)), or weight='column'",
    ),
    "class_weight": "use paramserver.Classifier, or weights of the rows as in train(model, (X, y, weights))",
    "metrics": "the scores that suit the model are always computed, and your own model can have a method metrics",
    "callbacks": "use progress, a function or a list of functions that get every update",
    "device": "models compute with numpy on CPUs, and those of paramserver.torch.train take a device",
    "loss": "only linear_regression and mlp have several losses, such as loss='huber', and only for values",
    "shuffle": "every epoch visits the rows in a new random order",
    **dict.fromkeys(
        ("noise", "noise_multiplier", "delta", "target_epsilon"), "use privacy={'noise': 1.1, 'delta': 1e-5}"
    ),
    **dict.fromkeys(
        ("clip", "max_grad_norm"), "use clip_norm, or privacy={'noise': 1.1, 'clip': 1.0} for each example"
    ),
    "warm_start": "use start, such as start=result",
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
_COLUMN_SETTINGS = ("standardize", "missing", "features", "ignore", "hash", "categories", "numbers", "weight", "label")


def with_our_names(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Check the settings for a PyTorch module or a JAX function, and return them with our names.

    Raises:
        JobError: if a setting is given under two names, `betas` is not a pair, or the learning rate is a function.
        RequestError: if a setting chooses or changes columns.
    """
    found: dict[str, Any] = {}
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
            if name in found:
                raise JobError(f"{given[name]} and {key} are the same setting: leave out one of them")
            given[name] = key
        found |= named
    if callable(found.get("learning_rate")):
        raise JobError(
            f"{given['learning_rate']} is a function, whose values the server cannot compute: give the highest rate, "
            "and the schedule by settings, such as learning_rate=0.001, schedule='cosine', warmup_steps=100"
        )
    return found
