"""Spreads the runs of a comparison over processes, one for each core."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from paramserver.client.comparing.run import Run, run_once
from paramserver.client.local.process import ONE_THREAD
from paramserver.data.user import session_objects
from paramserver.wire import errors
from paramserver.wire.errors import JobFailed

#: The name of a method, and the arguments of `simulate` that are specific to this run.
Case = tuple[str, dict[str, Any]]


def run_all(
    methods: Mapping[str, Mapping[str, Any]],
    cases: Sequence[Case],
    target: float | None,
    after_run: Callable[[], object],
) -> list[Run]:
    """Run all cases, and return their runs in order.

    Args:
        methods: the arguments of `simulate` by method.
        cases: the runs.
        target: the score that ends a run.
        after_run: called after every run.

    Raises:
        ParamserverError: if a run cannot start, for example because a setting is invalid.
    """
    count = min(len(os.sched_getaffinity(0)), len(cases))
    idle: SimpleQueue[_Process] = SimpleQueue()

    def run(case: Case) -> Run:
        process = idle.get()
        try:
            return process.run(case)
        finally:
            idle.put(process)

    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(count) as threads:
        file = session_objects.write(Path(folder), "comparison", (methods, target))
        processes = [_Process(file) for _ in range(count)]
        try:
            for process in processes:
                idle.put(process)
            runs = [threads.submit(run, case) for case in cases]
            for each in as_completed(runs):
                each.result()
                after_run()
            return [each.result() for each in runs]
        finally:
            threads.shutdown(wait=False, cancel_futures=True)
            for process in processes:
                process.end()


class _Process:
    """A child process that runs cases one by one. It exits when stdin closes, so it cannot long outlive its parent."""

    def __init__(self, file: Path) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, str(file)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, **ONE_THREAD},
            # Ctrl-C must reach only the parent.
            start_new_session=True,
        )

    def run(self, case: Case) -> Run:
        """Run a case."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        try:
            print(json.dumps(case), file=self._process.stdin, flush=True)
        except BrokenPipeError:
            answer = ""
        else:
            answer = self._process.stdout.readline()
        if not answer:
            raise JobFailed(f"a process that simulates has died, with exit status {self._process.wait()}")
        kind, content = json.loads(answer)
        if kind != Run.__name__:
            raise getattr(errors, kind)(content)
        return Run(*content)

    def end(self) -> None:
        """Kill the process, even in the middle of a run."""
        self._process.kill()
        with self._process:
            pass


def main() -> None:
    """Run one case for each line of the standard input, and print the runs."""
    answers = os.fdopen(os.dup(1), "w")
    # Output of the user's model must not mix with the answers.
    os.dup2(2, 1)
    # Many runs would repeat the same warnings. If a run fails, its result says why.
    logging.disable(logging.WARNING)
    methods, target = session_objects.read(Path(sys.argv[1]))
    for line in sys.stdin:
        method, own = json.loads(line)
        try:
            answer: tuple[str, object] = Run.__name__, run_once(method, {**methods[method], **own}, target)
        except errors.ParamserverError as error:
            answer = type(error).__name__, f"{method}: {error}"
        print(json.dumps(answer), file=answers, flush=True)


if __name__ == "__main__":
    main()
