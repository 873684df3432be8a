"""The public `Client`: the calls of `ControlClient`, and those that need to know the model and the data.

The code for tabular data and models is imported by the methods that use it, because programs need neither.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from numpy.typing import ArrayLike

from paramserver.client.connection.client import ControlClient
from paramserver.client.connection.internal import InternalClient
from paramserver.client.connection.ownership import check_job_ownership
from paramserver.client.connection.status import Status
from paramserver.models.files.saved_files import check_format, write_theta
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady, RequestError
from paramserver.wire.job.program import model_metadata
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import tensor_names
from paramserver.wire.tensors.layout import Array


class Client(ControlClient):
    """A connection to the server at `address`, which is `host:port` or `unix:PATH`.

    A client submits a job, watches it and fetches its parameters. The job belongs to the server: it continues if the
    client is closed or dies, and another client can use it by its name or id.

    If the server may move, `address` is `@FILE`, a file that contains the address, or a function that returns it. Both
    are read again whenever the server does not answer. If several servers share θ, the first address is used.

    Use it as a context manager, or close it. If the server does not answer, every call retries its request for up to
    `timeout_s` seconds, so you do not notice if the server restarts within that time. `check` is called before each
    retry and may raise to stop waiting. A call may take longer if the server writes a snapshot before it answers.
    If the server is frozen, the call fails after about 30 s.

    Once the server has answered, or after `follow`, the calls `watch`, `pull` and `timeline` wait up to `absent_s`
    seconds, so that the server's machine can reboot. They log why they are waiting.

    The server runs one job at a time, and the others wait in order. Most calls take a job's name or id first. By
    default, they use the job that this client last submitted, resumed or passed to `follow`, or else the server's
    current job. `status` is the exception: it always defaults to the server's current job.

    Attributes:
        absent_s: seconds to wait for a server that is known to exist; 10 minutes unless you set it.
        sends_files: whether `submit` and `resume` send the code and the small data of a job file. Turn it off if
            workers have a copy.

    Example:
        >>> import paramserver as ps
        >>> job = ps.Job.from_dict({
        ...     "task": {"use": "linear_regression"},
        ...     "data": {"source": "builtin:linear"},
        ...     "train": {"steps": 5},
        ... })
        >>> with ps.LocalCluster(workers=1) as cluster, ps.Client(cluster.address) as client:
        ...     job_id = client.submit(job)
        ...     updates = list(client.watch(job_id))
        ...     theta, version = client.pull(job_id)
        >>> updates[-1].state, sorted(theta)
        ('done', ['b', 'w'])

    Raises:
        RequestError: if the address is malformed.
        Unreachable: if there is no address within `timeout_s`. Every call also raises this if no server answers in
            time, and the first call if the host name is unknown.
    """

    def _prepare(self, job: Job, job_id: str, absent_s: float | None = None) -> Job:
        """Send the job's files, and fill in the defaults of its model."""
        if job.program is not None:
            return super()._prepare(job, job_id, absent_s)
        from paramserver.models.loading.access import Access
        from paramserver.models.loading.file_versions import with_versions
        from paramserver.training.settings.defaults import complete

        if self.sends_files and not job.versions and not job.archive:
            # Without versions, a worker would train on its own copy of the data even if that differs.
            job = with_versions(job, Access.unrestricted(job.folder))
        job = super()._prepare(job, job_id, absent_s)
        return complete(job, Access.unrestricted(job.folder), logs_method=True)

    def pull(
        self,
        job: str = "",
        *,
        rows: Mapping[str, ArrayLike] | None = None,
        best: bool = False,
        file: str | Path | None = None,
    ) -> tuple[dict[str, Array], int]:
        """Return the parameters of a job by name, and their version. You can call this during training.

        The tensors have the shapes that `init` gave them, and the job's dtype. Only the weights of a built-in linear
        model can be float64 in a float32 job. A program's tensors come in the order of the `init` that created the job,
        followed by its tables.

        `rows` maps table names to integer keys of any shape. The server then sends only those rows, and the result
        has one array of shape `(*keys.shape, dim)` for each table.

        With `best`, return those with the best validation score. Before the first validation, return the current
        ones. An embedding table `t` is `t.keys`, int64 in ascending order, shape (n,), and `t.rows`, in the job's
        dtype, shape (n, dim). It can also have `t.versions`; see `paramserver.read`. The parameters of a built-in
        linear model apply to the data as it is, without scaling.

        If the job has failed or has other warnings about its result, this client logs each of them once.

        Large tables never have to fit in memory: they are read-only views of a file. With `file`, which ends in
        `.safetensors` or `.npz`, the parameters are also saved there. An earlier file stays until they are complete.

        Raises:
            RequestError: if a table is unknown, or a file cannot be written.
            NotReady: if the parameters are not initialised yet.
            JobLost: if the server no longer has the job.
            ProtocolError: if the answer is incomplete or malformed.
        """
        if rows is None:
            return self._pull_in_data_units(self._chosen(job), best, file)
        if file is not None:
            raise RequestError("rows cannot be combined with file=, because the file always holds all parameters")
        return self._pull_rows(self._chosen(job), rows, best)

    def _pull_rows(self, job: str, rows: Mapping[str, ArrayLike], best: bool) -> tuple[dict[str, Array], int]:
        from paramserver.pull_push.arrays import parse_row_keys, select_rows, spread_rows

        wanted = parse_row_keys(rows)
        selection = select_rows({table: each.keys for table, each in wanted.items()})
        pulled, _ = self._pull(pb.PullRequest(job_id=job, best=best, selection=selection))
        return spread_rows(wanted, {table: pulled.theta[tensor_names(table)[1]] for table in wanted}), pulled.version

    def _pull_in_data_units(
        self, job: str, best: bool, file: str | Path | None, metadata: dict[str, str] | None = None
    ) -> tuple[dict[str, Array], int]:
        path = None if file is None else Path(file)
        if path is not None:
            check_format(path)
        pulled, status = self._pull(pb.PullRequest(job_id=job, best=best), path, metadata)
        theta = pulled.theta
        if status is not None:
            from paramserver.training.results.evaluate import in_data_units

            # A model with tables has the same parameters in both units, so a stored file is right as it is.
            theta = in_data_units(status, theta)
        if path is not None and not pulled.is_stored:
            write_theta(path, theta, metadata)
        return theta, pulled.version

    def _read(self, job: str) -> dict[str, Array]:
        """Return the latest parameters, or those of the result once the job has ended."""
        # Pull first, because a worker's key may read a program, but not its status.
        pulled, status = self._pull(pb.PullRequest(job_id=self._chosen(job)))
        if status is None:
            return pulled.theta
        has_ended = status.state in ("done", "stopped")
        if has_ended and status.HasField("best") and Job.from_json(status.job_json).returns_best:
            pulled, _ = self._pull(pb.PullRequest(job_id=status.job_id, best=True))
        from paramserver.training.results.evaluate import in_data_units

        return in_data_units(status, pulled.theta)

    def result(self, job: str = "", *, file: str | Path | None = None) -> tuple[Status, dict[str, Array], int]:
        """Return the status of a job, the parameters that `train` would return for it now, and their version.

        For the shapes and dtypes, and for `file`, see `pull`.

        Raises:
            RequestError: if the current job is somebody else's, and you have not named it.
            NotReady, JobLost: as `pull`.
        """
        job = self._chosen(job)
        status = self.status(job)
        check_job_ownership(job, status, self.address)
        if not status.job_json:
            return status, *self._pull_in_data_units(status.job_id, False, file)
        settings = Job.from_json(status.job_json)
        return status, *self._pull_in_data_units(status.job_id, settings.returns_best, file, model_metadata(settings))

    def evaluate(self, job: str = "", *, base: str | Path | None = None) -> dict[str, float]:
        """Return the metrics of the parameters on the job's test data. Their names start with `test_`.

        These are the parameters that `result` returns.

        Args:
            base: directory that relative paths in the job start from; by default the working directory. If this client
                did not submit the job, code is loaded only if you pass `base`, and only from there.

        Raises:
            RequestError: if the job has no test data, or the data or the model are not found on this machine.
            NotReady: if the parameters are not initialised yet.
        """
        from paramserver.models.files.locations import is_remote
        from paramserver.models.loading.access import Access
        from paramserver.models.loading.missing_files import needed_by_client
        from paramserver.models.loading.model_names import load_model
        from paramserver.training.results.evaluate import HeldOutData, evaluate, scores_of_sites

        status = self._status(self._chosen(job), self._retry(self.absent_s))
        if not status.job_id:
            raise NotReady(f"the server at {self.address} has no job")
        if status.state == "waiting":
            raise NotReady(f"job {status.name} is waiting for its turn: {status.reason}")
        sent = self._sent.get(status.job_id)
        settings = sent or Job.from_json(status.job_json)
        if not settings.data.test:
            raise RequestError("the job has no test data: set data.test")
        if settings.data.sites:
            if not status.test:
                raise NotReady("the test data stays at the sites, which score the result when the job is done")
            return scores_of_sites(status)
        if sent is None and is_remote(settings.data.file_of("test")):
            raise RequestError(
                "a job from a server may not read a URL with your credentials. Name the data yourself: "
                f"paramserver evaluate {status.name} {settings.data.test} --server {self.address}"
            )
        best = Job.from_json(status.job_json).returns_best
        pulled, with_statistics = self._pull(pb.PullRequest(job_id=status.job_id, best=best))
        assert with_statistics is not None
        access = Access.if_named(base) if sent is None else Access.unrestricted(Path(base or ".").resolve())
        with needed_by_client():
            model = load_model(settings.task.use, settings.task.options, access)
            test = HeldOutData(settings, with_statistics, access, model)
        return evaluate(settings, test.parameters_to_score(pulled.theta), test, model)


class RunClient(Client, InternalClient):
    """The client of a run: the public calls, and those that only this package needs."""

    def export(self, job_id: str, job: Job, file: Path) -> tuple[dict[str, Array], int]:
        """Pull a program's θ into a file, with the metadata that its job has about the model."""
        return self._pull_in_data_units(job_id, False, file, model_metadata(job))

    def mark_warnings_seen(self, status: Status) -> None:
        """Keep `pull` from logging the warnings of this status, because the caller reports them itself."""
        self._seen_warnings.update((status.job_id, text) for text in status.warnings)
