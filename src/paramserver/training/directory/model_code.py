"""`code.json`, which says where the code of a user's own model is. It holds no code, and permits none."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any

from pydantic import BaseModel, ValidationError

from paramserver.models.files.saved_files import CODE_FILE
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import code_versions
from paramserver.models.loading.object_names import global_digests, name_in_project, options_that_create
from paramserver.models.loading.session_objects import names_object
from paramserver.models.model import Model
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job


class ModelCode(BaseModel, frozen=True):
    """How to create a model again."""

    #: `file.py:Name` or `module:Name`, relative to the project. Empty if no file can create the trained object.
    name: str = ""
    options: dict[str, Any] = {}
    #: Whether a numpy model was trained as an object that the options do not create again.
    lacks_options: bool = False
    #: For a class that was passed as a Python object, see `global_digests`.
    globals: dict[str, str] = {}
    #: The digests of the named file and of those that it imports, as in `Job.versions`.
    versions: dict[str, str] = {}
    #: The project's folder, relative to the folder of this file, so that both can move together.
    project: str = ""
    #: What a framework needs besides the user's module, see `FrameworkModel.description`.
    framework: dict[str, Any] = {}


def code_text(job: Job, model: Model, folder: Path) -> str:
    """Return the content of `code.json` in a folder, for the model of a job."""
    project = job.folder.resolve()
    location = project
    # Windows has no relative path to another drive.
    with suppress(ValueError):
        location = Path(os.path.relpath(project, folder.resolve()))
    if not names_object(job.task.use):
        versions = {key: digest for key, digest in job.versions.items() if key not in _data_names(job)}
        code = ModelCode(name=_relative_name(job.task.use, project), options=job.task.options, versions=versions)
    elif reads_examples(model):
        code = ModelCode()
    else:
        code = _code_of_object(model, job.task.options, project)
    framework = model.description() if reads_examples(model) else {}
    return json.dumps(code.model_dump() | {"project": location.as_posix(), "framework": framework}, indent=2) + "\n"


def _code_of_object(model: Model, given: dict[str, Any], project: Path) -> ModelCode:
    options = options_that_create(model, given)
    if options is None or not _is_json(options):
        return ModelCode(options=given, lacks_options=not given, globals=global_digests(type(model)))
    name = name_in_project(type(model), project)
    versions = code_versions(name, Access.unrestricted(project))
    return ModelCode(name=name, options=options, versions=versions, globals=global_digests(type(model)))


def read_code(folder: Path) -> ModelCode:
    """Read `code.json` in a folder.

    Raises:
        RequestError: if it is missing or damaged.
    """
    file = folder / CODE_FILE
    try:
        return ModelCode.model_validate_json(file.read_bytes())
    except OSError as error:
        raise RequestError(f"{file} cannot be read: {error.strerror}. Copy the model's whole folder") from None
    except ValidationError as error:
        raise RequestError(f"{file} is damaged: {error.errors()[0]['msg']}") from None


def _relative_name(name: str, project: Path) -> str:
    file, _, attribute = name.rpartition(":")
    if file.endswith(".py") and Path(file).is_absolute() and Path(file).resolve().is_relative_to(project):
        return f"{PurePosixPath(Path(file).resolve().relative_to(project))}:{attribute}"
    return name


def _data_names(job: Job) -> set[str]:
    return {job.data.file_of(key) for key in ("source", "label", "validation", "test")}


def _is_json(options: dict[str, Any]) -> bool:
    """Return whether JSON gives these options back unchanged. A tuple would become a list."""
    try:
        return repr(json.loads(json.dumps(options, allow_nan=False))) == repr(options)
    except (TypeError, ValueError):
        return False
