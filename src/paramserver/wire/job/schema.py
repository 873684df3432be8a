"""The job: what to train, on which data, under which policy, until when.

These classes are the only definition of a job's keys, types, defaults and bounds. Job files, the Python API and the
protocol all use them. A job names the code of its model, and never contains it.
"""

from __future__ import annotations

import codecs
import hashlib
import json
import math
import tomllib
from importlib.metadata import version
from numbers import Real
from operator import attrgetter
from os.path import normpath
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, PrivateAttr, ValidationError, field_validator, model_validator
from pydantic_core import PydanticSerializationError, to_json

from paramserver.wire.errors import JobError
from paramserver.wire.job.file_names import with_slashes
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.job.privacy import REQUIRED, SCORES_PRIVATE_ROWS, PrivacySection
from paramserver.wire.job.schema_errors import explain_faults
from paramserver.wire.job.section import OR_CUSTOM, FileName, Section, is_custom
from paramserver.wire.job.watched import Watched
from paramserver.wire.statistics.labels import FEW_CATEGORIES, MAX_CATEGORIES, label_text

#: The dtypes of all tensors of a job.
Dtype = Literal["float32", "float64"]

#: Step numbers must fit in 64 bits, and in a double for languages without such integers.
MAX_STEPS = 10**15

#: `task.use` of a job whose workers run the training loop of a user, see `paramserver.torch.join`.
LOOP_TASK = "user_loop"


class TaskSection(Section):
    """The model; `use` is the name of a built-in model, `module:Name` or `file.py:Name`."""

    use: FileName = Field(min_length=1)
    options: dict[str, Any] = Field(default_factory=dict)
    #: A saved model, run directory or file of parameters to begin from; empty: the initial parameters of the model.
    start: FileName = ""

    @property
    def name(self) -> str:
        """The name of the model without its module or file."""
        return self.use.rpartition(":")[2]

    @field_validator("options")
    @classmethod
    def _serializable_options(cls, options: dict[str, Any]) -> dict[str, Any]:
        try:
            json.dumps(options, allow_nan=False, ensure_ascii=False).encode()
        except (TypeError, ValueError, RecursionError) as error:
            raise ValueError(f"options are strings, finite numbers, booleans, lists and tables: {error}") from None
        try:
            # `Job.to_json` allows less nesting than `json`.
            to_json({"task": {"options": options}})
        except PydanticSerializationError:
            raise ValueError("options are nested more than 250 levels deep") from None
        return options


