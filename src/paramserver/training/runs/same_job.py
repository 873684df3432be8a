"""Decides whether a call of `train` continues the run in its directory.

A call continues the run if `why_cannot_continue` finds nothing, and its model and data in memory have the same digests.
Only numbers and fixed choices that were left to the defaults are taken from the directory's job. So a run can continue
without its original key, and somebody else's directory cannot make this process run code.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Literal, get_origin

from paramserver.models.files.saved_files import stored_command
from paramserver.models.loading.file_versions import with_versions
from paramserver.training.directory.files import in_this_format, numbered_folders, result_entry, runs_of
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.directory.run_origin import RunIdentity, read_origin
from paramserver.training.directory.start_run import NO_SNAPSHOT, start_versions
from paramserver.training.results.result import Result
from paramserver.training.runs.attempt import TrainingAttempt
from paramserver.training.settings.arguments import Arguments, is_code
from paramserver.wire.errors import RequestError
from paramserver.wire.job.identity import FILE_PREFIX, differences, why_cannot_continue
from paramserver.wire.job.length import has_more_time
from paramserver.wire.job.schema import KEYS, SECTIONS, Job, Key
from paramserver.wire.job.setting import LENGTH, OPERATION
from paramserver.wire.migrations import earlier_attributes

log = logging.getLogger(__name__)

_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
_SECTIONS_WITH_DEFAULTS = "data", "train", "optimizer", "stop"
_DISPLAY_NAMES = {"task.use": "the model", "data.source": "the data"}


@contextmanager
def open_run(
    run: str | Path | Literal[False] | None, arguments: Arguments, name: str = ""
) -> Iterator[RunDirectory | None]:
    """Yield the directory in which a call continues a run or begins a new one; None without `run`.

    A run of another job is replaced if it has trained nothing, so that a mistake can be corrected in place.

    Raises:
        RequestError: if the directory cannot be used, or holds another job's progress. The message names what differs.
    """
    if not run:
        yield None
        return
    with RunDirectory(run) as directory:
        if directory.has_program:
            raise RequestError(f"{directory.path} has the run of a program: choose another directory")
        if directory.origin is not None:
            before = directory.origin.identity
            if not directory.has_work:
                # The first call may have failed because the data was missing.
                before = before._replace(profile=arguments.profile, given=None)
            directory.identity = _identity(arguments, name or before.name, before)
            # A run without a name can get one when it moves to a server.
            before = before._replace(name=before.name or name)
            if differing := _differences(before, directory.identity):
                if directory.has_work:
                    raise RequestError(_mismatch_message(directory, before, differing))
                directory.start_over()
            elif directory.has_snapshot and arguments.keep_snapshots():
                log.warning("the run in %s keeps saving snapshots, because it continues from one", directory.path)
        if directory.is_new:
            directory.identity = _identity(arguments, name)
        try:
            yield directory
        finally:
            directory.record_trained_digests(arguments.code_digests())


def finished_result(directory: RunDirectory | None, arguments: Arguments) -> Result | None:
    """Return the result of the run in a directory if nothing is left to train for a call; None otherwise."""
    job = arguments.in_this_process()
    if directory is None or not is_finished(directory.path, job):
        return None
    return TrainingAttempt(job, directory, arguments.access).earlier_result()


def unfinished_run(job: Job, name: str = "", **settings: Any) -> Path | None:
    """Return the newest unfinished run of a job in `runs/` that no process uses; None if there is none."""
    unfinished = in_this_format(path for path in runs_of(job) if not RunDirectory.is_done(path))
    free = (path for path in unfinished if not RunDirectory.is_in_use(path))
    return _find_matching_run(free, job, name, **settings)


def numbered_run(first: Path, job: Job, name: str) -> Path:
    """Return the directory among `numbered_folders` that has the run of a job, or else the first without a run."""
    runs: list[Path] = []
    for path in numbered_folders(first):
        if stored_command(path) is not None:
            continue
        try:
            read_origin(path)
        except (OSError, ValueError):
            # Stop at a damaged directory too, and leave it to `open_run` to report the error.
            break
        runs.append(path)
    return _find_matching_run(reversed(runs), job, name) or path


def _find_matching_run(paths: Iterable[Path], job: Job, name: str, **settings: Any) -> Path | None:
    """Return the first run that a job can continue. If there is none, log how the job differs from the first run."""
    others = []
    # Look at the data only once, and only if there is a run.
    arguments = cache(lambda: Arguments.of_job(job, **settings))
    for path in paths:
        with suppress(OSError, ValueError, RequestError):
            before = read_origin(path).identity
            if not (differing := _differences(before, _identity(arguments(), name, before))):
                return path
            others.append((path, "; ".join(differing)))
    if others:
        path, changes = others[0]
        finished = [run.absolute().as_posix() for run, _ in others if RunDirectory.is_done(run)]
        log.warning(
            "a new run begins, because the job differs from the run in %s: %s. To continue that run instead, undo the "
            "change%s",
            path,
            changes,
            f'. To start from the last result, set task.start = "{finished[0]}"'
            if finished and not job.task.start
            else "",
        )
    return None


def is_finished(path: Path, job: Job) -> bool:
    """Return whether a directory has the result of a job of this length, so that nothing is left to train."""
    with suppress(OSError, ValueError, RequestError):
        saved = Job.from_dict(dict(read_origin(path).identity.job))
        is_as_long = all(saved.value_of(key) == job.value_of(key) for key in KEYS if key.declared.changes is LENGTH)
        gets_more_time = has_more_time(saved, job) and result_entry(path, "cause") == "time"
        return is_as_long and not gets_more_time and RunDirectory.is_done(path)
    return False


def _identity(arguments: Arguments, name: str, before: RunIdentity | None = None) -> RunIdentity:
    """Return the identity of a call. With `before`, the call gets the defaults that this run began with."""
    first_length = arguments.length if before is None else before.first_length
    profile = arguments.profile if before is None else before.profile
    given = arguments.given if before is None else before.given
    arguments.use_defaults_for(first_length, profile, () if before is None else _chosen_values(before))
    objects = {key: [digest] for key, digest in arguments.digests().items()}
    if before is not None:
        objects |= _earlier_digests(arguments, objects, before)
    job = with_versions(arguments.in_this_process(), arguments.access)
    job = job.model_copy(update={"versions": job.versions | start_versions(job, arguments.access)})
    return RunIdentity(job.non_defaults(), objects, first_length, name, profile, _PYTHON, given)


def _earlier_digests(arguments: Arguments, objects: Mapping[str, list[str]], run: RunIdentity) -> dict[str, list[str]]:
    """Return the digests of the model and the methods that match a run only as an earlier release computed them."""
    differing = {key for key, (digest,) in objects.items() if is_code(key) and digest not in run.objects.get(key, ())}
    if not differing:
        return {}
    candidates = (each for without in earlier_attributes() for each in arguments.code_digests(without).items())
    return {key: [digest] for key, digest in candidates if key in differing and digest in run.objects.get(key, ())}


def _chosen_values(run: RunIdentity) -> tuple[tuple[Key, Any], ...]:
    """Return the values that a run's defaults have chosen, but no free text, which could name code or a file."""
    if run.given is None:
        return ()
    job = Job.from_dict(dict(run.job), "the job of the run")
    keys = [key for key in KEYS if key.section in _SECTIONS_WITH_DEFAULTS and key.declared.changes is not OPERATION]
    values = ((key, job.value_of(key)) for key in keys if str(key) not in run.given)
    return tuple((key, value) for key, value in values if isinstance(value, int | float | None) or _is_choice(key))


