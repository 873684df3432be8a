"""Keeps users from mistaking somebody else's job for their own."""

from __future__ import annotations

import logging

from paramserver.client.connection.status import Status
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError
from paramserver.wire.job.names import is_same_user, user_and_host
from paramserver.wire.logs import warn_once
from paramserver.wire.security.keys import own_name

log = logging.getLogger(__name__)


def check_job_ownership(named: str, job: Status | pb.JobSummary, server: str) -> None:
    """Before a result is fetched, warn if the job belongs to another key.

    Raises:
        RequestError: if the job is somebody else's, and the user has not `named` it.
    """
    # Compare the key as well as the user name: anyone can claim a user name, but the server verifies keys.
    is_own_key = job.key in ("", own_name(server))
    owner = ", ".join(filter(None, (job.submitted_by, f"key {job.key}")))
    if not named and not (is_own_key and is_same_user(job.submitted_by, user_and_host())):
        raise RequestError(
            f"the current job of the server belongs to {owner}. If you mean this job, name it: {job.name}. "
            "`paramserver jobs` lists all jobs"
        )
    warn_of_other_key(job, server)


def warn_of_other_key(job: Status | pb.JobSummary, server: str) -> None:
    """Log a warning, once, if the job belongs to another key."""
    if job.key not in ("", own_name(server)):
        warn_once(log, f"job {job.name} ({job.job_id}) belongs to the key {job.key}")