class DataSection(Section):
    """The data, and how it is divided into shards and batches."""

    source: FileName = Field(min_length=1)
    test: FileName = ""
    #: Data on which θ is scored during training, every `validate_every` epochs and at the end.
    validation: FileName = ""
    validate_every: float = Field(default=1.0, gt=0, le=10**9)
    label: str = ""
    shards: int = Field(default=4, ge=1, le=65536)
    #: Relative sizes of the shards; empty: equal sizes.
    shard_weights: list[Annotated[float, Field(gt=0)]] = Field(default_factory=list, fail_fast=True)
    #: Each worker has its own data, which forms one shard; for workers with `--shards pinned:N`.
    sites: bool = False
    batch_size: int = Field(default=256, ge=0)
    #: What `batch_size` counts: the rows of each shard, or those of a step over all shards.
    batch_of: Literal["shard", "step"] = "shard"
    standardize: bool = False
    #: A model that predicts values learns the labels with mean 0 and variance 1. Results keep the labels' unit.
    standardize_label: bool = False
    #: Text columns of a csv file; each cell becomes a 64-bit key.
    hash: list[str] = Field(default_factory=list, fail_fast=True)
    #: The columns that are features; empty: all except the label and the weight.
    features: list[str] = Field(default_factory=list, fail_fast=True)
    #: Columns that are not features.
    ignore: list[str] = Field(default_factory=list, fail_fast=True)
    #: Numeric columns to treat as categories.
    categories: list[str] = Field(default_factory=list, fail_fast=True)
    #: Maximum number of categories per column that get their own feature. The rarest share one extra feature.
    max_categories: int = Field(default=FEW_CATEGORIES, ge=1, le=MAX_CATEGORIES)
    #: Text columns to parse as numbers, such as `12%`.
    numbers: list[str] = Field(default_factory=list, fail_fast=True)
    #: The column with the weight of each row; empty: all rows count alike.
    weight: str = ""
    #: A factor for the weights of each class, by its label; "balanced" gives all classes the same total weight.
    class_weight: Literal["balanced"] | dict[str, Annotated[float, Field(ge=0)]] | None = None
    #: Rows with empty cells: refuse them, leave them out, or use the mean of the column.
    missing: Literal["error", "drop", "mean"] = "error"

    @property
    def needs_moments(self) -> bool:
        """Whether the encoding of the data needs the mean of every column."""
        return self.standardize or self.missing == "mean"

    @field_validator("label")
    @classmethod
    def _file_of_labels(cls, label: str) -> str:
        # Any other label is the name of a column, which may contain a backslash.
        return with_slashes(label) if label.endswith(".npy") else label

    @field_validator("class_weight", mode="before")
    @classmethod
    def _labels_as_text(cls, given: Any) -> Any:
        if given is None or (isinstance(given, str) and given == "balanced"):
            return given
        is_valid = isinstance(given, dict) and all(
            isinstance(weight, Real) and 0 <= float(weight) < math.inf for weight in given.values()
        )
        if not is_valid:
            raise ValueError("'balanced' or a weight of 0 or more for each label is expected, such as {'spam': 5}")
        return {label_text(label): float(weight) for label, weight in given.items()}

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        if self.batch_of == "step" and 0 < self.batch_size < self.shards:
            raise ValueError(
                f"batch_size = {self.batch_size} is less than shards = {self.shards}, but a step needs a row of every "
                f"shard: use a larger batch_size, or shards={self.batch_size}"
            )
        if self.hash and self.missing == "mean":
            raise ValueError(
                "missing = 'mean' cannot be combined with hash: set missing='drop', which leaves out rows with empty "
                "cells, or fill the cells first"
            )
        if self.sites and self.shard_weights:
            raise ValueError("shard_weights has no meaning with sites = true, where each shard is the data of one site")
        if self.features and self.ignore:
            raise ValueError("features and ignore are both set; give the columns to use, or those to leave out")
        if self.shard_weights and len(self.shard_weights) != self.shards:
            raise ValueError(
                f"shard_weights has {len(self.shard_weights)} weights for {self.shards} shards;"
                " give one for each, or none"
            )
        return self


