"""Observes an unmodified script and injects faults into it, as its environment variables specify."""

from __future__ import annotations

import itertools
import json
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import BatchSampler

from paramserver.torch.loop.parts.step import Step
from paramserver.torch.loop.replica import session
from paramserver.worker.all_reduce import network


def pretend() -> None:
    """Act on MACHINE, a name; CLOSED, if it cannot be called; FULL, if it has no memory; and DIE_AT_CHUNK, a count."""
    if machine := os.environ.get("MACHINE"):
        listens_on = "127.0.0.2" if os.environ.get("CLOSED") else "127.0.0.1"
        vars(network).update(machine_id=lambda: machine, any_host=lambda: listens_on, own_hosts=list)
    if "FULL" in os.environ:
        vars(session)["available_bytes"] = int
    send, counter = network.Network.send, itertools.count()

    def dying(own: network.Network, name: str, message: Any, *arguments: Any) -> None:
        send(own, name, message, *arguments)
        if message.piece.round >= 4 and str(next(counter)) == os.environ.get("DIE_AT_CHUNK"):
            os.kill(os.getpid(), signal.SIGKILL)

    network.Network.send = dying  # type: ignore[method-assign, assignment]


def install() -> None:
    """Act on WAIT_AT and DIE_AT, which name steps, and on RECORD and REPLAY, which name a file with batches."""
    torch.set_num_threads(1)
    backward, batches = Step.backward, BatchSampler.__iter__

    def disturbed(step: Step, *arguments: Any, **named: Any) -> None:
        if str(step.number) == os.environ.get("DIE_AT"):
            os.kill(os.getpid(), signal.SIGKILL)
        if str(step.number) in os.environ.get("WAIT_AT", "").split():
            Path(f"wait-{step.number}-{os.getpid()}").touch()
            while not Path(f"go-{step.number}").exists():
                time.sleep(0.01)
        print("computes", step.number, flush=True)
        backward(step, *arguments, **named)

    def recorded(sampler: BatchSampler) -> Iterator[list[int]]:
        epoch = list(batches(sampler))
        with Path(os.environ["RECORD"]).open("a", encoding="utf-8") as file:
            print(json.dumps(epoch), file=file)
        return iter(epoch)

    Step.backward = disturbed  # type: ignore[method-assign, assignment]
    if "RECORD" in os.environ:
        Path(os.environ["RECORD"]).touch()
        # The sampler of a stream has no end.
        BatchSampler.__iter__ = lambda each: recorded(each) if hasattr(each.sampler, "__len__") else batches(each)
    if "REPLAY" in os.environ:
        epochs = map(json.loads, Path(os.environ["REPLAY"]).read_text(encoding="utf-8").splitlines())
        BatchSampler.__iter__ = lambda each: iter(next(epochs, None) or batches(each))
