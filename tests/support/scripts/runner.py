"""Runs training scripts as processes that share a server."""

from __future__ import annotations

import atexit
import importlib
import multiprocessing
import os
import runpy
import sys
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path

from tests.support.processes.cluster import Cluster, subprocess_env, until

#: Each process is a fork of one that has imported PyTorch, which would otherwise take seconds.
_CONTEXT = multiprocessing.get_context("forkserver")


def launch_env() -> dict[str, str]:
    """Return an environment in which a launched script starts faster, and can import modules of the tests."""
    return subprocess_env(str(Path(__file__).with_name("startup")), str(Path(__file__).parents[3]))


def _run(script: str, folder: Path, log: Path, environment: dict[str, str]) -> None:
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for number in (1, 2):
        os.dup2(descriptor, number)
    sys.argv[:], sys.orig_argv[:] = [script], [sys.executable, script]
    multiprocessing.set_start_method("fork", force=True)
    if "INSTRUMENTED" in environment:
        importlib.import_module("tests.support.scripts.instruments").install()
    importlib.import_module("tests.support.scripts.instruments").pretend()
    # As from a notebook, so that the test starts and kills the processes, and no worker does.
    package, join = importlib.import_module("paramserver.torch"), importlib.import_module("paramserver.torch.loop.join")
    vars(package)["join"] = partial(
        join.join, server=os.environ.pop("SERVER"), shards=int(environment.get("SHARDS", 4) or 0) or None
    )
    runpy.run_path(script, run_name="__main__")
    # `multiprocessing` would skip this.
    atexit._run_exitfuncs()


class Script:
    """One process of a script."""

    def __init__(self, process: BaseProcess, log: Path) -> None:
        self.process, self._log = process, log

    @property
    def output(self) -> str:
        return self._log.read_text(encoding="utf-8") if self._log.exists() else ""

    def lines(self, word: str) -> list[str]:
        """Return the rest of the lines that begin with a word."""
        return [line.partition(" ")[2] for line in self.output.splitlines() if line.startswith(f"{word} ")]

    def wait(self) -> int:
        until(lambda: self.process.exitcode is not None, f"the end of {self._log.stem}", deadline_s=100)
        return int(self.process.exitcode or 0)

    def result(self) -> str:
        """Wait for the end, and return what the script has printed after "result"."""
        assert self.wait() == 0, self.output
        (found,) = self.lines("result")
        return found


class Scripts(Cluster):
    """Servers and scripts of one test."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.scripts: list[Script] = []

    def script(self, script: Path, server: str = "", **environment: str) -> Script:
        """Start a script, alone or with the server at an address."""
        log = self.folder / f"script-{len(self.scripts)}.txt"
        # The import of `paramserver.torch` sets this variable, but `_run` replaces the environment after that.
        environment = {**os.environ, "GRPC_ENABLE_FORK_SUPPORT": "0", "SERVER": server, **environment}
        _CONTEXT.set_forkserver_preload(["torch._dynamo", "paramserver.torch.loop.join", __name__])
        process = _CONTEXT.Process(target=_run, args=(str(script), self.folder, log, environment))
        process.start()
        self.scripts.append(Script(process, log))
        return self.scripts[-1]

    def end(self) -> None:
        for script in self.scripts:
            script.process.kill()
            script.process.join()
            print(script.output[-3000:])
        super().end()
