"""`paramserver.load`."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from paramserver.training.results.loading import Permission, load_trained
from paramserver.training.results.trained_model import TrainedModel
from paramserver.wire.transport.address import Server


def load(
    run: str | Path = "",
    model: Any = None,
    *,
    server: Server | None = None,
    base: str | Path | None = None,
    trust: bool = False,
) -> TrainedModel:
    """Load a trained model from a directory that `Result.save` has written, from a run directory, or from a server.

    A built-in model needs nothing else. The code of any other model runs only if you pass `model`, `base` or `trust`.
    If the run is not finished, the model has its newest parameters, and a warning names the step.

    Example:
        >>> from tempfile import TemporaryDirectory
        >>> import numpy as np
        >>> import paramserver as ps
        >>> X = np.linspace(-1, 1, 40).reshape(40, 1)
        >>> y = 2 * X[:, 0] + 1
        >>> with TemporaryDirectory() as folder:
        ...     ps.train("linear_regression", (X, y)).save(folder)
        ...     model = ps.load(folder)
        >>> print(model.predict([[3.0]]).round(2))
        [7.]

    Args:
        run: the directory. With `server`, the name or id of a job; by default the current job, if it is yours.
        model: your own model or a PyTorch module, as a class or an object. It gets the saved parameters, and no other
            code runs.
        server: the address of a running server.
        base: the folder of the project. The model's code is loaded from there, and from nowhere else.
        trust: run whatever code the model names, including a pickle in its directory, which needs the Python version
            that wrote it. Use this only for a model whose author you trust.

    Raises:
        RequestError: if there is no trained model, it has another format version, or its code is not permitted.
        ModelError: if the code is not found, or does not fit the parameters.
        NotReady: if the job has no parameters yet.
        JobFailed: if the server does not know the job, or no longer has its parameters.
    """
    return load_trained(run, server, Permission(model, base, trust), _adapt)


def _adapt(model: Any, description: Mapping[str, Any], theta: Mapping[str, Any]) -> Any:
    # Only a program that has imported PyTorch can pass a module.
    if "torch" not in sys.modules:
        return model
    from paramserver.torch.model.saved import adapt_module

    return adapt_module(model, description, theta)
