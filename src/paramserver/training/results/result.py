"""The result of a training run."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field, replace
from html import escape
from pathlib import Path
from typing import Any, TextIO

from numpy.typing import NDArray

from paramserver.client.connection.updates import Point, Validation
from paramserver.client.privacy import Privacy, describe_guarantee, privacy_of
from paramserver.client.progress.words import format_count, format_seconds, name_of_loss, scores_text
from paramserver.models.files.saved_files import DATA_FILE, JOB_FILE, SCALING_FILE, stored_job
from paramserver.models.model import Model
from paramserver.tabular.linear_units import needs_unit_conversion
from paramserver.tabular.saved_model import check_not_program, read_saved
from paramserver.tabular.training_data import TrainingData
from paramserver.training.directory.files import RESULT_FILE, TRACE_FILE
from paramserver.training.directory.history import as_validation, read_history
from paramserver.training.results.loss_plot import losses_png
from paramserver.training.results.timeline import busy_shares, read_trace
from paramserver.training.results.trained_model import TrainedModel
from paramserver.wire.errors import JobError, NotReady, RequestError
from paramserver.wire.job.result_warnings import ResultWarning, warnings_from_json, warnings_to_json
from paramserver.wire.job.schema import Job
from paramserver.wire.job.timing import Death, Span
from paramserver.wire.versions import check_folder


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class Result:
    """The result of a run. In a notebook, it shows the loss curve, the scores, and what each worker did.

    Example:
        >>> import paramserver as ps
        >>> result = ps.train("linear_regression", "builtin:linear", optimizer="sgd", steps=20, workers=0)
        >>> result.status, result.cause, result.steps
        ('done', 'steps', 20)
        >>> sorted(result.theta)
        ['b', 'w']
        >>> result.history[-1].loss < result.history[0].loss
        True

    Attributes:
        status: `done`, or `stopped` if a client stopped the job. The file `result.json` can also say `failed` or
            `interrupted`.
        cause: a machine-readable cause: `steps`, `converged`, `stalled` (the search made little progress),
            `target`, `missed_target` (the last steps reached `target_loss`, but the result misses it), `validation`
            (early stopping), `time`, `request` (a client stopped it) or `interrupt` (Ctrl-C).
        reason: why the job ended, in one sentence.
        theta: the parameters by name, with the shapes of the model's `init`, in the job's dtype. If the job has
            validation data, those with the best validation score; `lbfgs` is an exception, see
            docs/job-file.md#validation. For a PyTorch module, this is its whole `state_dict`, with its dtypes. A
            built-in linear model's weights apply to unscaled data, and can be float64. For embedding tables, see
            `Client.pull`.
        history: one named tuple for each step, with the fields `step`, `version`, `seconds`, `loss`, `samples` and
            `epoch`. These losses come from recent pushes and may include penalties, so they differ from `final_loss`.
        final_loss: the loss of `theta` on the training data, without penalties. It is computed if a job is done and
            not private, on a sample if the data is large. Otherwise None.
        metrics: metrics on the test data, with names that start with `test_`; empty if the job has no test data.
        steps: number of steps that the job has finished.
        seconds: duration of training, without start-up and evaluation.
        theta_sha256: hash of the trained parameters, see `paramserver.wire.tensors.layout`.
        run: the run directory; None if the run left no files.
        job: model, data and settings.
        gradient_counts: number of gradients that each worker computed; empty if the run was in this process.
        staleness: number of applied gradients by their staleness, which is the number of updates between the pull and
            the push: `{0: 80}` for 80 gradients in `sync`. `plot_staleness` draws it.
        bytes_exchanged: bytes that the servers received and sent during training. Tensors in shared memory do not
            count.
        data: columns, classes and scaling of the data; None if the run ended before the workers had read them.
        model: the model with these parameters, which predicts new data; None if there are no parameters.
        validations: the scores on the validation data, in order; empty if the job has none.
        timeline: which worker computed which step, and when, as `Client.timeline` returns it; empty if the run was in
            this process. `plot` draws it.
        deaths: which workers were dead during training, and when. Each has a `worker`, a `start` and an `end` in
            seconds; `end` is infinite if the worker did not return.
        changes: the settings that `paramserver set` or `limit_rate` has changed, with their last values. `job` has the
            original ones.
        best: the validation of the parameters in `theta`, which says what epoch they come from; None without validation
            data.
        platforms: the workers' system, versions and floating-point behaviour; one entry unless these differ.
        unrepeatable: set if workers computed differently, so that `theta` is not bitwise reproducible although the
            mode promises that. It says how the workers differ; see docs/guarantees.md#the-same-bits.
    """

    job: Job
    run: Path | None
    status: str = ""
    cause: str = ""
    reason: str = ""
    theta: dict[str, NDArray[Any]] = field(default_factory=dict)
    history: list[Point] = field(default_factory=list)
    final_loss: float | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    steps: int = 0
    seconds: float = 0.0
    theta_sha256: str = ""
    gradient_counts: dict[str, int] = field(default_factory=dict)
    staleness: dict[int, int] = field(default_factory=dict)
    bytes_exchanged: int = 0
    data: TrainingData | None = None
    model: TrainedModel | None = None
    validations: list[Validation] = field(default_factory=list)
    best: Validation | None = None
    timeline: Sequence[Span] = ()
    deaths: Sequence[Death] = ()
    platforms: list[str] = field(default_factory=list)
    unrepeatable: str = ""
    changes: dict[str, Any] = field(default_factory=dict)
    #: The working directory when the run began. `run` may be relative to it.
    _base: Path = field(default_factory=Path.cwd)
    #: The server's warnings, for `result.json`. Users find their texts in `data.notes`.
    _warnings: Sequence[ResultWarning] = ()

    @property
    def loss(self) -> float | None:
        """The training loss: `final_loss`, or else that of the last step; None without steps, or with privacy."""
        if self.final_loss is not None:
            return self.final_loss
        return self.history[-1].loss if self.history and self.job.privacy is None else None

    @property
    def is_loss_recent(self) -> bool:
        """Whether `loss` comes from recent pushes, because the job has ended without its `final_loss`."""
        return self.final_loss is None

    @property
    def optimizer(self) -> str:
        """The name of the optimizer that was used; `job.optimizer` has its settings."""
        return self.job.optimizer.name

    @property
    def privacy(self) -> Privacy | None:
        """ε and what it covers; None if the training was not private."""
        return None if self.data is None else privacy_of(self.job, self.data.rows)

    @property
    def coefficients(self) -> Any:
        """A linear model's weights, keyed by feature name; see `TrainedModel.coefficients`."""
        return self._require_model().coefficients

    @property
    def classes(self) -> NDArray[Any]:
        """The labels of the classes, shape (classes,); see `TrainedModel.classes`."""
        return self._require_model().classes

    def evaluate(self, data: Any) -> dict[str, float]:
        """Return the scores on data with labels; see `TrainedModel.evaluate`."""
        return self._require_model().evaluate(data)

    def predict(self, x: Any) -> NDArray[Any]:
        """Return the predicted label of each row of new data, usually of shape (n,); see `TrainedModel.predict`."""
        return self._require_model().predict(x)

    def predict_proba(self, x: Any) -> NDArray[Any]:
        """Return each row's probability of each class, shape (n, classes); see `TrainedModel.predict_proba`."""
        return self._require_model().predict_proba(x)

    def write_predictions(
        self, data: Any, out: str | Path | TextIO, *, copy: Sequence[str | int] = (), probabilities: bool = False
    ) -> int:
        """Write predictions to a csv or Parquet file, next to copied columns; see `TrainedModel.write_predictions`."""
        return self._require_model().write_predictions(data, out, copy=copy, probabilities=probabilities)

    def recommend(self, user: Any, n: int = 10, exclude: Collection[Any] = ()) -> NDArray[Any]:
        """Return the best items for a user, shape (n,); see `TrainedModel.recommend`."""
        return self._require_model().recommend(user, n, exclude)

    def save(self, folder: str | Path) -> None:
        """Write the trained model to a directory, from which `load` reads it. An earlier model there is replaced."""
        self._require_model().save(folder)

    def _require_model(self) -> TrainedModel:
        if self.model is None:
            raise NotReady(
                f"the run has no trained model: it {self.status} before the first parameters ({self.reason})"
            )
        return self.model

    def summary(self) -> dict[str, Any]:
        """Return the content of `result.json`: everything except parameters and history."""
        is_scaled = self.data is not None and self.data.deviation is not None and not needs_unit_conversion(self.job)
        return {
            "status": self.status,
            "cause": self.cause,
            "reason": self.reason,
            "warnings": warnings_to_json(self._warnings),
            "steps": self.steps,
            "seconds": self.seconds,
            "loss": self.loss,
            "is_loss_recent": self.is_loss_recent,
            "final_loss": self.final_loss,
            "bytes_exchanged": self.bytes_exchanged,
            "gradient_counts": self.gradient_counts,
            "staleness": {str(updates): count for updates, count in self.staleness.items()},
            "metrics": self.metrics,
            **({"sites": self.data.sites} if self.data is not None and self.data.sites else {}),
            **({} if self.privacy is None else {"privacy": asdict(self.privacy)}),
            "best": None if self.best is None else self.best.record(),
            "theta_sha256": self.theta_sha256,
            "platforms": self.platforms,
            "unrepeatable": self.unrepeatable,
            "changes": self.changes,
            "scaling": {"file": SCALING_FILE, "features": "(x - mean) / deviation"} if is_scaled else None,
            "run": None if self.run is None else str(self.run),
        }

    def _repr_html_(self) -> str:
        return _html(self)

    def __repr__(self) -> str:
        count = len(self.gradient_counts)
        workers = format_count(count, "worker")
        where = workers if count else "this process"
        values = {} if self.loss is None else {name_of_loss(self.is_loss_recent): self.loss}
        if self.best is not None:
            values |= {f"validation_{name}": value for name, value in self.best.scores.items()}
        scores = "".join(f", {name} {value:.6g}" for name, value in (values | self.metrics).items())
        scores += "" if self.privacy is None else f", {self.privacy.bound}"
        steps = f"{format_count(self.steps, 'step')} of {self.optimizer} in {format_seconds(self.seconds)}"
        return f"Result({self.status}: {steps} in {where}{scores})"


