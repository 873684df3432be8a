"""The server and the other processes of `paramserver.torch.train(workers=N)` on this machine.

The calling process trains too. The others run this module, with a copy of the recipe, and join when they are ready. So
the script is not started again, and a notebook can have workers.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

from paramserver.launch.local.cluster import LocalCluster
from paramserver.launch.local.process import LocalProcess, Supervisor
from paramserver.models.loading import session_objects
from paramserver.models.loading.user_code import load_written
from paramserver.system.signals import exit_now
from paramserver.system.temporary import TemporaryFolder
from paramserver.torch.one_call.loop import Loop
from paramserver.torch.one_call.recipe import Recipe
from paramserver.wire.errors import JobFailed, ModelError

log = logging.getLogger(__name__)

#: The name of the run. Its server has no other.
NAME = "paramserver.torch.train"

_CHECK_EVERY_S = 0.1


@contextmanager
def local_processes(recipe: Recipe, workers: int, state: Path | None) -> Iterator[str]:
    """Run a server and all workers but one, and restart those that are killed. Yield the address of the server.

    Raises:
        ModelError: if the recipe cannot be sent to another process.
        JobFailed: if the server does not start.
    """
    with TemporaryFolder() as folder:
        file = session_objects.write_with_modules(folder, "recipe", _Sent(recipe)) if workers > 1 else ""
        with LocalCluster(0, folder, state=state or folder / "state") as cluster:
            others: list[LocalProcess] = []
            is_over = threading.Event()
            watcher = threading.Thread(target=_supervise, args=(cluster, others, folder, is_over), daemon=True)
            watcher.start()
            try:
                for number in range(1, workers):
                    others.append(
                        LocalProcess(f"worker-{number}", folder, __name__, str(file), cluster.address, key=cluster.key)
                    )
                yield cluster.address
            finally:
                is_over.set()
                watcher.join()
                for other in others:
                    other.process.kill()
                    other.process.wait()


def _supervise(cluster: LocalCluster, others: list[LocalProcess], folder: Path, is_over: threading.Event) -> None:
    supervisor, ended = Supervisor(folder / "supervisor.log"), set[str]()
    while not is_over.wait(_CHECK_EVERY_S):
        for other in others:
            status = other.process.poll()
            if other.name in ended or status is None or (status < 0 and supervisor.keep_running(other)):
                continue
            ended.add(other.name)
            if status:
                log.warning("training continues with one process less: %s", other.exit_report())
        try:
            cluster.check()
        except JobFailed as error:
            log.error("%s", error)
            is_over.wait()


class _Sent:
    """A recipe, and what PyTorch leaves out when it pickles optimizers and parameters."""

    def __init__(self, recipe: Recipe) -> None:
        self._recipe, self._dtype = recipe, torch.get_default_dtype()
        # A scheduler has replaced `step` with a function that refers to this very optimizer.
        self._attributes = [
            {key: vars(each)[key] for key in vars(each).keys() - {"step"}} for each in recipe.optimizers
        ]
        self._hooks = [
            [[*(hooks or {}).values()] for hooks in (each._backward_hooks, each._post_accumulate_grad_hooks)]
            for each in recipe.trained
        ]

    def restored(self) -> Recipe:
        torch.set_default_dtype(self._dtype)
        for optimizer, attributes in zip(self._recipe.optimizers, self._attributes, strict=True):
            vars(optimizer).update(attributes)
        for parameter, (before, after) in zip(self._recipe.trained, self._hooks, strict=True):
            for hook in before:
                parameter.register_hook(hook)
            for hook in after:
                parameter.register_post_accumulate_grad_hook(hook)
        return self._recipe


def main(file: str, server: str) -> None:
    """Take part in the training of the recipe in a file."""
    torch.set_num_threads(1)
    sent: Any = load_written("the module and its data", Path(file), ModelError)
    Loop(sent.restored()).train(lambda _: False, server=server, name=NAME)


if __name__ == "__main__":
    main(*sys.argv[1:])
    exit_now(0)
