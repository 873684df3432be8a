"""`paramserver check`: launches the first steps of a script in several ways, and compares its objects."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np

from paramserver.system.processes import start_command
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.errors import JobFailed, RequestError

#: The environment variable that holds the `Trial` as JSON, for `torch.loop.checked_loop`.
CHECK_VARIABLE = "PARAMSERVER_CHECK"

#: The file with the first gradient of a trial.
GRADIENT_FILE = "gradient.npy"
#: The file with a trial's warnings about the script.
WARNINGS_FILE = "warnings.txt"

#: A project folder that exceeds either of these limits is symlinked instead of copied.
_MAX_FILES = 2000
_MAX_BYTES = 1 << 28

#: Gradients that are closer than this, relative to their length, differ only by rounding.
_ROUNDING_TOLERANCE = 1e-4

_CAUSE_WITH_PROCESSES = (
    "Probably the inner loop changes something or keeps a value for the next part, or the training depends on "
    "run.is_main, on the clock, or on a random generator of its own"
)
_CAUSE_WITH_RESTART = (
    "Probably the loop changes something that was not passed to join, such as a counter, a scheduler, a moving average "
    "or a random generator of its own"
)

#: The number of a step, and the digests of the state before it, by name.
Record = tuple[int, dict[str, str]]


class Trial(NamedTuple):
    """One launch. Each process appends its records to a file in `folder`."""

    folder: str
    steps: int
    #: The step before which the process is killed once.
    kill_at: int = -1
    processes: int = 1


def check_script(command: Sequence[str], shards: int, steps: int, report: Callable[[str], None]) -> bool:
    """Return whether a script computes the same on one process, on several, and with a restart.

    Args:
        command: the script and its arguments, as `launch` takes them.

    Raises:
        JobFailed: with the output of the script, if it fails.
        RequestError: if it takes too few steps.
    """
    with TemporaryFolder() as root:

        def launch(name: str, title: str, processes: int, parts: int, count: int, kill_at: int = -1) -> list[Record]:
            project = root / "projects" / name / (Path.cwd().name or "project")
            linked = _copy_project(project, root)
            if linked and name == "one":
                report(f"Too large to copy, so the script uses the originals: {', '.join(linked)}")
            report(title)
            options = ["--shards", str(parts), *command]
            records = _launch(Trial(str(root / name), count, kill_at, processes), options, project)
            shutil.rmtree(project.parent)
            return records

        expected = dict(launch("one", f"1. All {shards} parts in one process", 1, shards, steps))
        steps_run = max(expected, default=0)
        if steps_run < 2:
            raise RequestError(f"the first loop of the script has taken {steps_run} steps with run.steps; 2 are needed")
        report(f"   {steps_run} steps")
        is_same = _compare(
            expected,
            launch("each", "2. One process for each part", shards, shards, steps),
            _CAUSE_WITH_PROCESSES,
            report,
        )
        kill_at = steps_run * 5 // 6
        title = f"3. A kill before step {kill_at}, and a restart"
        is_same &= _compare(expected, launch("kill", title, 1, shards, steps, kill_at), _CAUSE_WITH_RESTART, report)
        launch("whole", "4. The whole batch as one part", 1, 1, 1)
        report(f"   {_describe_distance(root / 'one' / GRADIENT_FILE, root / 'whole' / GRADIENT_FILE)}")
        files = sorted(root.glob(f"*/{WARNINGS_FILE}"))
        warnings = dict.fromkeys(line for file in files for line in file.read_text(encoding="utf-8").splitlines())
    for line in warnings:
        report(f"Warning: {line}")
    return is_same and not warnings


def _launch(trial: Trial, options: Sequence[str], project: Path) -> list[Record]:
    folder = Path(trial.folder)
    folder.mkdir()
    command = [sys.executable, "-m", "paramserver.cli", "launch", "--run", str(folder / "run")]
    command += "--processes", str(trial.processes), *options
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE}
    with start_command(command, cwd=project, env=os.environ | {CHECK_VARIABLE: json.dumps(trial)}, **pipes) as launcher:
        try:
            errors = launcher.communicate()[1].decode(errors="replace").replace(str(project), str(Path.cwd()))
        finally:
            launcher.terminate()
    files = sorted(folder.glob("*.jsonl"))
    records = [[*map(json.loads, file.read_text(encoding="utf-8").splitlines())] for file in files]
    if launcher.returncode or (records and len([*folder.glob("*.done")]) < trial.processes):
        raise JobFailed(f"the script has not run to the end in every process:\n{errors.strip()}")
    return sorted(((step, digests) for each in records for step, digests in each), key=lambda record: record[0])


def _compare(
    expected: dict[int, dict[str, str]], records: list[Record], cause: str, report: Callable[[str], None]
) -> bool:
    for step, digests in records:
        expected_digests = expected.get(step, {"the number of steps": ""})
        if names := [name for name in expected_digests | digests if expected_digests.get(name) != digests.get(name)]:
            more = f", and so do {len(names) - 1} other values" if len(names) > 2 else ""
            report(f"   {names[0]} differs before step {step}{more}.\n   {cause}.")
            return False
    report("   the same bits")
    return True


def _describe_distance(parts_file: Path, whole_file: Path) -> str:
    if not (parts_file.exists() and whole_file.exists()):
        return "the first step has no inner loop, so there is nothing to compare"
    parts = np.load(parts_file)
    whole = np.load(whole_file)
    length = float(np.linalg.norm(whole)) or 1.0
    if (distance := float(np.linalg.norm(parts - whole)) / length) < _ROUNDING_TOLERANCE:
        return f"the parts give the same first gradient, apart from rounding ({distance:.0e})"
    return (
        f"the first gradient of the parts differs by {distance:.2%}, and is {np.linalg.norm(parts) / length:.2f} times "
        "as long.\n   That is expected with batch normalisation, low precision, random data or noise, and a loss that "
        "compares examples.\n   Otherwise the loss is not a mean over the rows: pass weight= or reduction= to "
        "step.backward."
    )


def _copy_project(target: Path, root: Path) -> list[str]:
    """Copy the current folder, so that the script overwrites none of its results. Return what is only linked."""
    target.mkdir(parents=True)
    linked = []
    try:
        for entry in sorted(Path.cwd().iterdir()):
            if not root.is_relative_to(entry) and (entry.is_file() or entry.is_dir()) and _is_small(entry):
                copy = shutil.copytree if entry.is_dir() else shutil.copy2
                copy(entry, target / entry.name)
            else:
                (target / entry.name).symlink_to(entry)
                if not entry.name.startswith("."):
                    linked.append(entry.name)
    except OSError as error:
        raise RequestError(f"{Path.cwd()} cannot be copied for the check: {error}") from None
    # Symlink the project's siblings, so that paths such as ../data keep working.
    with suppress(OSError):
        for entry in {*Path.cwd().parent.iterdir()} - {Path.cwd()}:
            (target.parent / entry.name).symlink_to(entry)
    return linked


def _is_small(path: Path) -> bool:
    walk = os.walk(path, followlinks=True)
    files = [
        path,
        *islice((Path(folder, name) for folder, inner, names in walk for name in inner + names), _MAX_FILES),
    ]
    is_regular = len(files) <= _MAX_FILES and all(entry.is_file() or entry.is_dir() for entry in files)
    return is_regular and sum(entry.stat().st_size for entry in files) <= _MAX_BYTES
