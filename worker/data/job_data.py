"""The shards that a worker holds for one job."""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from pkgutil import resolve_name
from typing import Any

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.built_in import OPEN_EARLIER_MODEL, TABLE_DATASET
from paramserver.models.files.locations import list_data
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading import session_objects
from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import (
    check_data,
    check_same_version,
    check_source,
    data_version,
    needs_sketch,
)
from paramserver.models.model import Model, has_custom_scores
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError, JobError, ModelError
from paramserver.wire.job.length import StepSchedule
from paramserver.wire.job.schema import HELD_OUT, HeldOut, Job
from paramserver.wire.statistics.moments import Moments
from paramserver.worker.data.dataset import Dataset, EarlierModel, OpenShard
from paramserver.worker.data.examples import ExampleDataset, open_examples
from paramserver.worker.data.held_out import HeldOutPart, HeldOutSource
from paramserver.worker.data.row_digests import Digests

#: The duplicate check samples this many times √n of n rows. If every row occurs twice, it finds about 200 pairs.
DUPLICATE_SAMPLE_FACTOR = 20
#: Warn at this mean number of copies per row. Fewer are tolerated, because different people may have equal rows.
DUPLICATE_WARNING_THRESHOLD = 0.1

#: The final loss is computed on a random sample of about this many rows, if the data has more.
SAMPLE_ROWS = 100_000
#: The same for PyTorch and JAX models, whose examples usually cost much more.
SAMPLE_EXAMPLES = 20_000
#: The sample is scored in blocks of a training batch, which is known to fit in memory, or of this many rows.
_MIN_BLOCK_ROWS = 256


