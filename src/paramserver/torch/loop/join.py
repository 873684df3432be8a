"""`paramserver.torch.join`: makes a `Run` of the user's objects, alone or with a server."""

from __future__ import annotations

from typing import Any

from paramserver.torch.arithmetic import ask_for_determinism, sample
from paramserver.torch.loop.local_run import LocalRun
from paramserver.torch.loop.objects import Objects
from paramserver.torch.loop.outer_step import LocalSteps, OuterStep
from paramserver.torch.loop.replica import script
from paramserver.torch.loop.replica.peers import Alone, Peers
from paramserver.torch.loop.replica.replica import Replica, loop_job
from paramserver.torch.loop.run import Run
from paramserver.torch.loop.vector import GradientVector
from paramserver.wire.transport.address import Server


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