class TrainSection(Section):
    """The consistency policy and the length of the training. A step is one gradient from every shard.

    A key that belongs to another mode has no effect until the job is switched to that mode.
    """

    #: When a shard waits for others, or the name of a `methods.Consistency`.
    mode: Annotated[Literal["sync", "async", "ssp"], *OR_CUSTOM] = "sync"
    #: sync: number of slowest shards that a round does not wait for.
    backup_workers: int = Field(default=0, ge=0)
    #: ssp: how many steps a shard may be ahead of the slowest.
    staleness: int = Field(default=3, ge=0)
    #: async, ssp: maximum number of updates of θ between pull and push of a gradient; 0: no limit.
    max_delay: int = Field(default=0, ge=0)
    #: async, ssp: divide the learning rate by 1 + delay.
    staleness_scaling: bool = False
    reduce: Literal["mean", "sum"] = "mean"
    #: sync: how the gradients of a round are combined, or the name of a `methods.Aggregation`.
    aggregate: Annotated[Literal["mean", "median", "trimmed_mean", "krum", "multi_krum"], *OR_CUSTOM] = "mean"
    #: trimmed_mean: number of values to drop at each end of every coordinate.
    trim: int = Field(default=0, ge=0)
    #: krum, multi_krum: number of gradients in a round that may be hostile.
    byzantine: int = Field(default=0, ge=0)
    #: sync: maximum norm of each gradient, which is scaled down to it; 0: no limit.
    clip_shard_norm: float = Field(default=0.0, ge=0)
    #: A gradient with a larger norm is refused; 0: no limit.
    refuse_norm: float = Field(default=0.0, ge=0)
    #: Number of steps that a worker takes on a local copy of θ before it pushes.
    local_steps: int = Field(default=1, ge=1, le=65536)
    #: What the worker then pushes: the mean gradient, or the change of its copy of θ.
    local_update: Literal["gradient", "difference"] = "gradient"
    #: Learning rate of the local steps; unset: the optimizer's.
    local_learning_rate: float | None = Field(default=None, gt=0)
    epochs: float | None = Field(default=None, gt=0, le=10**9)
    steps: int | None = Field(default=None, ge=1, le=MAX_STEPS)
    seed: int = Field(default=0, ge=0, lt=2**32)
    dtype: Dtype = "float32"

    @model_validator(mode="after")
    def _one_length(self) -> Self:
        if self.epochs is not None and self.steps is not None:
            raise ValueError(f"epochs = {self.epochs} and steps = {self.steps} are both set; give one of them")
        return self

    @model_validator(mode="after")
    def _aggregate_fits(self) -> Self:
        how = self.aggregate
        if self.trim and how != "trimmed_mean":
            raise ValueError(f"trim = {self.trim} has no meaning for {how!r}, only for 'trimmed_mean'")
        if self.byzantine and how not in ("krum", "multi_krum"):
            raise ValueError(
                f"byzantine = {self.byzantine} has no meaning for {how!r}, only for 'krum' and 'multi_krum'"
            )
        if self.is_robust and (self.mode, self.reduce) != ("sync", "mean"):
            raise ValueError(
                f"aggregate = {how!r} with clip_shard_norm = {self.clip_shard_norm:g} needs mode = 'sync'"
                f" and reduce = 'mean', found {self.mode!r} and {self.reduce!r}"
            )
        return self

    @model_validator(mode="after")
    def _local_steps_fit(self) -> Self:
        if self.local_learning_rate is not None and not self.uses_local_steps:
            raise ValueError(f"local_learning_rate = {self.local_learning_rate} has no meaning with local_steps = 1")
        how = self.local_update
        if how != "gradient" and self.local_learning_rate is None:
            raise ValueError(
                f"local_update = {how!r} needs local_learning_rate: optimizer.learning_rate is that of the server"
            )
        if how != "gradient" and self.reduce != "mean":
            raise ValueError(f"local_update = {how!r} needs reduce = 'mean', found {self.reduce!r}")
        return self

    @property
    def uses_local_steps(self) -> bool:
        """Whether workers take steps on a local copy of θ."""
        return self.local_steps > 1 or self.local_update != "gradient"

    @property
    def is_robust(self) -> bool:
        """Whether the gradients of a round are combined by anything other than a plain sum."""
        return self.aggregate != "mean" or self.clip_shard_norm > 0

    @property
    def compares_whole_gradients(self) -> bool:
        """Whether the aggregation needs all coordinates at once."""
        return self.aggregate in ("krum", "multi_krum") or is_custom(self.aggregate)


class StopSection(Section):
    """When to stop early; 0: never for this reason."""

    target_loss: float | None = None
    tolerance: float = Field(default=0.0, ge=0)
    patience: int = Field(default=3, ge=1)
    max_seconds: float = Field(default=0.0, ge=0)
    #: Number of validations in a row without a better score than before.
    early_stopping: int = Field(default=0, ge=0)
    #: The score of a validation that decides which θ is the best, see `Watched.parse`.
    watch: str = "loss"

    @field_validator("watch")
    @classmethod
    def _has_direction(cls, watch: str) -> str:
        Watched.parse(watch)
        return watch


class ServerSection(Section):
    """Durability, and how the server treats its workers."""

    #: Number of servers that share θ.
    partitions: int = Field(default=1, ge=1, le=1024)
    #: What survives a crash of the server, if it has a state directory. snapshot: the last snapshot. log: in async and
    #: ssp also every gradient that was acknowledged since then.
    durability: Literal["none", "snapshot", "log"] = "snapshot"
    snapshot_every_s: float = Field(default=30.0, gt=0, le=86_400)
    lease_s: float = Field(default=10.0, ge=0.1)
    #: Minimum time that a worker must have been computing before it can count as stuck.
    stuck_s: float = Field(default=60.0, ge=0.1)
    #: The job fails after this long without a worker that can take a shard or replace a stuck worker; 0: never.
    absent_s: float = Field(default=3600.0, ge=0)
    #: sync: deal out shards by the measured speed of each worker and its link, or only by its number of processes.
    balance: Literal["speed", "processes"] = "speed"
    #: A worker gets no more work after this many invalid pushes.
    max_bad_pushes: int = Field(default=3, ge=1)
    #: Maximum number of rows in an embedding table; the least recently updated are dropped. 0: no limit.
    table_max_rows: int = Field(default=0, ge=0)
    #: A row is dropped if this many consecutive updates of θ do not touch it; 0: never.
    table_max_age: int = Field(default=0, ge=0, le=MAX_STEPS)


