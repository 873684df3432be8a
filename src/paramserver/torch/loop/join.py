"""`paramserver.torch.join`: makes a `Run` of the user's objects, alone or with a server."""

from __future__ import annotations

import logging
import os
from functools import partial
from typing import Any, Literal

import torch

from paramserver.client.script import job_of
from paramserver.launch.check.trial import CHECK_VARIABLE, current_trial
from paramserver.torch.arithmetic import enable_determinism, sample
from paramserver.torch.loop.check.gradient import GradientLoop
from paramserver.torch.loop.check.steps import CheckedLoop
from paramserver.torch.loop.local_loop import LocalLoop
from paramserver.torch.loop.loop import Loop
from paramserver.torch.loop.main_first import broadcasts, last_loop
from paramserver.torch.loop.outer_step import LocalSteps, OuterStep
from paramserver.torch.loop.parts.vector import GradientTransport
from paramserver.torch.loop.replica import process
from paramserver.torch.loop.replica.peers import Alone, Peers
from paramserver.torch.loop.replica.replica import Replica, find_server, replicas
from paramserver.torch.loop.run import Run
from paramserver.torch.loop.state import identity
from paramserver.torch.loop.state.objects import Objects
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.child_process import SHARDS_VARIABLE
from paramserver.wire.errors import RequestError
from paramserver.wire.job.identity import SHARDS_KEY
from paramserver.wire.logs import warn_once
from paramserver.wire.transport.address import Server

log = logging.getLogger(__name__)

#: The number of parts that the server has chosen for this script. Later loops keep it, even if processes have died.
_chosen_shards: list[int] = []


def join(
    *objects: Any,
    shards: int | None = None,
    wire: Literal["bfloat16"] | None = None,
    local_steps: int | LocalSteps = 1,
    server: Server | None = None,
    name: str = "",
    save_every_s: float | None = None,
) -> Run:
    """Make your training loop a run that any number of processes can share, and return it.

    Every process runs your script with its own optimizer. Processes may die and join at any time, and the result keeps
    the same bits. Without a server, the loop runs alone, and computes what the plain loop does.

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
        shards: the number of parts of a batch, and so the most processes that can help. By default it is the number
            of processes at the start of the run. If you set it, the bits are the same on any number of processes.
            `launch --shards` overrides it.
        wire: "bfloat16" rounds the gradients of the parts and their sums to 16 bits, which halves the bytes between
            machines. The parameters keep their type. The gradients of bfloat16 parameters always travel like this.
        local_steps: for a slow network, the steps between two exchanges, such as 25; or `LocalSteps` with further
            settings. Each shard then trains by itself, and only the change of the model is sent, in 4 bits. The bits
            of the result then depend on which process has computed what. See docs/scripts.md#local-steps.
        server: for a program that no worker has started, such as a notebook: the address of a server. The loop is
            then a job of its own, in which only the programs take part that make the same call.
        name: identifies the run, instead of the script's files and arguments. An edited script then continues.
        save_every_s: the time between two saved states: by default 30, and 300 with `local_steps`, where a state has
            the bytes of many rounds. It grows if saving would take more than 3 % of the time.

    Raises:
        RequestError: if an object cannot be used, or this process differs from the running job.
        Unreachable: if the server does not answer for ten minutes.
    """
    if shards is not None and not (isinstance(shards, int) and shards >= 1):
        raise RequestError(f"shards is {shards!r}; a whole number of 1 or more is expected")
    if wire not in (None, "bfloat16"):
        raise RequestError(f"wire is {wire!r}; it must be 'bfloat16' or None")
    if wire and local_steps != 1:
        raise RequestError("local_steps sends no gradients, so leave out wire; LocalSteps(bits=…) sets its rounding")
    server = find_server(server)
    tracked = Objects(objects)
    if local_steps == 1:
        local = None
    elif isinstance(local_steps, LocalSteps):
        local = local_steps
    else:
        local = LocalSteps(local_steps)
    if local is None:
        enable_determinism(tracked.device)
    elif CHECK_VARIABLE in os.environ:
        raise RequestError("with local_steps, the bits depend on the processes. Check the script without that argument")
    for argument in objects:
        if isinstance(argument, torch.amp.GradScaler):
            # Initialise the scaler now. Lazy initialisation would look like a state change inside the first part.
            argument.scale(torch.zeros((), device=tracked.device))
    settings = pb.Loop(shards=int(os.environ.get(SHARDS_VARIABLE, "0")) or shards)
    uses_bfloat16 = wire or all(p.dtype == torch.bfloat16 for p in tracked.exchanged)
    if local:
        settings.codec = local.codec
    else:
        settings.codec = "bf16" if uses_bfloat16 else "full"
    settings.save_every_s = save_every_s or (300 if local else 30)
    outer = OuterStep(tracked, local) if local else None
    return Run(partial(_open_loop, tracked, outer, GradientTransport(uses_bfloat16=bool(wire)), settings, server, name))


