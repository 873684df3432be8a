"""The stable names, commands and settings still match their record, `stable_interface.txt`.

The record has a line for each promise. Add lines by hand. Changing or removing one breaks a promise: see
docs/stability.md.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Literal, get_args, get_origin

import typer

import paramserver as ps
from docs.generate_cli import PROVISIONAL_COMMANDS, PROVISIONAL_OPTIONS
from docs.site.pages import PUBLIC_NAME, REFERENCE
from paramserver.cli.app import create_app
from paramserver.cli.status_json import job_summary, summary
from paramserver.client.connection.client import Checkpoint, SettingsChange
from paramserver.client.connection.status import JobSummary, Status
from paramserver.client.connection.updates import Point
from paramserver.models.built_in import BUILT_IN
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import SECTIONS
from paramserver.wire.job.setting import declarations
from paramserver.wire.security.keys import FILE_VARIABLE, KEY_VARIABLE
from paramserver.wire.security.named_keys import ROLES
from paramserver.wire.transport.address import SERVER_VARIABLE
from paramserver.worker.options import TRANSPORTS
from tests.formats.baseline import current_files

RECORD = Path(__file__).with_name("stable_interface.txt")

#: Arguments and attributes of stable names that docs/stability.md calls provisional.
PROVISIONAL_MEMBERS = {"dashboard", "privacy", "saved", "with_classes", "with_columns", "sends_files"}
PROVISIONAL_MEMBERS |= {"fingerprint", "is_withdrawn", "Connection.checkpoint", "Connection.version"}
#: Users get these objects from paramserver, and never call their constructors.
RETURNED_CLASSES = {"Connection", "Result", "TrainedModel", "Update"}
STATUS_FIELDS = "job_id", "name", "state", "reason", "warnings", "step", "version", "loss"


def signature(function: Any) -> str:
    """Return the names, kinds and defaults of the parameters. Annotations can change without breaking a call."""
    parameters = inspect.signature(function).parameters.values()
    kept = [each for each in parameters if each.name not in {"self", *PROVISIONAL_MEMBERS}]
    return str(inspect.Signature([each.replace(annotation=each.empty) for each in kept]))


def members(name: str, cls: type) -> Iterator[str]:
    ours = [base for base in cls.__mro__ if base.__module__.startswith("paramserver.")]
    names = {member for base in ours for member in (*vars(base), *inspect.get_annotations(base))}
    for base in ours:
        names.update(re.findall(r"\bself\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(base)))
    for member in sorted(names - PROVISIONAL_MEMBERS):
        if f"{cls.__name__}.{member}" in PROVISIONAL_MEMBERS:
            continue
        if not member.startswith("_") or member in ("__enter__", "__exit__"):
            value = getattr(cls, member, None)
            is_method = inspect.isfunction(value) or inspect.ismethod(value)
            yield f"{name}.{member}{signature(value) if is_method else ''}"


def python_names() -> Iterator[str]:
    for name, stability in PUBLIC_NAME.findall(REFERENCE.read_text(encoding="utf-8")):
        if stability != "stable":
            continue
        value = resolve_name(name)
        if inspect.isclass(value) and issubclass(value, Exception):
            yield f"{name} is a kind of {', '.join(base.__name__ for base in value.__bases__)}"
            continue
        if value.__name__ not in RETURNED_CLASSES:
            yield name + signature(value)
        if inspect.isclass(value):
            yield from members(name, value)


def commands(words: str, command: Any) -> Iterator[str]:
    arguments = [each for each in command.params if not each.opts[0].startswith("-")]
    yield " ".join([words, *(each.metavar if each.required else f"[{each.metavar}]" for each in arguments)])
    for option in command.params:
        if (
            option not in arguments
            and not option.hidden
            and option.opts[0] not in PROVISIONAL_OPTIONS.get(command.name, ())
        ):
            default = f" = {option.default}" if option.default else ""
            yield f"{words} {'/'.join(option.opts)}{' (required)' if option.required else default}"
    for name, subcommand in getattr(command, "commands", {}).items():
        if name not in PROVISIONAL_COMMANDS:
            yield from commands(f"{words} {name}", subcommand)


def choices(annotation: Any) -> Iterator[str]:
    for argument in get_args(annotation):
        yield from [argument] if get_origin(annotation) is Literal else choices(argument)


def settings() -> Iterator[str]:
    """Yield the keys and their choices. `tests/wire/job/job_defaults.json` records their defaults."""
    for name, section in SECTIONS.items():
        for key, declared in declarations(section).items():
            if not declared.is_provisional:
                yield f"[{name}] {key}"
                yield from (f"[{name}] {key} = {each}" for each in choices(section.model_fields[key].annotation))
    for name, model in BUILT_IN.items():
        yield from (
            f"[task.options] {option} of {name}" for option in inspect.signature(resolve_name(model)).parameters
        )


def results() -> Iterator[str]:
    """Yield the keys of `--json`, and the fields of what stable calls return."""
    yield from (f"status --json has {key}" for key in summary(Status()))
    yield from (f"jobs --json has {key}" for key in job_summary(JobSummary(pb.JobSummary())))
    result = ps.train("linear_regression", "builtin:linear", workers=0, run=False, progress=False)
    yield from (f"train --json has {key}" for key in result.summary())
    yield from (f"Status.{field}" for field in STATUS_FIELDS if hasattr(Status(), field))
    yield from (f"{cls.__name__}{signature(cls)}" for cls in (Point, Checkpoint, SettingsChange))


def pull_push_protocol() -> Iterator[str]:
    """Yield each declaration with its message or service. Unlike `buf`'s baseline, these outlive a new `PROTOCOL`."""
    scopes = ["pull_push.proto"]
    for line in map(str.strip, current_files()["paramserver/v1/pull_push.proto"].splitlines()):
        if line.endswith("{"):
            scopes.append(line.removesuffix(" {"))
        elif line == "}":
            scopes.pop()
        else:
            yield ": ".join([*scopes, line])


def stable_interface() -> list[str]:
    return [
        *python_names(),
        *commands("paramserver", typer.main.get_command(create_app())),
        *(f"--role {role}" for role in ROLES),
        *(f"--transport {transport}" for transport in TRANSPORTS),
        *settings(),
        *results(),
        *pull_push_protocol(),
        SERVER_VARIABLE,
        KEY_VARIABLE,
        FILE_VARIABLE,
    ]


def test_nothing_stable_has_changed() -> None:
    broken = {*RECORD.read_text(encoding="utf-8").splitlines()} - {*stable_interface()}
    assert not broken, "\n".join(["these are stable, but have changed or are gone:", *sorted(broken)])


def test_nothing_becomes_stable_by_accident() -> None:
    new = {*stable_interface()} - {*RECORD.read_text(encoding="utf-8").splitlines()}
    assert not new, "\n".join([f"mark these as provisional, or add them to {RECORD.name}:", *sorted(new)])