class WireSection(Section):
    """Compression of float32 tensors in messages. The server always computes in float32."""

    #: Gradients, from workers to the server; or the name of a `methods.Compressor`.
    push: Annotated[Literal["full", "bf16", "fp16", "int8", "int4"], *OR_CUSTOM] = "full"
    #: Parameters, from the server to the workers. `int8` and `int4` round each update, and send only the change.
    pull: Literal["full", "bf16", "fp16", "int8", "int4"] = "full"
    #: With a user's compressor, the residual is sent in full every `exact_every` steps.
    exact_every: int = Field(default=64, ge=1, le=10**6)

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        if not self.has_residual and self.exact_every != type(self).model_fields["exact_every"].default:
            raise ValueError(
                f"exact_every = {self.exact_every} is only for your own compressor, found push = {self.push!r}"
            )
        return self

    @property
    def has_residual(self) -> bool:
        """Whether a push leaves a residual, which is added to the next push of the shard (error feedback)."""
        return is_custom(self.push)

    @property
    def pulls_changes(self) -> bool:
        """Whether the server rounds each update of θ, and sends workers that change."""
        return self.pull in ("int8", "int4")

    def flushes_residual(self, step: int) -> bool:
        """Return whether the push of this step sends the residual in full."""
        return (step + 1) % self.exact_every == 0


#: Settings that a line search requires. It needs the exact loss and gradient of all rows, and stops by itself.
NEEDED_BY_SEARCH: dict[str, str | int] = {
    "data.batch_size": 0,
    "train.mode": "sync",
    "train.backup_workers": 0,
    "train.reduce": "mean",
    "train.aggregate": "mean",
    "train.clip_shard_norm": 0,
    "train.refuse_norm": 0,
    "train.local_steps": 1,
    "train.local_update": "gradient",
    "stop.tolerance": 0,
    "wire.push": "full",
    "wire.pull": "full",
}


