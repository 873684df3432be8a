"""Checks a worker's own copy of a script, which it runs if the job came without files, as under `srun`."""

from __future__ import annotations

from pathlib import Path

from paramserver.models.loading.imported_files import sources_of
from paramserver.wire.job.schema import Job


def why_refused(job: Job, base: Path) -> str:
    """Return why the script in a folder is not the one that was submitted; empty if it is."""
    assert job.script is not None
    base = base.resolve()
    origin = job.script.module or job.task.use
    if job.script.module and job.task.use.endswith("/__main__.py"):
        origin += ".__main__"
    try:
        sources = sources_of(origin, base)
    except OSError as error:
        return str(error)
    if (base / job.task.use).resolve() not in {source.file.resolve() for source in sources.values()}:
        return f"this worker has no {job.task.use} in {base}"
    for name, source in sources.items():
        if source.digest not in job.versions.values():
            return f"{name} in {base} is not the file that was submitted: copy that file to this machine"
    return ""