def _is_choice(key: Key) -> bool:
    return get_origin(SECTIONS[key.section].model_fields[key.name].annotation) is Literal


def _differences(before: RunIdentity, now: RunIdentity) -> list[str]:
    """Describe each difference that keeps a call from continuing a run."""
    saved, requested = (Job.from_dict(dict(each.job), "the job of the run") for each in (before, now))
    incomparable = _incomparable_code(before, now)
    # The jobs have only the names of objects, so these are compared by their digests.
    objects = before.objects.keys() | now.objects.keys()
    changed = [
        f"{_DISPLAY_NAMES.get(key, key)} has changed"
        for key in sorted(objects - incomparable.keys())
        if key not in now.objects or now.objects[key][0] not in before.objects.get(key, ())
    ]
    other_name = differences({"the name": repr(before.name)}, {"the name": repr(now.name)})
    # The user may delete the snapshots of the run in `task.start`. A job needs them only before its first step.
    deleted = {FILE_PREFIX + name for name, version in requested.versions.items() if version == NO_SNAPSHOT}
    settings = why_cannot_continue(saved, requested, objects | deleted)
    return [*changed, *other_name, *settings, *incomparable.values()]


def _incomparable_code(before: RunIdentity, now: RunIdentity) -> dict[str, str]:
    """Describe, by key, the objects whose digests may differ only because another Python has compiled their code."""
    if before.python in ("", now.python):
        return {}
    reason = f"cannot be compared, because Python has changed from {before.python} to {now.python}"
    return {
        key: f"{_DISPLAY_NAMES.get(key, key)} {reason}"
        for key, digests in now.objects.items()
        if is_code(key) and key in before.objects and digests[0] not in before.objects[key]
    }


def _mismatch_message(directory: RunDirectory, before: RunIdentity, differing: list[str]) -> str:
    if differing == [*_incomparable_code(before, directory.identity).values()]:
        return (
            f"the run in {directory.path} cannot continue: {'; '.join(differing)}. To continue it, use Python "
            f"{before.python}. To train with this version, choose another directory; the run stays as it is"
        )
    return (
        f"{directory.path} has the run of another job: {'; '.join(differing)}. To continue that run, use its settings "
        "and files again. To train the new job, give it another directory; the run stays as it is"
    )