class Job(Section):
    """One training run: model, data, policy, optimizer, stop rule and seed.

    Its attributes are the sections of a job file, which docs/job-file.md describes.

    Example:
        >>> import paramserver as ps
        >>> job = ps.Job.from_dict({
        ...     "task": {"use": "linear_regression"},
        ...     "data": {"source": "builtin:linear"},
        ...     "train": {"steps": 5},
        ... })
        >>> job.train.mode, job.train.steps
        ('sync', 5)

    Raises:
        JobError: from `from_toml` and `from_dict`, with the key, its value and the allowed values.
    """

    task: TaskSection
    data: DataSection
    train: TrainSection = TrainSection()
    optimizer: OptimizerSection = OptimizerSection()
    stop: StopSection = StopSection()
    server: ServerSection = ServerSection()
    wire: WireSection = WireSection()
    #: None: the training is not private.
    privacy: PrivacySection | None = None
    #: SHA-256 of the files that the job names, and of those that its code imports, by name. The client fills it in.
    versions: dict[str, str] = Field(default_factory=dict)
    #: See `folder`. It is not part of the job, and is never sent.
    _folder: Path | None = PrivateAttr(default=None)

    @property
    def is_loop(self) -> bool:
        """Whether the workers have the model and the optimizer, and the server only adds their vectors."""
        return self.task.use == LOOP_TASK

    @property
    def loop_name(self) -> str:
        """Identifies the run of a user's loop. All jobs of the run have the same name."""
        text = json.dumps([self.task.options, self.data.shards], sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    @property
    def folder(self) -> Path:
        """The base of relative paths on this machine: the job file's directory, or else the working directory."""
        return self._folder or Path.cwd()

    def in_folder(self, folder: Path) -> Self:
        """Return a copy of the job whose relative paths start from `folder`."""
        job = self.model_copy()
        job._folder = folder.absolute()
        return job

    @model_validator(mode="after")
    def _privacy_fits(self) -> Self:
        if self.privacy is not None:
            _check_private(self)
        return self

    @model_validator(mode="after")
    def _validation_fits(self) -> Self:
        if self.data.validation:
            return self
        default = type(self.data).model_fields["validate_every"].default
        for is_set, key in (
            (self.stop.early_stopping, f"stop.early_stopping = {self.stop.early_stopping}"),
            (self.stop.watch != "loss", f"stop.watch = {self.stop.watch!r}"),
            (self.data.validate_every != default, f"data.validate_every = {self.data.validate_every:g}"),
        ):
            if is_set:
                raise ValueError(f"{key} needs data.validation, the data on which θ is scored during training")
        return self

    @model_validator(mode="after")
    def _wire_fits(self) -> Self:
        for key, value in (("push", self.wire.push), ("pull", self.wire.pull)):
            if value != "full" and self.train.dtype != "float32":
                raise ValueError(
                    f"wire.{key} = {value!r} needs train.dtype = 'float32', found {self.train.dtype!r}: use 'full'"
                )
        if self.wire.pulls_changes and self.optimizer.l1:
            raise ValueError(
                f"wire.pull = {self.wire.pull!r} rounds every update, so optimizer.l1 = {self.optimizer.l1:g} could "
                "not set parameters to exactly 0: use 'bf16'"
            )
        return self

    @model_validator(mode="after")
    def _can_make_progress(self) -> Self:
        if self.train.backup_workers >= self.data.shards:
            raise ValueError(
                f"train.backup_workers = {self.train.backup_workers} must be below data.shards = {self.data.shards}:"
                " a round needs at least one gradient"
            )
        train, gradients = self.train, self.data.shards - self.train.backup_workers
        if 2 * train.trim >= gradients:
            raise ValueError(
                f"train.trim = {train.trim} drops all {gradients} gradients of a round; "
                f"the maximum is {(gradients - 1) // 2}"
            )
        if train.aggregate in ("krum", "multi_krum") and gradients < 2 * train.byzantine + 3:
            raise ValueError(
                f"train.byzantine = {train.byzantine} needs {2 * train.byzantine + 3} gradients in a round"
                f" for {train.aggregate!r}, found {gradients}"
            )
        return self

    @model_validator(mode="after")
    def _averages_fit(self) -> Self:
        """Refuse settings that would break the averaging of `average` groups, or count their tensors in a norm."""
        train, push = self.train, self.wire.push
        limit = f"train.clip_shard_norm = {train.clip_shard_norm:g}"
        for is_set, key, instead in (
            (train.reduce != "mean", f"train.reduce = {train.reduce!r}", "'mean'"),
            (train.compares_whole_gradients, f"train.aggregate = {train.aggregate!r}", "'median'"),
            (train.clip_shard_norm, limit, "clip_norm, or aggregate='median'"),
            (push not in ("full", "bf16", "fp16"), f"wire.push = {push!r}", "'bf16'"),
            (self.wire.pulls_changes, f"wire.pull = {self.wire.pull!r}", "'bf16'"),
        ):
            if is_set and any(group.average for group in self.optimizer.groups):
                raise ValueError(
                    f"{key} cannot be combined with optimizer.groups that have average = true, such as the running "
                    f"statistics of a batch normalisation: use {instead}"
                )
        return self

    @model_validator(mode="after")
    def _search_fits(self) -> Self:
        for key, needed in NEEDED_BY_SEARCH.items() if self.optimizer.uses_line_search else ():
            value = attrgetter(key)(self)
            # The client fills in the batch size if the user has not set it.
            is_open = key == "data.batch_size" and "batch_size" not in self.data.model_fields_set
            if value != needed and not is_open:
                raise ValueError(
                    f"{key} = {value!r} cannot be combined with optimizer.name = {self.optimizer.name!r}: "
                    f"set {key.partition('.')[2]}={needed!r}"
                )
        return self

    @model_validator(mode="after")
    def _fits_several_servers(self) -> Self:
        """Refuse settings that need whole gradients if θ is divided over several servers."""
        if self.server.partitions == 1:
            return self
        train, name, push = self.train, self.optimizer.name, self.wire.push
        for is_set, key, instead in (
            (train.compares_whole_gradients, f"train.aggregate = {train.aggregate!r}", "'trimmed_mean'"),
            (train.clip_shard_norm, f"train.clip_shard_norm = {train.clip_shard_norm:g}", "optimizer.clip_norm"),
            (train.refuse_norm, f"train.refuse_norm = {train.refuse_norm:g}", "aggregate='trimmed_mean'"),
            (is_custom(name), f"optimizer.name = {name!r}", "'sgd'"),
            (self.wire.has_residual, f"wire.push = {push!r}", "'int8'"),
            # θ is then cut at other places than the blocks of a norm.
            (
                self.wire.pulls_changes and (self.optimizer.clip_norm or self.stop.tolerance),
                f"optimizer.clip_norm or stop.tolerance with wire.pull = {self.wire.pull!r}",
                "'bf16'",
            ),
        ):
            if is_set:
                raise ValueError(
                    f"{key} needs whole gradients, but with server.partitions = {self.server.partitions} each server"
                    f" holds a part of them: use {instead}, or one server"
                )
        return self

    @classmethod
    def from_dict(cls, sections: dict[str, Any], origin: str = "job") -> Self:
        """Return the job from nested dicts, as in a parsed job file; `origin` starts every error message."""
        try:
            return cls.model_validate(sections)
        except ValidationError as error:
            raise JobError(explain_faults(error, cls, origin)) from None

    @classmethod
    def from_toml(cls, path: str | Path) -> Job:
        """Read a job file. Relative paths in it start in its folder."""
        path = Path(path)
        try:
            sections = tomllib.loads(_text(path.read_bytes()))
        except FileNotFoundError:
            raise JobError(f"{path}: no such job file") from None
        except (OSError, UnicodeDecodeError) as error:
            hint = "; save the file as UTF-8" if isinstance(error, UnicodeDecodeError) else ""
            raise JobError(f"{path}: cannot be read: {error}{hint}") from None
        except tomllib.TOMLDecodeError as error:
            hint = "" if path.suffix == ".toml" else ". A job file is expected, which names the data in data.source"
            raise JobError(f"{path}: not valid TOML: {error}{hint}") from None
        return cls.from_dict(sections, origin=str(path)).in_folder(path.parent)

    @classmethod
    def from_json(cls, text: str) -> Job:
        """Return the job from JSON, the form in messages and files."""
        try:
            sections = json.loads(text)
        except (ValueError, RecursionError) as error:
            raise JobError(f"job: not valid JSON: {error}") from None
        if not isinstance(sections, dict):
            raise JobError(f"job: a JSON object is expected, found {type(sections).__name__}")
        try:
            return cls.from_dict(sections).with_all_set()
        except JobError as error:
            # The sender has checked the job, so its version of paramserver probably differs.
            here = f"job: this process has paramserver {version('paramserver')}; the job may need another version"
            raise JobError(f"{error}\n{here}") from None

    def with_all_set(self) -> Self:
        """Return a copy of the job in which every key counts as explicitly set.

        In a job from a message or from a run's files, a missing key means the format's default. The client must not
        substitute its own defaults, as it does for a job that a user has written.
        """
        return self.from_dict(self.model_dump())


def _text(content: bytes) -> str:
    """Decode UTF-8. Also accept UTF-16 and byte order marks, which Windows editors write."""
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) and b"\0" in content
    return content.decode("utf-16" if is_utf16 else "utf-8-sig")


