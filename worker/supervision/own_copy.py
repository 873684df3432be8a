"""Decides whether a worker may run its own copy of a script."""

from __future__ import annotations

from paramserver.models.loading.access import Access
from paramserver.models.loading.imported_files import sources_of
from paramserver.wire.errors import ModelError, RequestError
from paramserver.wire.job.schema import Job

_REMEDY = "To run the code that is sent with a job, start the worker with --accept-code"


def why_refused(job: Job, access: Access) -> str:
    """Return why the script of a job may not run in the worker's base directory; empty if it may."""
    try:
        _check(job, access)
    except (RequestError, OSError) as error:
        return f"{error}. {_REMEDY}"
    return ""


def _check(job: Job, access: Access) -> None:
    assert job.script is not None
    base = access.base.resolve()
    origin = job.script.module or job.task.use
    if job.script.module and (
        job.task.use.endswith("/__main__.py") or base.joinpath(*origin.split("."), "__main__.py").exists()
    ):
        origin += ".__main__"
    if origin.endswith(".py") == bool(job.script.module):
        raise ModelError(f"{origin} is no script: the name of a file must end with .py, and that of a module must not")
    access.check_code(origin, ModelError)
    sources = sources_of(origin, base)
    if (base / job.task.use).resolve() not in {source.file.resolve() for source in sources.values()}:
        raise ModelError(f"this worker has no {job.task.use} in {base}")
    for name, source in sources.items():
        if source.digest not in job.versions.values():
            raise ModelError(f"{name} in {base} is not the file that was submitted: copy that file to this machine")
    # Require the script to use paramserver. Otherwise a member could run any program in the folder with any arguments.
    if access.is_restricted and not any(b"paramserver" in source.file.read_bytes() for source in sources.values()):
        raise ModelError(f"neither {job.task.use} nor the files that it imports use paramserver")