class JobData:
    """Reads a shard when it is first needed, and checks that all workers have the same data.

    Args:
        job: the job.
        model: returns its model, which decides the form of the data.
        access: the code and the data that the job may use.
    """

    def __init__(self, job: Job, model: Callable[[], Model], access: Access) -> None:
        self.job = job
        self._model = model
        self._access = access
        #: The dataset statistics; empty until `prepare` is called.
        self.stats = pb.DatasetStats()
        self.moments: Moments | None = None
        self._is_prepared = False
        self._shards: dict[int, OpenShard] = {}
        #: The version of the training data; empty until the data is opened, see `check_source`.
        self._version = ""
        #: The `SiteDigests.exact` that this worker has reported from another process, if any.
        self.site_digest = ""
        self._held_out: dict[HeldOut, HeldOutSource] = {}
        self._parts: dict[tuple[HeldOut, int], HeldOutPart] = {}

    @cached_property
    def dataset(self) -> Dataset[Any]:
        """The data, opened when they are first needed."""
        job = self.job
        model = self._model()
        expected_version = self.stats.source_version
        self._version = check_source(job, self._access, expected_version)
        dataset: Dataset[Any]
        if (examples := open_examples(job, job.data.source, model, self._access)) is not None:
            dataset = ExampleDataset(job, model, self._access, examples)
        else:
            earlier = None if self.earlier_model is None else self.earlier_model.stats
            dataset = resolve_name(TABLE_DATASET)(job, model, self._access, earlier)
        if not self._version and needs_sketch(job):
            self._version = dataset.sketch()
            check_same_version(job, self._version, expected_version)
        if self.site_digest and self._digests_of(dataset).exact != self.site_digest:
            raise DataError(
                f"the data of this site ({job.data.source}) has changed since it joined the job, or has other rows in "
                "each process. Restore the files; if a function shuffles or draws rows, give it a seed"
            )
        return dataset

    @cached_property
    def site_digests(self) -> Digests:
        """The digests by which the server recognises this worker's site."""
        return self._digests_of(self.dataset)

    def _digests_of(self, dataset: Dataset[Any]) -> Digests:
        rows = dataset.digests()
        # All scores of a job must come from the same rows, so these files must not change either.
        versions = [rows.exact, *(data_version(self.job.data.file_of(key), self._access) for key in HELD_OUT)]
        return rows._replace(exact=hashlib.sha256(" ".join(versions).encode()).hexdigest())

    @cached_property
    def earlier_model(self) -> EarlierModel | None:
        """The model that the job starts from, if any."""
        return resolve_name(OPEN_EARLIER_MODEL)(self.job, self._access) if self.job.task.start else None

    def shard_stats(self, shard: int) -> tuple[pb.ShardStats, Moments | None]:
        """Read a shard and return its statistics and moments."""
        shard_data = self._shards[shard] = self.dataset.open_shard(shard)
        stats, moments = self.dataset.stats_of(shard_data)
        stats.source_version = self._version
        if self.job.privacy is not None:
            if stats.names and reads_examples(self._model()):
                raise DataError("text targets cannot be combined with privacy: number the classes yourself, from 0")
            if not shard % self.job.data.shards_per_site and (note := note_on_repeats(self.dataset)):
                stats.notes.append(note)
        if self.earlier_model is not None:
            moments = self.earlier_model.add_to(stats, moments, self._model())
        if self._is_prepared:
            # Prepare the reopened shard here: the job has restarted, and `prepare` ignores repeated statistics.
            self.dataset.prepare(shard_data, self.stats, self.moments)
        return stats, moments

    def prepare(self, stats: pb.DatasetStats, moments: Moments | None) -> None:
        """Apply the dataset statistics. The server repeats them on every stream."""
        if self._is_prepared:
            return
        # Compare data versions here too: the server has not checked this worker's if its shards were reassigned.
        check_same_version(self.job, self._version, stats.source_version)
        if self.job.privacy is not None:
            _check_delta(self.job.privacy.delta, stats.rows)
        self.stats = stats
        self.moments = moments
        self._is_prepared = True
        for shard in self._shards.values():
            self.dataset.prepare(shard, stats, moments)

    def shard(self, shard: int) -> OpenShard:
        """Return a shard that is ready to give batches."""
        if shard not in self._shards:
            shard_data = self.dataset.open_shard(shard)
            self.dataset.prepare(shard_data, self.stats, self.moments)
            self._shards[shard] = shard_data
        # Check before reading, not only afterwards in `in_step`: reading a truncated mapped file kills the process.
        self._shards[shard].check_unchanged()
        return self._shards[shard]

    def local_batches(self, shard: int, step: int) -> list[int]:
        """Return the numbers of the batches on which a shard takes the local steps of `step`."""
        schedule = StepSchedule(self.job, self.stats.rows, self.stats.largest_shard_rows)
        return self.shard(shard).order.without_repeats(schedule.batches(step))

    def batch(self, shard: int, step: int) -> Batch:
        """Return the batch of (shard, step)."""
        shard_data = self.shard(shard)
        return shard_data.batch_of(shard_data.order.rows_of(step), step)

    def training_sample(self, shard: int) -> Iterator[Batch]:
        """Yield the rows of a shard on which the final loss is computed, in blocks. All shards use the same share."""
        shard_data = self.shard(shard)
        is_framework = reads_examples(self._model())
        share = (SAMPLE_EXAMPLES if is_framework else SAMPLE_ROWS) / self.stats.rows
        count = min(shard_data.rows, math.ceil(share * shard_data.rows))
        generator = np.random.default_rng([self.job.train.seed, shard])
        rows = np.sort(generator.choice(shard_data.rows, count, replace=False))
        batches = len(shard_data.full_batch_blocks) or shard_data.order.per_epoch
        # A framework's model divides a batch into blocks itself.
        size = count if is_framework else max(_MIN_BLOCK_ROWS, math.ceil(shard_data.rows / batches))
        for start in range(0, count, size):
            yield shard_data.batch_of(rows[start : start + size], 0)

    @cached_property
    def divides_validation(self) -> bool:
        """Whether the validation data has a part for each shard. This depends only on the job and the data."""
        data = self.job.data
        name = data.file_of("validation")
        if not name or data.sites or data.shards == 1 or has_custom_scores(self._model()):
            return False
        if not self.held_out_source("validation").is_large:
            return False
        # A function may order its rows differently in each process, and the parts would then overlap.
        return name.startswith("builtin:") or session_objects.names_object(name) or bool(list_data(name, self._access))

    def held_out(self, key: HeldOut, shard: int) -> HeldOutPart:
        """Return the validation or test rows that the holder of a shard scores. They are read when first needed."""
        parts = self.job.data.shards if self.divides_validation else 1
        part = shard if self.divides_validation else 0
        if (key, part) not in self._parts:
            self._parts[key, part] = HeldOutPart(self.held_out_source(key).open_part(part, parts), parts)
        return self._parts[key, part]

    def held_out_source(self, key: HeldOut) -> HeldOutSource:
        """Return the validation or the test data as a whole."""
        assert self._is_prepared
        if key not in self._held_out:
            check_data(self.job, self.job.data.file_of(key), self._access)
            self._held_out[key] = self.dataset.held_out(key, self.stats, self.moments)
        return self._held_out[key]

    @contextmanager
    def in_step(self, shard: int, step: int) -> Iterator[None]:
        """Name the shard and the step in errors of the model, and check afterwards that the data did not change."""
        try:
            yield
        except ModelError as error:
            raise type(error)(f"shard {shard}, step {step}: {error}") from error
        if (shard_data := self._shards.get(shard)) is not None:
            shard_data.check_unchanged()

    def has_read(self, shard: int) -> bool:
        """Return whether a shard is in memory."""
        return shard in self._shards

    def reads_without_user_code(self, shard: int) -> bool:
        """Return whether a shard is open, and its batches need none of the user's code, such as a PyTorch `Dataset`."""
        if not self.has_read(shard):
            return False
        return not isinstance(self.dataset, ExampleDataset) or self.dataset.examples.are_in_memory

    def forget(self, shard: int) -> None:
        """Free the memory of a shard and of its validation rows; they are read again if needed."""
        self._shards.pop(shard, None)
        self._parts.pop(("validation", shard), None)


def _check_delta(delta: float, rows: int) -> None:
    """Refuse a δ so large that publishing a random row would satisfy it."""
    if delta * rows >= 1:
        raise JobError(
            f"privacy.delta = {delta:g} is too large for {rows:,} rows: it must be well below 1 / rows, such as "
            f"{0.1 / rows:.0e}. If you use noise_for(), pass it the same delta"
        )


def note_on_repeats(dataset: Dataset[Any]) -> str:
    """Return a warning if many rows are equal to others, or else an empty string.

    This is no error, because different people can have equal rows.
    """
    rows = dataset.rows_at_hand
    size = min(rows, DUPLICATE_SAMPLE_FACTOR * math.isqrt(rows))
    sample = np.sort(np.random.default_rng(0).choice(rows, size, replace=False))
    try:
        counts = Counter(
            hashlib.sha256(b"".join(map(np.ndarray.tobytes, row))).digest()
            for row in map(dataset.values_of_row, sample[:, None])
        )
    except Exception:
        # Ignore an unreadable example here. Training reports it later, with its shard and step.
        return ""
    copies = sum(count * (count - 1) for count in counts.values()) * (rows - 1) / max(1, size * (size - 1))
    if copies < DUPLICATE_WARNING_THRESHOLD:
        return ""
    return (
        f"in a sample of {size:,} rows, {size - len(counts):,} are equal to an earlier one. If they are copies, the "
        "reported ε is too low: use each row once, and train for more epochs instead"
    )