def read_result(run: Path, job: Job, model: Model) -> Result:
    """Return the result of a finished run from its files. `job` and `model` are the caller's: no code is loaded.

    Raises:
        RequestError: if a file is missing or damaged.
    """
    _, encoding, theta = read_saved(run)
    try:
        notes = tuple(json.loads((run / DATA_FILE).read_text(encoding="utf-8"))["notes"])
        trained = TrainedModel(model, job, encoding, theta)
        return replace(
            _read_summary(run, job),
            theta=trained.theta,
            data=replace(TrainingData.from_encoding(job, encoding), notes=notes),
            model=trained,
        )
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise RequestError(
            f"the run in {run} is finished, but its files cannot be read: {error}. Delete its {RESULT_FILE} to write "
            "them again from the last snapshot"
        ) from None


def read_without_model(run: Path) -> Result:
    """Return what happened in a run that has ended. This reads no parameters and loads no code.

    Raises:
        RequestError: if the directory has no run that has ended, or a file is damaged.
    """
    check_folder(run)
    check_not_program(run)
    if not (run / JOB_FILE).is_file():
        why = f"has no {JOB_FILE}" if run.is_dir() else "is not a directory"
        raise RequestError(f"{run} {why}; the run directory of `paramserver train` or ps.train is expected")
    if not (run / RESULT_FILE).exists():
        raise RequestError(
            f"{run} has no {RESULT_FILE}: its training has not ended, or it holds only a saved model. Wait until the "
            "training ends, or name the run directory"
        )
    try:
        return _read_summary(run, stored_job(run))
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError, JobError) as error:
        raise RequestError(f"the files of the run in {run} cannot be read: {error}") from None


