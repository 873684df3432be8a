"""Runs the trials of `paramserver check`, each in a new copy of the user's folder, and reports what differs."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np

from paramserver.launch.check.gradients import Verdict, cannot_compare, judge
from paramserver.launch.check.project_copy import copy_project
from paramserver.launch.check.trial import (
    CHECK_VARIABLE,
    CONDITIONS_FILE,
    GRADIENT_FILE,
    WARNINGS_FILE,
    Conditions,
    Trial,
)
from paramserver.system.file_writer import cache_folder
from paramserver.system.linux import landlock
from paramserver.system.processes import start_command
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.errors import JobFailed, RequestError

_CAUSE_WITH_PROCESSES = (
    "Probably the inner loop changes something or keeps a value for the next part, or the training depends on "
    "run.is_main, on the clock, or on a random generator of its own"
)
_CAUSE_WITH_RESTART = (
    "Probably the loop changes something that was not passed to join, such as a counter, a scheduler, a moving average "
    "or a random generator of its own"
)

_NO_PROTECTION = (
    "this system cannot keep the script from overwriting your files, which needs Landlock (Linux 5.13 or newer). "
    "With --unprotected, the script still runs in a copy of this folder, but large files, large folders and everything "
    "outside are the originals. Make sure that it saves nothing there"
)
_WRITE_ADVICE = (
    "During the check, the script cannot write outside this folder, or to files and folders that are too large to "
    "copy. Let it save to a new file in this folder, or allow such writes with --unprotected"
)

#: The number of a step, and the digests of the state before it, by name.
Record = tuple[int, dict[str, str]]


def check_script(
    command: Sequence[str], shards: int, steps: int, is_protected: bool, report: Callable[[str], None]
) -> bool:
    """Return whether a script computes the same on one process, on several, with a restart, and on the whole batch.

    Args:
        command: the script and its arguments, as `launch` takes them.
        is_protected: whether the script is kept from writing to the user's files.

    Raises:
        JobFailed: with the output of the script, if it fails.
        RequestError: if it takes too few steps, or this system cannot protect the files.
    """
    if is_protected and not landlock.version():
        raise RequestError(_NO_PROTECTION)
    with TemporaryFolder() as root:

        def launch(trial: Trial) -> list[Record]:
            return _launch(trial, command, is_protected)

        report("1. One process for all parts")
        expected = dict(launch(Trial(str(root / "one"), steps, shards)))
        steps_run = max(expected, default=0)
        if steps_run < 2:
            raise RequestError(f"the first loop of the script has taken {steps_run} steps with run.steps; 2 are needed")
        report(f"   {steps_run} steps")

        report("2. One process for each part")
        records = launch(Trial(str(root / "each"), steps, shards, processes=shards))
        is_same = _compare(expected, records, _CAUSE_WITH_PROCESSES, report)

        kill_at = steps_run * 5 // 6
        report(f"3. A kill before step {kill_at}, and a restart")
        records = launch(Trial(str(root / "kill"), steps, shards, kill_at=kill_at))
        is_same &= _compare(expected, records, _CAUSE_WITH_RESTART, report)

        report("4. The whole batch as one part")
        verdict = _compare_gradients(launch, root, shards, steps)
        report(f"   {verdict.text}")

        files = [root / name / WARNINGS_FILE for name in ("one", "each", "kill")]
        lines = [line for file in files if file.exists() for line in file.read_text(encoding="utf-8").splitlines()]
    for line in dict.fromkeys(lines):
        report(f"Warning: {line}")
    return is_same and not verdict.is_wrong


def _launch(trial: Trial, script: Sequence[str], is_protected: bool) -> list[Record]:
    folder = Path(trial.folder)
    root = folder.parent
    project = folder / "copy" / (Path.cwd().name or "project")
    copy_project(Path.cwd(), project, excluded=root)
    command = [sys.executable, "-m", "paramserver.cli", "launch", "--run", str(folder / "run")]
    command += "--processes", str(trial.processes), "--shards", str(trial.shards), *script
    environment = os.environ | {CHECK_VARIABLE: json.dumps(trial), "TMPDIR": str(root), "PWD": str(project)}
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE}
    with ExitStack() as stack:
        protection = stack.enter_context(landlock.writing_only_in([root, *_caches()])) if is_protected else {}
        launcher = stack.enter_context(start_command(command, cwd=project, env=environment, **protection, **pipes))
        try:
            errors = launcher.communicate()[1].decode(errors="replace").replace(str(project), str(Path.cwd())).strip()
        finally:
            launcher.terminate()
    shutil.rmtree(project.parent, ignore_errors=True)
    files = sorted(folder.glob("*.jsonl"))
    records = [[*map(json.loads, file.read_text(encoding="utf-8").splitlines())] for file in files]
    if launcher.returncode or (records and len([*folder.glob("*.done")]) < trial.processes):
        advice = f"\n{_WRITE_ADVICE}" if is_protected and "Permission denied" in errors else ""
        raise JobFailed(f"the script has not run to the end in every process:\n{errors}{advice}")
    return sorted(((step, digests) for each in records for step, digests in each), key=lambda record: record[0])


def _caches() -> list[Path]:
    """Return the folders outside the copy to which libraries download models and data."""
    caches = [cache_folder().parent]
    caches += [Path(os.environ[name]) for name in ("HF_HOME", "TORCH_HOME") if os.environ.get(name)]
    project = Path.cwd()
    folders = []
    for cache in map(Path.resolve, caches):
        if not (project.is_relative_to(cache) or cache.is_relative_to(project)):
            with suppress(OSError):
                cache.mkdir(parents=True, exist_ok=True)
                folders.append(cache)
    return folders


def _compare(
    expected: dict[int, dict[str, str]], records: list[Record], cause: str, report: Callable[[str], None]
) -> bool:
    for step, digests in records:
        expected_digests = expected.get(step, {"the number of steps": ""})
        if names := [name for name in expected_digests | digests if expected_digests.get(name) != digests.get(name)]:
            more = f" ({len(names)} values differ in all)" if len(names) > 1 else ""
            report(f"   {names[0]} differs before step {step}{more}.\n   {cause}.")
            return False
    report("   the same bits")
    return True


def _compare_gradients(launch: Callable[[Trial], object], root: Path, shards: int, steps: int) -> Verdict:
    gradients = []
    conditions = []
    for folder, parts in ((root / "parts", shards), (root / "whole", 1)):
        try:
            launch(Trial(str(folder), steps, parts, compares_gradient=True))
        except JobFailed as error:
            # The last line only gives the exit status.
            return cannot_compare(f"the script fails with the model in eval mode ({str(error).splitlines()[-2:][0]})")
        if not (folder / CONDITIONS_FILE).exists():
            return cannot_compare("the first steps have no inner loop")
        gradients.append(np.load(folder / GRADIENT_FILE))
        conditions.append(Conditions(*json.loads((folder / CONDITIONS_FILE).read_bytes())))
    return judge(gradients[0], gradients[1], conditions[0], conditions[1])
