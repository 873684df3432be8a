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
from paramserver.models.loading.access import Access
from paramserver.torch.loop.replica import script
from paramserver.torch.loop.replica.peers import Alone, Peers
from paramserver.torch.loop.replica.replica import Replica, loop_job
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
from paramserver.torch.arithmetic import ask_for_determinism, sample
from paramserver.torch.loop.local_run import LocalRun
from paramserver.torch.loop.objects import Objects, Variables
from paramserver.torch.loop.outer_step import LocalSteps, OuterStep
from paramserver.torch.loop.run import Run
from paramserver.torch.loop.step import Step
from paramserver.torch.loop.vector import GradientVector
from paramserver.torch.model.arguments import Model, check_module, trainable
from paramserver.torch.model.module import TorchModule
from paramserver.torch.model.objective import Objective
from paramserver.torch.model.random_numbers import seeded

# A DataLoader forks its workers while our connections are open. They never use gRPC, whose handlers would start its
# threads again in each of them, and have crashed there. gRPC reads this when it opens its first connection.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

__all__ = ["LocalSteps", "Model", "Run", "Step", "Variables", "join", "load"]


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


def load(
    run: str | Path | Result | None = None, *, server: Server | None = None, base: str | Path | None = None
) -> torch.nn.Module:
    """Return a trained module in evaluation mode, with all its layers.

    Example:
        >>> from tempfile import TemporaryDirectory
        >>> import torch
        >>> import paramserver as ps
        >>> from paramserver.torch import load
        >>> X = torch.linspace(-1, 1, 40).reshape(40, 1)
        >>> model = torch.nn.Linear(1, 1)
        >>> with TemporaryDirectory() as run:
        ...     result = ps.train(model, (X, 2 * X + 1), loss=torch.nn.MSELoss(), epochs=1, run=run)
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
