"""Reads the server for all open pages, so that its load does not depend on their number."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from paramserver.client.connection.client import Client
from paramserver.client.connection.status import JobSummary, Status
from paramserver.dashboard.overview import Overview, with_answer, with_error
from paramserver.wire.errors import ParamserverError

#: The server counts as away if it does not answer within this time.
TIMEOUT_S = 5.0

#: The last poll delays the end of the dashboard by at most this time.
_LAST_TIMEOUT_S = 0.5

#: The timeline covers about this many steps of each shard, but at least `LEAST_ROUNDS` and otherwise `MOST_SPANS`.
ROUNDS, LEAST_ROUNDS, MOST_SPANS = 10, 2, 600

#: Maximum number of points of the loss curve.
POINTS = 300

#: The list of jobs can be long. It is read when the status says that it has changed, and after this time.
JOBS_EVERY_S = 15.0


class Poller:
    """Asks a server for its state. It calls only `Status`, `Timeline` and `ListJobs`."""

    def __init__(self, server: str, timeout_s: float = TIMEOUT_S) -> None:
        self._timeout_s = timeout_s
        #: The newest view. It is replaced, never changed.
        self.view = Overview(server=server)
        self._client: Client | None = None
        self._jobs_at = -math.inf

    def poll(self) -> None:
        """Replace `view`. This blocks for some seconds if the server is away."""
        shards = max(1, self.view.shards)
        try:
            self._client = client = self._client or Client(self.view.server, self._timeout_s)
            status, timeline = client.overview(max(LEAST_ROUNDS * shards, min(ROUNDS * shards, MOST_SPANS)), POINTS)
            self.view = with_answer(self.view, status, timeline, self._jobs(client, status), time.monotonic())
        except ParamserverError as error:
            self.view = with_error(self.view, str(error), time.monotonic())
            # A new channel looks the name of the server up again.
            self.close()

    def poll_once_more(self) -> None:
        """Fetch the last state before the dashboard ends. If the server has ended too, keep the view."""
        before, self._timeout_s = self.view, _LAST_TIMEOUT_S
        self.close()
        self.poll()
        if self.view.error:
            self.view = before

    def close(self) -> None:
        """Close the connection. The next poll opens a new one."""
        if self._client is not None:
            self._client.close()
        self._client, self._jobs_at = None, -math.inf

    def _jobs(self, client: Client, status: Status) -> Sequence[JobSummary]:
        before, now = self.view.status, time.monotonic()
        is_same = all(getattr(before, name) == getattr(status, name) for name in ("job_id", "state", "waiting_jobs"))
        if is_same and now < self._jobs_at + JOBS_EVERY_S:
            return self.view.jobs
        self._jobs_at = now
        return client.jobs()
