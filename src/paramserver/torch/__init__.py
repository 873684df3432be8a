"""Trains PyTorch modules on several processes or machines: `join` keeps your own loop, and `train` has one.

from paramserver.torch import train

result = train(module, torch.nn.CrossEntropyLoss(), (X, y), epochs=5, workers=4)
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal

from paramserver.client.connection.client import Client
from paramserver.client.defaults import shards_of_module
from paramserver.models.loading.access import Access
from paramserver.torch.replica import script
from paramserver.torch.replica.peers import Alone, Peers
from paramserver.torch.replica.replica import Replica, loop_job
from paramserver.training.progress.callbacks import ProgressArgument
from paramserver.training.results.result import Result
from paramserver.training.results.trained_model import load as load_trained
from paramserver.training.settings.private_calls import remember
from paramserver.wire.errors import NotReady, RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.address import Server

try:
    import torch
except ImportError:
    raise RequestError("paramserver.torch needs PyTorch, which is missing: see https://pytorch.org") from None


from paramserver.models.loading.file_versions import check_code
from paramserver.models.loading.model_names import load_model
from paramserver.models.loading.user_code import check_may_start
from paramserver.torch.loop.local_run import LocalRun
from paramserver.torch.loop.objects import Objects, Variables
from paramserver.torch.loop.outer_step import LocalSteps, OuterStep
from paramserver.torch.loop.run import Run
from paramserver.torch.loop.step import Step
from paramserver.torch.loop.vector import GradientVector
from paramserver.torch.model.arguments import Model, check_module, trainable
from paramserver.torch.model.arithmetic import ask_for_determinism, sample
from paramserver.torch.model.module import TorchModule
from paramserver.torch.model.objective import Objective
from paramserver.torch.model.random_numbers import seeded
from paramserver.torch.one_call.call import run_loop
from paramserver.torch.one_call.identity import MODEL, RECIPE
from paramserver.torch.one_call.loaders import batch_rows, count_batches, loaders_of
from paramserver.torch.one_call.optimizers import optimizer_class, unpack, with_schedule
from paramserver.torch.one_call.recipe import Length, Recipe, divide_settings, parameters_of, watched_score

# A DataLoader forks its workers while our connections are open. They never use gRPC, whose handlers would start its
# threads again in each of them, and have crashed there. gRPC reads this when it opens its first connection.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

__all__ = ["LocalSteps", "Model", "Run", "Step", "Variables", "join", "load", "train"]


def join(
    *objects: Any,
    shards: int = 4,
    local_steps: int | LocalSteps = 1,
    server: Server | None = None,
    name: str = "",
    save_every_s: float | None = None,
) -> Run:
    """Make your training loop a run that any number of processes can share, and return it.

    Every process runs your script with its own optimizer. Processes may die and join at any time, and the result keeps
    the same bits. Without a server, the loop runs alone.

    Example:
        >>> import torch
        >>> from torch.utils.data import DataLoader, TensorDataset
        >>> from paramserver.torch import join
        >>> X = torch.linspace(-1, 1, 40).reshape(40, 1)
        >>> loader = DataLoader(TensorDataset(X, 2 * X + 1), batch_size=40)
        >>> model = torch.nn.Linear(1, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        >>> run = join(model, optimizer)
        >>> for epoch in run.epochs(30):
        ...     for step in run.steps(loader):
        ...         for x, y in step:
        ...             step.backward(torch.nn.functional.mse_loss(model(x), y))
        ...         optimizer.step()
        ...         optimizer.zero_grad()
        >>> round(model.weight.item(), 2), round(model.bias.item(), 2)
        (2.0, 1.0)

    Args:
        objects: everything that the loop changes: modules, optimizers, schedulers, a `GradScaler`, a moving average,
            `Variables`, or any object with `state_dict` and `load_state_dict`. A late process gets their state.
        shards: the number of parts of a batch, and so the most processes that can help. Batch normalisation and
            `collate_fn` see one part at a time, so this number affects the result. The number of processes does not.
        local_steps: for a slow network, the steps between two exchanges, such as 25; or `LocalSteps` with further
            settings. Each shard then trains by itself, and only the change of the model is sent, in 4 bits. The bits
            of the result then depend on which process has computed what. See docs/local-steps.md.
        server: the address of a server; by default the variable `PARAMSERVER_SERVER`, which `paramserver launch` sets.
            Under torchrun, srun or mpirun, rank 0 starts one.
        name: identifies the run. By default, the text of the script and its command-line arguments do.
        save_every_s: the time between two saved states: by default 30, and 300 with `local_steps`, where a state has
            the bytes of many rounds. It grows if saving would take more than 3 % of the time.

    Raises:
        RequestError: if an object cannot be used, or the server runs another script or model.
        Unreachable: if the server does not answer for ten minutes.
    """
    tracked = Objects(objects)
    local = (
        None if local_steps == 1 else local_steps if isinstance(local_steps, LocalSteps) else LocalSteps(local_steps)
    )
    vector = GradientVector(tracked) if local is None else OuterStep(tracked, local, shards)
    server = server or script.find_server(shards)
    identity = ({"name": name} if name else script.identity()) | tracked.fingerprint() if server else {}
    if local is not None:
        identity["local steps"] = repr(local)
    if save_every_s is None:
        save_every_s = 30.0 if local is None else 300.0
    job = loop_job(identity, vector.layout, shards, save_every_s, local.codec if local else "full")
    device = next(iter(tracked.trained.values())).device
    if local is None:
        ask_for_determinism(device)
    peers: Peers = Replica(server, job, vector.layout, sample(device)) if server else Alone(vector.layout, shards)
    if isinstance(vector, OuterStep):
        return LocalRun(tracked, vector, peers, shards, script.restart)
    return Run(tracked, vector, peers, shards, script.restart)


def train(
    module: torch.nn.Module,
    loss: Callable[[Any, Any], Any] | None,
    data: Any,
    *,
    optimizer: Any = "Adam",
    scheduler: Any = None,
    schedule: Any = "constant",
    warmup_steps: int = 0,
    clip_norm: float = 0.0,
    epochs: float | None = None,
    steps: int | None = None,
    batch_size: int | None = None,
    shards: int | None = None,
    seed: int = 0,
    validation: Any = None,
    test: Any = None,
    metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None,
    watch: str = "loss",
    early_stopping: int = 0,
    device: str = "",
    amp: bool = False,
    workers: int | None = None,
    server: Server | None = None,
    run: str | Path | Literal[False] | None = None,
    progress: ProgressArgument = None,
    **settings: Any,
) -> Result:
    """Train a module in an ordinary loop on top of `join`. Afterwards, the module has the trained parameters.

    For `async`, `ssp`, embeddings with `sparse=True` and privacy, pass the module to `paramserver.train` instead.

    Example:
        >>> import torch
        >>> from paramserver.torch import train
        >>> X = torch.linspace(-1, 1, 40).reshape(40, 1)
        >>> model = torch.nn.Linear(1, 1)
        >>> result = train(model, torch.nn.MSELoss(), (X, 2 * X + 1), optimizer="SGD", lr=0.5, epochs=30)
        >>> round(model.weight.item(), 2), round(model.bias.item(), 2)
        (2.0, 1.0)

    Args:
        module: the module. Parts that are in evaluation mode while the module is in training mode stay so.
        loss: a function of the output and the target; None if the module returns its own loss, as Hugging Face models
            do. Either may return `{"loss": mean, "denominator": count}` to state how shards are weighted.
        data: a `DataLoader`, which is used as it is, or a `Dataset` or tensors (X, y), which are shuffled. The target
            is the last element of each example, or `labels` in a dict. Several inputs are passed to `forward` as
            positional arguments, and a dict as keyword arguments. Strings in y become the class numbers 0, 1, 2, … in
            alphabetical order.
        optimizer: an optimizer, several of them, or what `configure_optimizers` returns in Lightning. Or a class or
            its name in `torch.optim`, with its options among the other arguments: `optimizer="SGD", lr=0.1`.
        scheduler: a scheduler or a list of them, called after every step. For one that counts epochs, pass
            `{"scheduler": scheduler, "interval": "epoch"}`. `ReduceLROnPlateau` is called after every validation.
        schedule: instead of a scheduler, "linear" or "cosine" lets the learning rate fall to 0 at the end.
        warmup_steps: the number of steps before that, in which the learning rate rises linearly.
        clip_norm: the largest norm of a gradient; 0 for no limit.
        epochs: the number of passes over the data; 10 if `steps` is not given either.
        steps: the number of batches, instead of `epochs`.
        batch_size: the rows of a step, unless `data` is a `DataLoader`; 256 by default, and 0 for all rows.
        shards: the number of parts of a batch, see `join`. By default 4, and fewer for batches below 128 rows.
        seed: decides the order of the rows and all other random numbers of the training.
        validation: data of the same kind, on which the module is scored after every epoch. The module gets the
            parameters with the best score. A number such as 0.2 holds out this share of the rows of `data`.
        test: like `validation`, but scored at the end of training.
        metrics: your own scores, as in `{"f1": f1}`: functions of the outputs for all examples and their targets.
        watch: the validation score that decides which parameters are the best, such as "accuracy" or "max f1".
        early_stopping: stop after this many epochs without a better score; 0 never does.
        device: such as "cuda:1". By default, every process uses a GPU if there is one.
        amp: whether to compute in bfloat16 where PyTorch considers it safe, as `torch.autocast` does.
        workers: the number of processes on this machine, including this one. The others get a copy of the arguments,
            and join as soon as they have started. Each computes on one thread, so the result has the same bits for
            any number. By default, this process trains alone, with all its threads. Ignored with a server.
        server: the address of a running server. Every process that runs this script with it takes part. Under
            `paramserver launch`, torchrun or srun, it is found without this argument.
        run: a directory for the state and the trained module. The same call continues an interrupted run, also with
            more epochs. With a server, that server keeps the state.
        progress: True shows the progress. A function, or a list of them, gets an `Update` after every step and every
            validation, when the module has the current parameters. If one returns True, this process stops.
            With `local_steps`, it sees the copy of one shard, and stopping waits for the next exchange.
        settings: options of an optimizer that is given by its class or name, and of `join`, such as `local_steps`.

    Raises:
        RequestError: if the module, the data or a setting cannot be used.
        JobFailed: if the gradient is no longer finite. Errors of your own code are raised as they are.
    """
    check_may_start("train()")
    check_module(module, loss)
    options, join_options = divide_settings(settings, module, optimizer, train, join)
    with seeded(seed):
        loaders = loaders_of(data, {"validation": validation, "test": test}, batch_size, seed)
        rows, per_epoch = batch_rows(loaders["training"]), count_batches(loaders["training"])
    length, watched = Length.of(epochs, steps, per_epoch), watched_score(watch)
    if (kind := optimizer_class(optimizer)) is not None:
        optimizer = kind(parameters_of(module, loss), **options)
    if not isinstance(schedule, str) and scheduler is None:
        scheduler, schedule = schedule, "constant"
    optimizers, schedulers = unpack(optimizer, scheduler, watched.name)
    with with_schedule(optimizers, schedulers, schedule, warmup_steps, length.steps) as schedulers:
        recipe = Recipe(
            module=module,
            objective=Objective(loss, amp, metrics),
            loaders=loaders,
            optimizers=optimizers,
            schedulers=schedulers,
            length=length,
            rows=rows,
            shards=shards_of_module(rows, rows) if shards is None else shards,
            seed=seed,
            clip_norm=clip_norm,
            device=device,
            watch=watched,
            early_stopping=early_stopping,
            join=join,
            join_options=join_options,
        )
        return run_loop(recipe, progress, workers, Path(run) if run else None, server)


def load(
    run: str | Path | Result | None = None, *, server: Server | None = None, base: str | Path | None = None
) -> torch.nn.Module:
    """Return a trained module in evaluation mode, with all its layers.

    Example:
        >>> from tempfile import TemporaryDirectory
        >>> import torch
        >>> from paramserver.torch import load, train
        >>> X = torch.linspace(-1, 1, 40).reshape(40, 1)
        >>> model = torch.nn.Linear(1, 1)
        >>> with TemporaryDirectory() as run:
        ...     result = train(model, torch.nn.MSELoss(), (X, 2 * X + 1), epochs=1, run=run)
        ...     loaded = load(run)
        >>> torch.equal(loaded.weight, model.weight)
        True

    Args:
        run: a result or a run directory. With `server`, the name or id of a job; by default the current job.
        server: the address of a server whose job names a `Model`. The module gets the parameters
            with the best validation score so far, or the current ones if there was no validation yet.
        base: with `server`, the folder with the file that the job names. No code runs unless you pass it.

    Raises:
        RequestError: if there is no trained model, or it is not a PyTorch module.
        NotReady: if the server has no parameters yet.
    """
    if server is not None:
        return _on_server(server, str(run or ""), Access.if_named(base))
    if isinstance(run, str | Path) and any(Path(run, name).exists() for name in (RECIPE, MODEL)):
        run = Path(run, MODEL)
        if not run.exists():
            raise NotReady(f"the run in {run.parent} was interrupted: continue it with the same call of train")
    trained = run.model if isinstance(run, Result) else load_trained(run or "")
    if trained is None or not isinstance(trained.model, TorchModule):
        description = "no trained model" if trained is None else f"a {type(trained.model).__name__}"
        raise RequestError(f"the run has {description}, and not a module of PyTorch")
    module = trained.model.trained(trained.theta)
    if trained.job.privacy is not None:
        remember(trainable(module), None if isinstance(run, Result) else run)
    return module


def _on_server(server: Server, name: str, access: Access) -> torch.nn.Module:
    """Return the module of a job of a server."""
    with Client(server) as client:
        status = client.status(name)
        if status.job_json and Job.from_json(status.job_json).is_loop:
            raise RequestError(
                f"the server at {client.address} has no module, because it runs a training loop: run the same script, "
                "which gets the current state when it joins"
            )
        status, theta, _ = client.result(name)
    job = Job.from_json(status.job_json)
    check_code(job, job.task.use, access)
    model = load_model(job.task.use, job.task.options, access)
    if not isinstance(model, TorchModule):
        raise RequestError(f"the server trains a {type(model).__name__}, and not a module of PyTorch")
    return model.trained(theta, min(status.clock))
