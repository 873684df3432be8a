"""Trains JAX functions on several processes or machines.

from paramserver.jax import train

params, result = train(loss, params, (X, y), epochs=5, workers=4)
"""

from __future__ import annotations

from collections.abc import Callable
from numbers import Real
from typing import Any

from paramserver.client.privacy import check_separate
from paramserver.client.results.result import Result
from paramserver.client.settings.defaults import OPTAX_DEFAULTS
from paramserver.client.settings.familiar_names import with_our_names
from paramserver.client.training.train_call import train as _train
from paramserver.wire.errors import RequestError

try:
    import jax  # noqa: F401
except ImportError:
    raise RequestError("paramserver.jax needs JAX, which is missing: pip install jax") from None

from paramserver.worker.models.frameworks.array_examples import array_examples
from paramserver.worker.models.frameworks.jax_function import JaxFunction, JaxPredictor, tree_of

__all__ = ["train"]


def train(
    loss: Callable[..., Any],
    params: Any,
    data: Any,
    *,
    validation: Any = None,
    test: Any = None,
    predict: Callable[[Any, Any], Any] | None = None,
    **settings: Any,
) -> tuple[Any, Result]:
    """Train the parameters of a loss function. Return the trained parameters, as the same pytree, and the result.

    With `server`, the workers of a running server train them. They need a copy of your working directory, in which they
    run this script up to this call.

    Args:
        loss: a function (params, x, y) that returns the mean loss of a batch. If it has a fourth parameter, it also
            gets a random key, which is the same in every process that computes this step.
        params: the initial parameters, a pytree of float arrays.
        data: a pair of arrays (X, y). X and y can also be tuples or dicts of arrays. The loss function gets their rows
            with unchanged types and shapes, except that strings in y become the class numbers 0, 1, 2, … in
            alphabetical order.
        validation: data of the same kind, on which the parameters are scored during training. Or the share of the rows
            of `data` to hold out for this, such as 0.2.
        test: like `validation`, but scored at the end of training.
        predict: a function (params, x) that returns predictions in the same form as the y that `loss` gets. They
            are used for the scores of `validation` and `test`, and for `result.predict`.
        settings: all other arguments of `paramserver.train`. The default optimizer is `adam`. Optimizers have the
            names, settings and defaults of optax, as in `optimizer="adamw", learning_rate=0.001, b1=0.95`.

    Raises:
        RequestError: if the parameters or the data cannot be trained on.
        JobFailed: if training failed.
    """
    settings = with_our_names(settings)
    if isinstance(optimizer := settings.get("optimizer"), str):
        settings = OPTAX_DEFAULTS.get(optimizer, {}) | settings
    check_separate(settings.get("privacy"), data, validation=validation, test=test)
    examples = array_examples(data)
    others: dict[str, Any] = {
        name: each if each is None or isinstance(each, Real) else array_examples(each, names=examples.names)
        for name, each in {"validation": validation, "test": test}.items()
    }
    model = JaxFunction(loss, params) if predict is None else JaxPredictor(predict, loss, params)
    result = _train(model, examples, **others, **settings)
    return tree_of(params, result.theta), result