def _open_loop(
    objects: Objects,
    outer: OuterStep | None,
    wire: GradientTransport,
    settings: pb.Loop,
    server: Server,
    name: str,
    first_step: int,
) -> Loop:
    peers: Peers = Alone(settings.shards or 1)
    number = len(replicas) if process.JOB_ID else None
    if server:
        request = pb.Loop(number=number, shards=next(iter(_chosen_shards), 0), blocks=broadcasts)
        request.MergeFrom(settings)
        request.origin.update(
            identity.origin_of(objects) | ({SHARDS_KEY: str(settings.shards)} if settings.shards else {})
        )
        request.origin.update(identity.other_files())
        request.identity.update(identity.of_objects(objects) | ({"the name": name} if name else identity.of_script()))
        request.identity["local_steps"] = str(outer.settings if outer else 1)
        request.identity["wire"] = "bfloat16" if wire.uses_bfloat16 else "None"
        peers = _create_replica(server, request, name, sample(objects.device))
        replicas.append(peers)
    loop: Loop
    if outer:
        loop = LocalLoop(outer, objects, peers, wire, number, first_step)
    elif CHECK_VARIABLE in os.environ:
        kind = GradientLoop if current_trial().compares_gradient else CheckedLoop
        loop = kind(objects, peers, wire, number, first_step)
    else:
        loop = Loop(objects, peers, wire, number, first_step)
    last_loop[:] = [loop] if process.JOB_ID else []
    if server and not settings.shards:
        _chosen_shards[:] = [loop.state.shards]
    if server and peers.is_main:
        count = loop.state.shards
        noun = "parts" if count > 1 else "part"
        warn_once(log, f"each batch has {count} {noun} in this run (--shards {count})")
    return loop


def _create_replica(server: Server, loop: pb.Loop, name: str, arithmetic: Any) -> Replica:
    # In a notebook, count only finished loops, so that the next call resumes an interrupted loop.
    number = len(replicas) if process.JOB_ID else sum(replica.is_finished for replica in replicas)
    if not process.JOB_ID:
        script = (process.script_file() or process.STARTED_IN / "notebook").name
        # Each loop is a job here, so its place in the program and its files go into the id.
        arguments = [] if name else [identity.hashed([number, identity.of_script()])]
        loop.identity["the number of this call of join"] = "any" if name else str(number + 1)
        return Replica(server, loop, arithmetic, job_of(script, arguments=arguments, name=name, is_running=True))
    process.report_to_worker()
    for previous_loop in last_loop:
        previous_loop.leave()
        # Make the previous loop's result part of the identity, because this loop may start from that model.
        loop.identity["the result of the loop before"] = identity.hashed(previous_loop.result)
    facts = dict(process.learnt.get(str(number), {}))
    loop.is_longer = facts.pop("is_longer", False)
    loop.origin.update(facts)
    if number >= max(map(int, process.learnt), default=0):
        process.show_output()
    return Replica(server, loop, arithmetic)
