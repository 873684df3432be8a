"""Polls the server on behalf of all open pages, so that server load does not grow with the number of pages."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from paramserver.client.connection.internal import InternalClient
from paramserver.client.connection.status import JobSummary, Status
from paramserver.dashboard.overview import OpenedJob, Overview, with_answer, with_error, with_job
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobFailed, NotAllowed, NotReady, ParamserverError

#: The server counts as unreachable if it does not answer within this time.
TIMEOUT_S = 5.0

#: The last poll delays the end of the dashboard by at most this time.
_FINAL_POLL_TIMEOUT_S = 0.5

#: The timeline covers about this many steps of each shard.
TIMELINE_ROUNDS = 10
#: The timeline covers at least this many steps of each shard, even if that exceeds `MAX_SPANS`.
MIN_ROUNDS = 2
#: Maximum number of spans in the timeline.
MAX_SPANS = 600

#: Maximum number of points of the loss curve.
MAX_CURVE_POINTS = 300

#: The list of jobs can be long. It is read when the status says that it has changed, and after this time.
JOB_LIST_INTERVAL_S = 15.0

#: The page shows this much of the end of a job's output.
OUTPUT_TAIL_BYTES = 50_000

#: Maximum number of reads of a job's output in one poll. They are enough for all the output that a server keeps.
#: Without a limit, a job that prints faster than the dashboard reads would block the poll.
_MAX_OUTPUT_READS = 5

#: The details of a job are dropped when no page has shown them for this time.
_JOB_DETAILS_TTL_S = 10.0


class Poller:
    """Asks a server for its state, one call at a time: `Status`, `Timeline`, `ListJobs` and `ReadOutput`."""

    def __init__(self, server: str, timeout_s: float = TIMEOUT_S) -> None:
        self._timeout_s = timeout_s
        #: The newest view. It is replaced, never changed.
        self.view = Overview(server=server)
        self._client: InternalClient | None = None
        self._jobs_at = -math.inf
        #: When a page last asked for each job. The thread of the web server writes to it.
        self._asked_at: dict[str, float] = {}
        self._opened: dict[str, OpenedJob] = {}
        self._job_views: dict[str, Overview] = {}
        self._connecting = replace(self.view, opened=OpenedJob())

    def view_of(self, job_id: str) -> Overview:
        """Return the newest view of a job, or `view` for an empty id. The next polls read the details of that job."""
        if not job_id:
            return self.view
        self._asked_at[job_id] = time.monotonic()
        return self._job_views.get(job_id, self._connecting)

    def poll(self) -> None:
        """Replace the views. This blocks for some seconds if the server is unreachable."""
        shards = max(1, self.view.shards)
        for job_id, asked_at in self._asked_at.copy().items():
            if time.monotonic() > asked_at + _JOB_DETAILS_TTL_S:
                del self._asked_at[job_id]
        self._opened = {job_id: self._opened.get(job_id, OpenedJob()) for job_id in self._asked_at.copy()}
        try:
            self._client = client = self._client or InternalClient(self.view.server, self._timeout_s)
            client.absent_s = self._timeout_s
            status, timeline = client.overview(
                max(MIN_ROUNDS * shards, min(TIMELINE_ROUNDS * shards, MAX_SPANS)), MAX_CURVE_POINTS
            )
            self.view = with_answer(self.view, status, timeline, self._jobs(client, status), time.monotonic())
            self._opened = {job_id: self._details(client, job_id) for job_id in self._opened}
        except ParamserverError as error:
            self.view = with_error(self.view, str(error), time.monotonic())
            # Close the channel, so that the next poll resolves the server's name again.
            self.close()
        self._job_views = {job_id: with_job(self.view, job_id, each) for job_id, each in self._opened.items()}

    def poll_once_more(self) -> None:
        """Fetch the last state before the dashboard ends. If the server has ended too, keep the view."""
        before = (self.view, self._job_views)
        self._timeout_s = _FINAL_POLL_TIMEOUT_S
        self.close()
        self.poll()
        if self.view.error:
            self.view, self._job_views = before

    def close(self) -> None:
        """Close the connection. The next poll opens a new one."""
        if self._client is not None:
            self._client.close()
        self._client = None
        self._jobs_at = -math.inf

    def _jobs(self, client: InternalClient, status: Status) -> Sequence[JobSummary]:
        before = self.view.status
        now = time.monotonic()
        is_same = all(getattr(before, name) == getattr(status, name) for name in ("job_id", "state", "waiting_jobs"))
        if is_same and now < self._jobs_at + JOB_LIST_INTERVAL_S:
            return self.view.jobs
        self._jobs_at = now
        return client.jobs()

    def _details(self, client: InternalClient, job_id: str) -> OpenedJob:
        opened = self._opened[job_id]
        is_current = job_id == self.view.status.job_id
        if (summary := next((each for each in self.view.jobs if each.job_id == job_id), None)) is None:
            return OpenedJob()
        # Refresh jobs other than the current one only when the job list has been refreshed.
        if summary is opened.summary and not is_current:
            return opened
        opened = replace(opened, summary=summary)
        # The job may be waiting, or the server may have forgotten it since the list was read.
        with suppress(NotReady, JobFailed):
            opened = opened if opened.is_refused else _with_new_output(opened, client, job_id)
            opened = replace(opened, curve=self.view.timeline if is_current else client.curve(job_id, MAX_CURVE_POINTS))
        return opened


def _with_new_output(opened: OpenedJob, client: InternalClient, job_id: str) -> OpenedJob:
    for _ in range(_MAX_OUTPUT_READS):
        try:
            pieces = client.output(job_id, opened.last_piece).output
        except NotAllowed:
            return replace(opened, is_refused=True)
        if not pieces:
            break
        chunks = [piece.data + b"\n" if piece.stream == pb.Output.STREAM_NOTICE else piece.data for piece in pieces]
        text = opened.output + b"".join(chunks)
        is_cut = opened.is_cut or len(text) > OUTPUT_TAIL_BYTES
        opened = replace(opened, output=text[-OUTPUT_TAIL_BYTES:], last_piece=pieces[-1].number, is_cut=is_cut)
    return opened
