"""Reads a run directory: the result of a finished run, or the latest model of an unfinished one."""

from __future__ import annotations

import logging
from pathlib import Path

from paramserver.models.files.saved_files import JOB_FILE, THETA_FILE, stored_job
from paramserver.snapshots.files import newest_snapshots
from paramserver.snapshots.snapshot import Snapshot, theta_of
from paramserver.system.file_writer import cache_folder
from paramserver.tabular.encoding import Encoding, Standardizer
from paramserver.tabular.linear_units import to_data_units
from paramserver.tabular.saved_model import SavedModel, check_not_program, read_saved
from paramserver.training.directory.files import LOGS_FOLDER, STATE_FOLDER, result_entry
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.wire.errors import RequestError
from paramserver.wire.job.result_warnings import warnings_from_json
from paramserver.wire.job.schema import Job
from paramserver.wire.security.printable import printable
from paramserver.wire.versions import check_folder

log = logging.getLogger(__name__)


def warn_of_fallback(folder: Path) -> None:
    """Log a warning if the result in a directory has lost updates to a damaged snapshot."""
    for warning in warnings_from_json(result_entry(folder, "warnings")):
        if warning.topic == "fallback":
            log.warning("the run in %s: %s", folder, printable(warning.text))


def latest_model(folder: Path) -> tuple[SavedModel, int | None]:
    """Return the model in a directory. For an unfinished run, it comes from the newest snapshot.

    Returns:
        The model, and the step of the snapshot; the step is None if the model came from saved files instead.

    Raises:
        RequestError: if there is no model yet, or the directory has another format.
    """
    check_folder(folder)
    check_not_program(folder)
    warn_of_fallback(folder)
    # Prefer the saved parameters to a snapshot if the last attempt wrote them. Stopped attempts write them too.
    if not (folder / JOB_FILE).exists() or RunDirectory.is_done(folder) or result_entry(folder, "theta_sha256"):
        return read_saved(folder), None
    if result_entry(folder, "status") == "failed" and result_entry(folder, "theta_is_from_earlier_run"):
        saved = read_saved(folder)
        log.warning("the last run in %s has failed: this is the result of an earlier one", folder)
        return saved, None
    snapshots = newest_snapshots(folder / STATE_FOLDER)
    if not snapshots:
        if (folder / THETA_FILE).exists() or not (folder / LOGS_FOLDER).exists():
            return read_saved(folder), None
        raise RequestError(f"the run in {folder} is not finished, and has no snapshot with parameters yet")
    first = snapshots[0]
    job = stored_job(folder)
    assert first.engine is not None
    steps = first.engine.finished_steps
    total = first.engine.total_steps
    best = ", with the best parameters so far" if job.returns_best else ""
    log.warning("the run in %s is not finished: this is its model after step %d of %d%s", folder, steps, total, best)
    if text := first.engine.warnings.get("fallback"):
        log.warning("%s", text)
    try:
        theta = theta_of(snapshots, job.returns_best)
    except OSError as error:
        raise RequestError(f"the tables of the run cannot be copied to {cache_folder()}: {error.strerror}") from None
    encoding = _encoding(job, first)
    return SavedModel(job, encoding, to_data_units(job, encoding, theta)), steps


def _encoding(job: Job, snapshot: Snapshot) -> Encoding:
    assert snapshot.stats is not None
    moments = snapshot.moments
    return Encoding(job.data, snapshot.stats, None if moments is None else Standardizer.from_moments(moments))