def _read_summary(run: Path, job: Job) -> Result:
    """Return the result in a run directory, without the parameters, the data and the model."""
    summary = json.loads((run / RESULT_FILE).read_text(encoding="utf-8"))
    history, validations = read_history(run)
    timeline, deaths = (
        read_trace((run / TRACE_FILE).read_text(encoding="utf-8")) if (run / TRACE_FILE).exists() else ([], [])
    )
    summary_fields = "status", "cause", "reason", "final_loss", "metrics", "steps", "seconds", "theta_sha256"
    worker_fields = "gradient_counts", "bytes_exchanged", "platforms", "unrepeatable", "changes"
    return Result(
        **{name: summary[name] for name in (*summary_fields, *worker_fields)},
        job=job,
        run=run,
        history=history,
        validations=validations,
        best=as_validation(summary["best"]) if summary["best"] else None,
        staleness={int(updates): count for updates, count in summary["staleness"].items()},
        timeline=timeline or (),
        deaths=deaths or (),
        _warnings=warnings_from_json(summary.get("warnings")),
    )


def _html(result: Result) -> str:
    """Return the loss curve, if matplotlib is installed, and a table with the scores and what each worker did."""
    steps = format_count(result.steps, "step")
    rows = {result.status: result.reason, "time": f"{format_seconds(result.seconds)} for {steps}"}
    rows["optimizer"] = result.optimizer
    if result.data is not None:
        rows["data"] = str(result.data)
    if result.loss is not None:
        rows["recent loss" if result.is_loss_recent else "training loss"] = f"{result.loss:.6g}"
    if result.privacy is not None:
        rows["privacy"] = ". ".join(describe_guarantee(result.privacy))
    if result.best is not None:
        name = "best validation" if result.job.returns_best else "last validation"
        rows[name] = f"{scores_text(result.best.scores)}, after epoch {result.best.epoch:.4g}"
    rows |= {name: f"{value:.6g}" for name, value in result.metrics.items()}
    busy = {name: f", busy {share:.0%} of the time" for name, share in busy_shares(result.timeline).items()}
    rows["computed by"] = (
        ", ".join(
            f"{name} ({count} gradients{busy.get(name, '')})" for name, count in sorted(result.gradient_counts.items())
        )
        or "this process; for worker processes, set workers"
    )
    if result.run is not None:
        rows["files"] = str(result.run)
    cells = "".join(
        f'<tr><th style="text-align: left">{escape(name)}</th><td style="text-align: left">{escape(value)}</td></tr>'
        for name, value in rows.items()
    )
    png = losses_png({result.job.train.mode: result}) if result.history else None
    curve = "" if png is None else f'<img alt="the loss curve" src="data:image/png;base64,{b64encode(png).decode()}">'
    return f"<div>{curve}<table>{cells}</table></div>"
