"""What other libraries call our settings, and which settings a PyTorch module or a JAX function can have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paramserver.wire.errors import JobError
from paramserver.wire.job.keywords import KEYWORDS, add_keywords, to_job_value
from paramserver.wire.job.setting import JOB, MODEL, MODULE

#: Advice for common arguments that `train` does not have. Advice that suits programs too is in `wire.job.keywords`.
FAMILIAR_NAMES = {
    **dict.fromkeys(
        ("iterations", "n_iterations", "num_iterations", "n_iter", "max_iter"),
        "use steps, the number of updates, or epochs, the passes over the data",
    ),
    "patience": "use early_stopping, the number of validations in a row without a better score",
    "partitions": "use servers",
    "C": "use alpha=0.5 / C, so that C=1 is alpha=0.5",
    "sample_weight": "give the weights of the rows as in train(model, (X, y, weights)), or weight='column'",
    "metrics": "the scores that suit the model are always computed, and your own model can have a method metrics",
    "device": "models compute with numpy on CPUs, and only a PyTorch module takes a device",
    "loss": "only linear_regression and mlp have several losses, such as loss='poisson', and only for values",
    "quantile": "a quantile loss needs a model of your own, see docs/extending.md#your-own-model",
    **dict.fromkeys(("noise", "clip", "delta"), "it is a key of privacy, as in privacy={'noise': 1.1, 'clip': 1.0}"),
}


def table_settings(settings: Mapping[str, Any]) -> set[str]:
    """Return the settings that apply only to tables, except those that have their default."""
    keys = {name: KEYWORDS[name] for name in settings.keys() & KEYWORDS.keys()}
    for_tables = [name for name, key in keys.items() if key.declared.kinds & JOB == MODEL]
    return {name for name in for_tables if to_job_value(settings[name]) not in (None, keys[name].default)}


def with_canonical_names(settings: Mapping[str, Any], reads_table: bool = False) -> dict[str, Any]:
    """Check the settings for a PyTorch module or a JAX function, and return them with `learning_rate` for `lr`.

    Raises:
        JobError: if a setting is not for such a model, or the learning rate is given under both names or as a function.
    """
    for key, value in settings.items():
        if key in KEYWORDS and MODULE not in KEYWORDS[key].declared.kinds:
            add_keywords({}, {key: value}, MODEL if reads_table else MODULE)
        if key in ("lr", "learning_rate") and callable(value):
            raise JobError(
                f"{key} is a function, whose values the server cannot compute: give the highest rate, "
                "and the schedule by settings, such as learning_rate=0.001, schedule='cosine', warmup_steps=100"
            )
    if "lr" in settings and "learning_rate" in settings:
        raise JobError("lr and learning_rate are the same setting: leave out one of them")
    return {"learning_rate" if key == "lr" else key: value for key, value in settings.items()}
