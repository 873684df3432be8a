"""A module whose parameters and optimizer are on the server: `paramserver.train` trains it, and `load` returns it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from paramserver.models.examples import is_table
from paramserver.tabular.saved_model import read_saved
from paramserver.torch.adapter.result import load_result, theta_file
from paramserver.torch.model.arguments import (
    check_examples,
    check_module,
    trainable,
    use_batch_size_of,
    with_untrained,
)
from paramserver.torch.model.embeddings.weights import check_initial_rows, has_meta_weights, sparse_weights
from paramserver.torch.model.examples import TorchExamples, examples_of
from paramserver.torch.model.module import TorchModule
from paramserver.torch.model.saved import adapt_module
from paramserver.torch.model.state import set_state
from paramserver.training.results.loading import Permission, load_trained, with_other_model
from paramserver.training.results.result import Result
from paramserver.training.settings.framework_names import table_settings, with_canonical_names
from paramserver.training.settings.given_shards import refuse_shards
from paramserver.training.settings.private_calls import PrivateCall, check_separate, remember
from paramserver.wire.errors import RequestError
from paramserver.wire.job.optimizer_section import OPTIMIZERS
from paramserver.wire.job.privacy import REPEATED_ROWS
from paramserver.wire.tensors.overwrites import unchanged
from paramserver.wire.transport.address import Server


def train_module(
    train: Callable[..., Result], module: torch.nn.Module, data: Any, /, validation: Any, test: Any, **settings: Any
) -> Result:
    """Call `train` with a module as its model, and give the module the trained parameters.

    A module with weights on the meta device stays unchanged, because it could hold only a part of them.

    Raises:
        RequestError: if the module, the data or a setting cannot be used with the optimizer on the server.
    """
    if "loss" not in settings:
        raise RequestError(
            "a PyTorch module needs its loss, as in train(module, data, loss=torch.nn.CrossEntropyLoss()). Give "
            "loss=None if the module returns its own"
        )
    loss, device, amp, metrics = (settings.pop(key, None) for key in ("loss", "device", "amp", "metrics"))
    deterministic = bool(settings.pop("deterministic", True))
    check_module(module, loss)
    reads_table = _reads_table(data, settings)
    settings = _with_optimizer_name(with_canonical_names(settings, reads_table))
    if any(parameter.dtype == torch.float64 for parameter in module.parameters()):
        settings.setdefault("dtype", "float64")
    check_separate(settings.get("privacy"), data, validation=validation, test=test)
    model = TorchModule(module, loss, str(device or ""), bool(amp), metrics, deterministic)
    check_initial_rows(sparse_weights(model.module))
    private = PrivateCall(settings, trainable(module))
    others = {"validation": validation, "test": test}
    if not reads_table:
        data, others = _as_examples(model, data, others, settings)
    threads = torch.get_num_threads()
    with with_untrained(module, _earlier_theta(settings.get("start"))):
        try:
            result = train(model, data, **others, **settings)
        finally:
            # Restore the thread count, which in-process training sets to 1.
            torch.set_num_threads(threads)
            model.release()
        if result.theta and not has_meta_weights(module):
            set_state(module, result.theta)
        private.record(trainable(module))
        model.keep_copy()
    return result


def _reads_table(data: Any, settings: Mapping[str, Any]) -> bool:
    """Return whether data is read as for the built-in models: a name, or columns with a setting for tables."""
    if isinstance(data, str | Path):
        return True
    given = table_settings(settings)
    is_array_pair = isinstance(data, tuple) and bool(data) and isinstance(data[0], np.ndarray)
    return (is_array_pair and "hash" in given) or (is_table(data) and bool(given))


def _as_examples(
    model: TorchModule, data: Any, held_out: Mapping[str, Any], settings: dict[str, Any]
) -> tuple[TorchExamples, dict[str, Any]]:
    """Return training data and held-out data as examples. A `DataLoader` adds its batch size to the settings."""
    refuse_shards(data)
    examples = model.examples(data)
    if settings.get("privacy") is not None and examples.has_repeats:
        raise RequestError(REPEATED_ROWS)
    others = {
        # A number is the share of the rows that `train` holds out.
        name: each if each is None or isinstance(each, Real | str | Path) else examples_of(each, names=examples.names)
        for name, each in held_out.items()
    }
    check_examples({"training": examples, **others})
    if isinstance(data, DataLoader):
        use_batch_size_of(data, settings)
    return examples, others


def _earlier_theta(start: Any) -> Mapping[str, Any]:
    """Return the parameters that the setting `start` stands for; {} if it is None."""
    earlier = read_saved(Path(start)) if isinstance(start, str | Path) else start
    return earlier if isinstance(earlier, Mapping) else getattr(earlier, "theta", {})


def _with_optimizer_name(settings: dict[str, Any]) -> dict[str, Any]:
    """Refuse PyTorch's optimizers and schedulers, and accept a name such as "AdamW" for the server's."""
    for key, value in settings.items():
        if _is_of_torch_optim(value):
            raise RequestError(
                f"{key} is an object of PyTorch, which the server cannot run. Give a name and settings, such as "
                "optimizer='adamw', learning_rate=0.001, schedule='cosine', or use PyTorch's "
                "DistributedDataParallel, in which every process has its own optimizer"
            )
    name = settings.get("optimizer")
    return settings | {"optimizer": name.lower()} if isinstance(name, str) and name.lower() in OPTIMIZERS else settings


def _is_of_torch_optim(value: Any) -> bool:
    if isinstance(value, dict | list | tuple):
        return any(map(_is_of_torch_optim, value.values() if isinstance(value, dict) else value))
    kind = value if isinstance(value, type) else type(value)
    return issubclass(kind, torch.optim.Optimizer | torch.optim.lr_scheduler.LRScheduler)


def load(
    run: str | Path | Result | None = None,
    model: Any = None,
    *,
    server: Server | None = None,
    base: str | Path | None = None,
    trust: bool = False,
) -> torch.nn.Module:
    """Return a trained module in evaluation mode, with all its layers.

    An embedding that was created on the meta device reads its rows from the trained model as it needs them. Its weight
    is not among the module's parameters, and `state_dict` raises an error. If `model` has an ordinary embedding in its
    place, that gets the rows.

    Unless `run` is a result, you must permit the module's code with `model`, `base` or `trust`.

    Example:
        >>> from tempfile import TemporaryDirectory
        >>> import torch
        >>> import paramserver as ps
        >>> from paramserver.torch import load
        >>> X = torch.linspace(-1, 1, 40).reshape(40, 1)
        >>> model = torch.nn.Linear(1, 1)
        >>> with TemporaryDirectory() as run:
        ...     result = ps.train(model, (X, 2 * X + 1), loss=torch.nn.MSELoss(), epochs=1, run=run)
        ...     loaded = load(run, torch.nn.Linear(1, 1))
        >>> torch.equal(loaded.weight, model.weight)
        True

    Args:
        run: a result or a run directory. With `server`, the name or id of a job; by default the current job. For
            a loop with `connect`, the run directory of `launch`, or a file from `Run.save` or `paramserver export`.
        model: the module or its class. A copy gets the saved parameters.
        server: the address of a server whose job names a `Model`. The module gets the parameters
            with the best validation score so far, or the current ones if there was no validation yet.
        base: the folder of the project, if the job names a file in it.
        trust: run whatever code the run names or has pickled, see `paramserver.load`.

    Raises:
        RequestError: if there is no trained model, or it is not a PyTorch module.
        NotReady: if the server has no parameters yet.
    """
    if server is None and isinstance(run, str | Path) and (file := theta_file(Path(run))) is not None:
        return load_result(file, model)
    permission = Permission(model, base, trust)
    trained = run.model if isinstance(run, Result) else load_trained(run or "", server, permission, adapt_module)
    if isinstance(run, Result) and trained is not None and model is not None:
        trained = with_other_model(trained, model, adapt_module)
    if trained is None or not isinstance(trained.model, TorchModule):
        description = "no trained model" if trained is None else f"a {type(trained.model).__name__}"
        raise RequestError(f"the run has {description}, and not a module of PyTorch")
    with unchanged(trained.theta.values()):
        module = trained.model.trained(trained.theta, trained.job.train.seed)
    if trained.job.privacy is not None:
        remember(trainable(module), None if server is not None or isinstance(run, Result) else run)
    return module