def _check_private(job: Job) -> None:
    """Refuse settings that would break the guarantee of a private job.

    Raises:
        ValueError: with the key, its value and the reason.
    """
    data = job.data
    # The client fills in `batch_of` if the user has left it out.
    counts_shards = data.batch_of == "shard" and "batch_of" in data.model_fields_set
    for key, is_wrong, reason in (
        *((key, attrgetter(key)(job) != value, reason) for key, (value, reason) in REQUIRED.items()),
        ("data.batch_of", counts_shards, "all rows must have the same chance to be in a batch"),
        ("optimizer.name", job.optimizer.uses_line_search, "it needs the exact loss"),
    ):
        if is_wrong:
            actual = attrgetter(key)(job)
            shown = "true" if actual is True else repr(actual)
            raise ValueError(f"{key} = {shown} cannot be combined with privacy: {reason}. Leave out {key}")
    for key in ("validation", "test"):
        # A client replaces "?:?" with the name of data in memory.
        if data.source != "?:?" and getattr(data, key) and normpath(getattr(data, key)) == normpath(data.source):
            raise ValueError(SCORES_PRIVATE_ROWS.format(key=key))
    if any(group.average for group in job.optimizer.groups):
        raise ValueError(
            "running statistics (optimizer.groups with average = true) cannot be combined with privacy, because they "
            "mix the rows of a batch: replace batch normalisation with GroupNorm or LayerNorm"
        )
