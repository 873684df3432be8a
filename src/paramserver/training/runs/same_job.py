"""Decides whether a call of `train` continues the run in its directory.

A call continues the run if it has the same job, or one with more `epochs` or `steps`. The workers and the servers, and
their numbers, may differ. Nothing is taken from the directory's job. So a run can continue without its original key,
and somebody else's directory cannot make this process run code.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Literal

from paramserver.models.loading.file_versions import with_versions
from paramserver.training.directory.files import runs_of
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.directory.run_origin import Identity, read_origin
from paramserver.training.directory.unrecorded import Unrecorded
from paramserver.training.results.result import Result
from paramserver.training.runs.training_run import TrainingRun
from paramserver.training.settings.arguments import LENGTH_KEYS, Arguments
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import SECTIONS, Job

_LENGTH = [f"train.{key}" for key in LENGTH_KEYS]


@contextmanager
def open_run(run: str | Path | Literal[False] | None, arguments: Arguments) -> Iterator[RunDirectory | Unrecorded]:
    """Yield the directory in which a call continues a run or begins a new one.

    A run of another job is replaced if it has trained nothing, so that a mistake can be corrected in place.

    Raises:
        RequestError: if the directory cannot be used, or holds another job's progress. The message names what differs.
    """
    if not run:
        with Unrecorded() as nowhere:
            yield nowhere
        return
    with RunDirectory(run) as directory:
        if directory.origin is not None:
            before = directory.origin.identity
            directory.identity = identity_of(arguments, before.first_length)
            if differing := differences(before, directory.identity):
                if directory.has_work:
                    raise RequestError(_explain(directory, differing))
                directory.start_over()
        if directory.is_new:
            directory.identity = identity_of(arguments)
        try:
            yield directory
        finally:
            directory.record_trained_digests(arguments.code_digests())


def finished_result(directory: RunDirectory | Unrecorded, arguments: Arguments) -> Result | None:
    """Return the result of the run in a directory if nothing is left to train for a call; None otherwise."""
    job = arguments.in_this_process()
    if directory.path is None or not is_finished(directory.path, job):
        return None
    return TrainingRun(job, directory, arguments.access).earlier_result()


def unfinished_run(job: Job, **settings: Any) -> Path | None:
    """Return the newest unfinished run of a job in `runs/` that no process uses; None if there is none."""
    for path in runs_of(job):
        with suppress(OSError, ValueError, RequestError):
            before = read_origin(path).identity
            if RunDirectory.is_done(path) or RunDirectory.is_in_use(path):
                continue
            if not differences(before, identity_of(Arguments.of_job(job, **settings), before.first_length)):
                return path
    return None


def is_finished(path: Path, job: Job) -> bool:
    """Return whether a directory has the result of a job of this length, so that nothing is left to train."""
    with suppress(OSError, ValueError):
        return _length(read_origin(path).identity.settings) == _length(_flat(job)) and RunDirectory.is_done(path)
    return False


def identity_of(arguments: Arguments, first_length: Mapping[str, float] | None = None) -> Identity:
    """Return the identity of a call. If `first_length` is given, the call gets the defaults for that length."""
    first_length = arguments.length if first_length is None else first_length
    arguments.use_defaults_for(first_length)
    objects = {key: [digest] for key, digest in arguments.digests().items()}
    job = arguments.in_this_process()
    settings = {key: value for key, value in _flat(job).items() if key not in objects}
    return Identity(settings, with_versions(job, arguments.access).versions, objects, first_length)


def differences(before: Identity, now: Identity) -> list[str]:
    """Describe each difference that keeps a call from continuing a run."""
    lines = []
    objects = {*before.objects, *now.objects}
    for key in sorted(objects):
        if {*before.objects.get(key, ())}.isdisjoint(now.objects.get(key, ())):
            what = "rows" if key.startswith("data.") else "values" if key == "task.start" else "code or attributes"
            is_both = key in before.objects and key in now.objects
            name = {"task.use": "the model", "data.source": "the data"}.get(key, key)
            lines.append(f"{name} has other {what}" if is_both else f"{name} differs")
    for key in sorted({*before.settings, *now.settings} - objects - {"server.partitions"}):
        old, new = (each.settings.get(key, _default(key)) for each in (before, now))
        # If the lengths have different units, the server compares their numbers of steps.
        is_longer = key in _LENGTH and (None in (old, new) or new > old)
        if old != new and not is_longer:
            lines.append(f"{key} = {json.dumps(new)} (the run has {json.dumps(old)})".replace("null", "none"))
    changed = [name for name, version in before.versions.items() if now.versions.get(name, version) != version]
    return lines + [f"{name} has changed" for name in changed]


def _explain(directory: RunDirectory, differing: list[str]) -> str:
    assert directory.origin is not None
    ways = "To continue that run, use its settings and files again"
    if directory.origin.identity.objects and directory.can_be_resumed:
        ways += f", or call paramserver.resume({str(directory.path)!r}), which has its model and data"
    return (
        f"{directory.path} has the run of another job: {'; '.join(differing)}. {ways}. To train the new job, give it "
        "another directory; the run stays as it is"
    )


def _length(settings: Mapping[str, Any]) -> list[Any]:
    return [settings.get(key) for key in _LENGTH]


def _flat(job: Job) -> dict[str, Any]:
    """Return the keys of a job that differ from the defaults of the format, named as in `task.options.hidden`."""

    def items(prefix: str, table: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
        for key, value in table.items():
            yield from items(f"{prefix}{key}.", value) if isinstance(value, dict) else [(prefix + key, value)]

    return dict(items("", job.model_copy(update={"versions": {}, "project": ""}).non_defaults()))


def _default(key: str) -> Any:
    """Return the format's default for a key; None if it has none."""
    section, _, name = key.partition(".")
    return SECTIONS[section].default_of(name) if section in SECTIONS else None
