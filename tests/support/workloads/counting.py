"""A program whose θ counts its pushes: it starts at 0, each gradient is −1, and the learning rate is 1.

In `sync` it counts steps. In the other modes, the pushes of several workers are added up.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import numpy as np

import paramserver as ps

ONE = {"w": -np.ones(2)}


def connect(address: str, name: str, **changes: Any) -> ps.Connection:
    arguments = {"init": {"w": np.zeros(2)}, "workers": 1, "rank": 0, "steps": 5, "learning_rate": 1, "timeout_s": 40}
    if changes.get("mode", "sync") != "sync" and changes.get("workers", 1) > 1:
        arguments["reduce"] = "sum"
    return ps.connect(address, name, **arguments | changes)


def count(address: str, name: str, **changes: Any) -> tuple[list[int], float]:
    """Run the whole loop, and return its steps and its result."""
    steps = []
    with connect(address, name, **changes) as server:
        for step in server.steps():
            steps.append(step)
            server.push(ONE)
        return steps, server.pull()["w"][0]


def total(address: str, name: str) -> float:
    return float(ps.read(address, name)["w"][0])


def in_thread(function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Future[Any]:
    """Run another worker. Unlike an executor, this does not keep a failed test from ending."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(function(*arguments, **keywords))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future
