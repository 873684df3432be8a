"""Runs the loop of `paramserver.torch.train`: alone, with processes on this machine, or with a running server."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import torch

from paramserver.client.connection.client import Client
from paramserver.client.connection.status import Status
from paramserver.client.progress.advice import idle_advice
from paramserver.launch.local.cluster import check_counts
from paramserver.system.signals import exit_on_sigterm
from paramserver.torch.one_call.identity import claim, name_on_server
from paramserver.torch.one_call.loop import Loop
from paramserver.torch.one_call.optimizers import interval_note
from paramserver.torch.one_call.processes import NAME, local_processes
from paramserver.torch.one_call.recipe import Recipe
from paramserver.torch.one_call.report import Report
from paramserver.torch.replica import script
from paramserver.training.directory.files import STATE
from paramserver.training.progress.callbacks import ProgressArgument
from paramserver.training.results.result import Result
from paramserver.wire.errors import ParamserverError
from paramserver.wire.transport.address import Server

log = logging.getLogger(__name__)


def run_loop(
    recipe: Recipe, progress: ProgressArgument, workers: int | None, run: Path | None, server: Server | None
) -> Result:
    """Train, and return the result. The arguments are those of `paramserver.torch.train`."""
    check_counts(workers or 1)
    loop = Loop(recipe)
    report = Report(recipe, loop, progress)
    for each in recipe.schedulers:
        if each.interval == "step" and not each.is_stated:
            loop.note(interval_note(each.scheduler, recipe.length.epochs, recipe.length.steps))
    place: dict[str, Any] = {}
    launched = "" if server else script.find_server(recipe.shards)
    with ExitStack() as stack:
        # A launcher has chosen the number of threads.
        if not launched and (workers is not None or run or server):
            stack.enter_context(_one_thread())
        if server := server or launched:
            place = {"server": server, "name": name_on_server(recipe)}
        else:
            stack.enter_context(report.ctrl_c)
            if run is not None:
                claim(run, recipe)
            if advice := idle_advice(workers or 1, recipe.shards, has_sites=False):
                log.warning("%s", advice)
            if (count := min(workers or 1, recipe.shards)) > 1 or run is not None:
                stack.enter_context(exit_on_sigterm())
                server = stack.enter_context(local_processes(recipe, count, run and run.resolve() / STATE))
                place = {"server": server, "name": NAME}
        scores, status = loop.train(report, **place), Status()
        if server:
            with suppress(ParamserverError), Client(server) as client:
                status = client.status()
    return report.result(scores, run if loop.is_main or place.get("name") == NAME else None, status)


@contextmanager
def _one_thread() -> Iterator[None]:
    """Compute on one thread, because more would change the last bits of sums."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)
