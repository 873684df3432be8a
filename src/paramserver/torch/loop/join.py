"""`paramserver.torch.join`: makes a `Run` of the user's objects, alone or with a server."""

from __future__ import annotations

import os
from typing import Any

from paramserver.client.script import job_of
from paramserver.launch.ranks.environment import is_one_of_several
from paramserver.torch.arithmetic import ask_for_determinism, sample
from paramserver.torch.loop import identity
from paramserver.torch.loop.local_run import LocalRun
from paramserver.torch.loop.objects import Objects
from paramserver.torch.loop.outer_step import LocalSteps, OuterStep
from paramserver.torch.loop.replica import process
from paramserver.torch.loop.replica.peers import Alone, Peers
from paramserver.torch.loop.replica.replica import Replica
from paramserver.torch.loop.run import Run
from paramserver.torch.loop.vector import GradientVector
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.address import Server

#: The last run of this process, if a worker has started it. Earlier ones may free their memory.
_last: list[Run] = []

#: The connections of all its runs.
_replicas: list[Replica] = []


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
        server: for a program that no worker has started, such as a notebook: the address of a server. The loop is
            then a job of its own, in which only the programs take part that make the same call.
        name: identifies the run, in place of the script's files and arguments. An edited script then continues.
        save_every_s: the time between two saved states: by default 30, and 300 with `local_steps`, where a state has
            the bytes of many rounds. It grows if saving would take more than 3 % of the time.

    Raises:
        RequestError: if an object cannot be used, or this process differs from the running job.
        Unreachable: if the server does not answer for ten minutes.
    """
    tracked = Objects(objects)
    local = (
        None if local_steps == 1 else local_steps if isinstance(local_steps, LocalSteps) else LocalSteps(local_steps)
    )
    vector = GradientVector(tracked) if local is None else OuterStep(tracked, local, shards)
    device = next(iter(tracked.trained.values())).device
    if local is None:
        ask_for_determinism(device)
    peers: Peers = Alone(vector.layout, shards)
    number = len(_replicas) if process.JOB_ID else None
    if server := _find_server(server):
        loop = pb.Loop(number=number, shards=shards, codec=local.codec if local else "full")
        loop.tensors.extend(vector.layout.to_proto())
        loop.dtype = vector.layout.dtype.name
        loop.save_every_s = save_every_s or (30.0 if local is None else 300.0)
        loop.origin.update(identity.origin_of(tracked))
        loop.identity.update(identity.of_objects(tracked) | ({"the name": name} if name else identity.of_script()))
        loop.identity.update({"shards": str(shards), "local_steps": str(local or 1)})
        peers = _replica(server, loop, name, sample(device))
        _replicas.append(peers)
    if isinstance(vector, OuterStep):
        run: Run = LocalRun(tracked, vector, peers, shards, number)
    else:
        run = Run(tracked, vector, peers, shards, number)
    _last[:] = [run] if process.JOB_ID else []
    return run


def _find_server(given: Server | None) -> Server:
    """Return the server of this process; empty if it trains alone. A rank of torchrun or srun becomes `launch` here."""
    named = os.environ.get(process.SERVER_VARIABLE)
    if process.JOB_ID and named:
        return named
    if not given and process.script_file() is not None and (named or (named is None and is_one_of_several(os.environ))):
        process.launch(*(["--server", named] if named else []))
    return given or named or ""


def _replica(server: Server, loop: pb.Loop, name: str, arithmetic: Any) -> Replica:
    # In a notebook, the call after an interrupted loop continues that loop.
    number = sum(bool(process.JOB_ID) or each.is_finished for each in _replicas)
    if not process.JOB_ID:
        script = (process.script_file() or process.STARTED_IN / "notebook").name
        # Each loop is a job here, so its place in the program and its files go into the id.
        which = [] if name else [identity.hashed([number, identity.of_script()])]
        loop.identity["the number of this call of join"] = "any" if name else str(number + 1)
        return Replica(server, loop, arithmetic, job_of(script, arguments=which, name=name, is_running=True))
    process.report_to_worker()
    for earlier in _last:
        earlier.leave()
        # This loop may start from the model of that one.
        loop.identity["the result of the loop before"] = identity.hashed(earlier.result)
    facts = dict(process.learnt.get(str(number), {}))
    loop.is_longer = facts.pop("is_longer", False)
    loop.origin.update(facts)
    if number >= max(map(int, process.learnt), default=0):
        process.show_output()
    return Replica(server, loop, arithmetic)
