"""What other libraries call our settings, and which settings a PyTorch module or a JAX function can have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paramserver.wire.errors import JobError, RequestError
from paramserver.wire.job.schema_errors import OPTIONS_OF_EXAMPLES, use_example

#: Advice for common arguments that `train` does not have, where suggesting a similar name would not help.
FAMILIAR_NAMES = {
    "lr": "use learning_rate",
    "eps": "use epsilon",
    **dict.fromkeys(("betas", "b1", "b2"), "use beta1 and beta2"),
    "random_state": "use seed",
    "n_jobs": "use workers, the number of worker processes",
    **dict.fromkeys(
        ("iterations", "n_iterations", "num_iterations", "n_iter", "max_iter"),
        "use steps, the number of updates, or epochs, the passes over the data",
    ),
    "patience": "use early_stopping, the number of validations in a row without a better score",
    "C": "use alpha=0.5 / C, so that C=1 is alpha=0.5",
    "sample_weight": "give the weights of the rows as in train(model, (X, y, weights)), or weight='column'",
    "metrics": "the scores that suit the model are always computed, and your own model can have a method metrics",
    "device": "models compute with numpy on CPUs, and only a PyTorch module takes a device",
    "loss": "only linear_regression and mlp have several losses, such as loss='poisson', and only for values",
    "quantile": "a quantile loss needs a model of your own, see docs/extending.md#your-own-model",
    **dict.fromkeys(("noise", "clip", "delta"), "it is a key of privacy, as in privacy={'noise': 1.1, 'clip': 1.0}"),
    **{option: use_example("train.aggregate", method) for option, method in OPTIONS_OF_EXAMPLES.items()},
}

#: Settings that choose or change columns. PyTorch modules and JAX functions get their data unchanged.
_COLUMN_SETTINGS = (
    "standardize",
    "missing",
    "features",
    "ignore",
    "hash",
    "categories",
    "weight",
    "label",
    "class_weight",
    "standardize_label",
)


def with_canonical_names(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Check the settings for a PyTorch module or a JAX function, and return them with `learning_rate` for `lr`.

    Raises:
        JobError: if the learning rate is given under both names, or is a function.
        RequestError: if a setting chooses or changes columns.
    """
    for key, value in settings.items():
        # `missing="error"` and empty values are the defaults, so they are allowed.
        if key in _COLUMN_SETTINGS and value and value != "error":
            raise RequestError(
                f"{key} is for tables, but here the data reach the model as they are: leave it out, and prepare the "
                "data before, or in a Dataset"
            )
        if key in ("lr", "learning_rate") and callable(value):
            raise JobError(
                f"{key} is a function, whose values the server cannot compute: give the highest rate, "
                "and the schedule by settings, such as learning_rate=0.001, schedule='cosine', warmup_steps=100"
            )
    if "lr" in settings and "learning_rate" in settings:
        raise JobError("lr and learning_rate are the same setting: leave out one of them")
    return {"learning_rate" if key == "lr" else key: value for key, value in settings.items()}
