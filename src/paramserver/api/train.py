"""The function `train`, which trains a model on data in one call."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Literal, Unpack

from paramserver.dashboard.process import check_can_show
from paramserver.launch.local.cluster import LocalCluster, check_counts, check_transport
from paramserver.models.loading.start_guard import check_may_start
from paramserver.system.signals import exit_on_sigterm
from paramserver.system.supervisor import MAX_RESTARTS
from paramserver.system.temporary import remove_abandoned
from paramserver.training.progress.callbacks import ProgressArgument, progress_function
from paramserver.training.progress.stderr import reading_on_stderr
from paramserver.training.results.result import Result
from paramserver.training.runs.same_job import finished_result, open_run
from paramserver.training.settings.arguments import Arguments
from paramserver.training.settings.defaults import log_method
from paramserver.training.settings.keywords import Settings
from paramserver.training.train_call import train_locally, train_on_server
from paramserver.wire.transport.address import Server


def train(
    model: Any,
    data: Any = None,
    labels: Any = None,
    *,
    validation: Any = None,
    test: Any = None,
    options: Mapping[str, Any] | None = None,
    workers: int | None = None,
    servers: int | None = None,
    server: Server | None = None,
    run: str | Path | Literal[False] | None = None,
    base: str | Path | None = None,
    progress: ProgressArgument = None,
    restarts: int = MAX_RESTARTS,
    transport: str = "auto",
    job_name: str = "",
    dashboard: bool = False,
    on_start: Callable[[LocalCluster], object] | None = None,
    **settings: Unpack[Settings],
) -> Result:
    """Train a model on data and return the result.

    In mode `sync`, the result is bit-identical for any number of workers, including 0. Notes about the data and
    warnings of the model are logged, and `result.data.notes` has them too. Ctrl-C stops the training, and `train`
    returns the model so far. A second Ctrl-C raises `KeyboardInterrupt`, and with `server` the first one does.

    Example:
        >>> import numpy as np
        >>> import paramserver as ps
        >>> X = np.linspace(-1, 1, 40).reshape(40, 1)
        >>> y = 2 * X[:, 0] + 1
        >>> result = ps.train("linear_regression", (X, y))
        >>> print(result.predict([[0.0], [3.0]]).round(2))
        [1. 7.]

    Args:
        model: an object or a class with the methods of `Model`, the name of a built-in model such as `"mlp"`,
            `"file.py:Name"`, or a `Job`. Classes can be defined in a notebook or in the running file.
            Or a PyTorch module with `loss=…`, which then gets the trained parameters: see
            docs/modules.md.
        data: arrays `(X, y)`, a DataFrame together with `label`, or a name as in `data.source` of a job file, such as
            `"train.csv"`. X has real numbers of any dtype, with shape (n, features) or (n, …), and may be a
            scipy.sparse matrix. y has numbers, booleans or text, with shape (n,), or (n, k) if the model is your own.
            Not needed if `model` is a `Job`. A list of pairs `(X, y)` gives each shard its own rows, except with
            PyTorch and JAX.
        labels: y, if `data` has only the features, or the name of the label's column.
        validation: data of the same kind, on which the model is scored during training. A number such as 0.2 holds out
            this share of the rows of `data`, if these are in memory. `seed` decides which rows.
        test: like `validation`, but scored at the end of training.
        options: the options of the model as a dict. For a built-in model or a class, you can also pass them as keyword
            arguments, as in `hidden=[128]`. Type checkers know only the options of built-in models.
        workers: number of worker processes on this machine. With 0, the model trains in this process, so you can use
            `print` and a debugger in its methods. By default, the model trains in this process, unless one worker for
            each core would save time. Ignored with `server`.
        servers: number of server processes that share the parameters; by default one, or as in the job. Ignored with
            `server`.
        server: address of a running server, whose workers train the model after the jobs that it already has.
        run: directory for the snapshots and the results of the run. The same call with the same directory continues an
            interrupted run, and returns the result of a finished one. With more `epochs`, `steps` or `max_seconds`, it
            trains further. By default, or with False, the run leaves no files.
        base: directory that relative paths start from; by default the folder of the job file, or the working directory.
        progress: True shows the progress, as notebooks do by default, and False does not. A function, or a list of
            them, gets every update. If one returns True, the run stops, and `train` returns the result so far.
        restarts: how many times each local process is restarted if it dies. A server continues from its last snapshot.
        transport: how local workers exchange tensors with the server, see `LocalCluster`. Ignored with `server`.
        job_name: with `server`, the name under which it lists the job; by default the model's name.
        dashboard: show the run in the browser. The link is logged, and works until the run ends. The model then trains
            in worker processes. This needs the extra `dashboard`.
        on_start: called with the local processes once they run, for example to get their address or process ids.
        settings: see the list below. The optimizer is given by its name, as in `optimizer="adam"`. Without settings,
            linear models and `mlp` get standardised features, and an optimizer and learning rate that suit them.

    Raises:
        RequestError: if the model, the data or a setting is invalid, or if `run` belongs to another job.
        JobFailed: if training failed, for example because the loss was no longer finite. The run directory has the
            history and the last parameters.
        Unreachable: if the running server does not answer.
    """
    check_may_start("train()")
    if _is_module(model):
        from paramserver.torch.on_server import train_module

        processes: dict[str, Any] = {"workers": workers, "servers": servers, "server": server, "restarts": restarts}
        processes |= {"transport": transport, "job_name": job_name, "on_start": on_start, "dashboard": dashboard}
        start = partial(train, options=options, base=base, progress=progress, **processes)
        if isinstance(labels, str):
            settings["label"] = labels
        elif labels is not None:
            data = data, labels
        return train_module(start, model, data, validation=validation, test=test, run=run, **settings)
    if dashboard:
        check_can_show(workers if server is None else None)
    if workers == 0 and server is None:
        servers = 1
    check_counts(workers or 1, 1 if servers is None else servers)
    check_transport(transport)
    show = progress_function(progress)
    is_displayed = show is not None and progress in (True, None)
    keywords = settings if servers is None else {**settings, "servers": servers}
    sources = {"source": data, "test": test, "validation": validation}
    arguments = Arguments(model, sources, options, keywords, base, labels)
    remove_abandoned()
    with exit_on_sigterm() if server is None else nullcontext(), open_run(run, arguments, job_name) as directory:
        if (result := finished_result(directory, arguments)) is not None:
            return result
        log_method(arguments.method_note)
        with reading_on_stderr() if is_displayed else nullcontext():
            if server is not None:
                return train_on_server(arguments, directory, server, job_name, show, dashboard)
            return train_locally(arguments, directory, workers, show, restarts, transport, on_start, dashboard)


# Append the settings to the docstring, so that `help(train)` lists them too.
train.__doc__ = f"{train.__doc__}\n    {Settings.__doc__}"


def _is_module(model: Any) -> bool:
    """Return whether a model is a PyTorch module or its class, and does not have the methods of `Model` itself."""
    torch = sys.modules.get("torch")
    kind = model if isinstance(model, type) else type(model)
    return torch is not None and issubclass(kind, torch.nn.Module) and not hasattr(kind, "init")
