"""Finds a model or a user's method by name. A model is created with the job's options."""

from __future__ import annotations

import importlib.util
import inspect
from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any, cast

from paramserver.models.built_in import BUILT_IN
from paramserver.models.loading.access import NO_CODE, Access
from paramserver.models.loading.error_text import describe_error
from paramserver.models.loading.file_versions import check_code
from paramserver.models.loading.user_code import load_object
from paramserver.models.model import Model, has_loss
from paramserver.wire.errors import JobError, ModelError, RequestError, did_you_mean
from paramserver.wire.job.methods import Loader
from paramserver.wire.job.schema import Job
from paramserver.wire.job.section import is_custom


def load_model(use: str, options: dict[str, Any], access: Access = NO_CODE) -> Model:
    """Return the model that a job names: a built-in one, `module:Name`, or `file.py:Name` relative to the base.

    A class or function is called with the options. Any other object is the model itself and takes no options.

    Raises:
        ModelError: if the model cannot be found or imported, does not accept the options, lacks `init` or a loss,
            or if autograd is missing.
    """
    if use in BUILT_IN:
        return cast(Model, _build(use, resolve_name(BUILT_IN[use]), options))
    if not is_custom(use):
        raise ModelError(
            f"unknown model {use!r}{did_you_mean(use, BUILT_IN) or '.'} "
            f"Allowed: {', '.join(BUILT_IN)}, module:Name, file.py:Name"
        )
    loaded = load_object(use, access, ModelError)
    if inspect.isclass(loaded) or not any(hasattr(loaded, method) for method in ("init", "loss", "loss_and_grad")):
        if not callable(loaded):
            raise ModelError(f"{use!r} is of type {type(loaded).__name__}; a class, a function or a model is expected")
        loaded = _build(use, loaded, options)
    elif options:
        raise ModelError(f"{use!r} is an object, not a class, and takes no options; found: {', '.join(options)}")
    names = [name for name in dir(loaded) if not name.startswith("_")]
    if not callable(getattr(loaded, "init", None)):
        raise ModelError(f"{use!r} has no method 'init'{did_you_mean('init', names)}")
    if not has_loss(loaded):
        hint = did_you_mean("loss", names) or did_you_mean("loss_and_grad", names)
        raise ModelError(f"{use!r} has no method 'loss'{hint or '. To push your own gradients, use ps.connect'}")
    if not hasattr(loaded, "loss_and_grad") and importlib.util.find_spec("autograd") is None:
        raise ModelError(
            f"{use!r} has a loss but no method 'loss_and_grad', so autograd has to compute the gradient: "
            "pip install 'paramserver[autograd]'"
        )
    return cast(Model, loaded)


def _build(use: str, factory: Callable[..., Any], options: dict[str, Any]) -> Any:
    _check_options(use, factory, options)
    try:
        return factory(**options)
    except RequestError as error:
        raise ModelError(f"{use}: {error}") from None
    except Exception as error:
        raise ModelError(f"{use!r} cannot be created with {options}: {describe_error(error)}") from error


def _check_options(use: str, factory: Callable[..., Any], options: dict[str, Any]) -> None:
    parameters = inspect.signature(factory).parameters.values()
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
        return
    named = [p for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
    allowed = [parameter.name for parameter in named]
    for option in options:
        if option not in allowed:
            raise ModelError(
                f"{use!r} has no option {option!r}{did_you_mean(option, allowed) or '.'} "
                f"Allowed: {', '.join(allowed) or 'none'}"
            )
    for parameter in named:
        if parameter.default is parameter.empty and parameter.name not in options:
            raise ModelError(f"{use!r} needs the option {parameter.name!r}")


def method_loader(access: Access) -> Loader:
    """Return a loader that loads what `access` allows, and refuses files that differ from the submitted ones."""

    def load(job: Job, name: str) -> Any:
        check_code(job, name, access)
        return load_object(name, access, JobError)

    return load
