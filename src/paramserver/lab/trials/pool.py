"""Runs trials in virtual time on all cores.

The pools of the standard library are unsuitable: their processes run the user's script again unless it has a main
guard, and cannot receive classes that were defined in a notebook.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from itertools import cycle, islice
from pathlib import Path
from typing import Any, TypeAlias

from paramserver.lab.trials.runner import run_in_virtual_time
from paramserver.lab.trials.trial import Target, Trial
from paramserver.models.loading import session_objects
from paramserver.models.loading.stale_modules import loaded_user_modules
from paramserver.system.cores import usable_cores
from paramserver.system.processes import NEW_SESSION_OPTIONS
from paramserver.system.supervisor import ONE_THREAD
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire import errors

#: The name of a method, and the arguments of `simulate` for one trial.
Case: TypeAlias = tuple[str, Mapping[str, Any]]


def run_on_all_cores(cases: Sequence[Case], target: Target | None, after_trial: Callable[[], object]) -> list[Trial]:
    """Run all cases, and return their trials in order. Each of n processes runs every nth case.

    Raises:
        ParamserverError: if a trial cannot start, for example because a setting is invalid.
    """
    count = min(usable_cores(), len(cases))
    trials = []
    with TemporaryFolder() as folder, ExitStack() as stack:
        file = session_objects.write(folder, "trials", (cases, target))
        processes = []
        for first in range(count):
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(file), str(first), str(count)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                encoding="utf-8",
                env={**os.environ, **ONE_THREAD},
                # Ctrl-C must reach only the parent.
                **NEW_SESSION_OPTIONS,
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        for process in islice(cycle(processes), len(cases)):
            trials.append(_next_trial(process))
            after_trial()
    return trials


def _next_trial(process: subprocess.Popen[str]) -> Trial:
    assert process.stdout is not None
    if not (answer := process.stdout.readline()):
        raise errors.JobFailed(f"a process that simulates has died, with exit status {process.wait()}")
    kind, content = json.loads(answer)
    if kind != Trial.__name__:
        raise getattr(errors, kind)(content)
    return Trial(*content)


def main(file: str, first: str, count: str) -> None:
    """Run a share of the cases, and print each trial. If the parent has died, printing ends this process."""
    answers = os.fdopen(os.dup(1), "w", encoding="utf-8")
    # Redirect stdout to stderr, so that output from the user's model does not mix with the results.
    os.dup2(2, 1)
    # Silence warnings, which every trial would repeat. If a trial fails, its record says why.
    logging.disable(logging.WARNING)
    cases, _ = session_objects.read(Path(file))
    for number in range(int(first), len(cases), int(count)):
        # A model or a method may have state. So each trial gets new objects, and loads the files that it names again.
        for name in loaded_user_modules():
            del sys.modules[name]
        cases, target = session_objects.read(Path(file))
        method, arguments = cases[number]
        try:
            answer: tuple[str, object] = Trial.__name__, run_in_virtual_time(method, arguments, target)
        except errors.ParamserverError as error:
            answer = type(error).__name__, f"{method}: {error}"
        print(json.dumps(answer), file=answers, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
