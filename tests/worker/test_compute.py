"""The computation names the step at which a model fails, and opens the job's data once."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.models.loading.user_code import load_object
from paramserver.tabular.readers.tables.csv_file import CsvFile
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError, ModelError
from paramserver.wire.job.schema import Job
from paramserver.worker.compute import GradientComputation
from tests.worker.scripted_server import followed, work

MODEL = """
class Model:
    def init(self, rng, batch):
        return {}

    def loss_and_grad(self, params, batch):
        raise ValueError('no')
"""


def test_a_task_that_fails_is_named_with_shard_and_step(tmp_path: Path) -> None:
    (tmp_path / "model.py").write_text(MODEL)
    job = {"task": {"use": "model.py:Model"}, "data": {"source": "builtin:linear", "shards": 2}}
    computation = GradientComputation(Job.from_dict(job), Access.unrestricted(tmp_path))
    batch = computation.batch(1, 0)
    with pytest.raises(ModelError, match=r"shard 1, step 0: Model.loss_and_grad raised ValueError: no"):
        computation.gradient({"w": np.zeros(batch.x.shape[1], np.float32)}, batch, 1, 0)


DATA = """
import numpy as np

calls = []

def load():
    calls.append(1)
    return np.arange(800.0, dtype=np.float32).reshape(80, 10), np.zeros(80)
"""


def test_a_data_function_is_called_once_and_its_arrays_are_not_copied_for_each_shard(tmp_path: Path) -> None:
    (tmp_path / "data.py").write_text(DATA)
    data = {"source": "data.py:load", "shards": 8, "batch_size": 5, "batch_of": "shard"}
    mine = GradientComputation(
        Job.from_dict({"task": {"use": "linear_regression"}, "data": data}), Access.unrestricted(tmp_path)
    )
    assert [mine.shard_stats(shard)[0].rows for shard in range(8)] == [10] * 8
    mine.data.prepare(pb.DatasetStats(), None)
    batches = [mine.batch(shard, step) for shard in range(8) for step in range(2)]
    np.testing.assert_array_equal(np.sort(np.concatenate([b.x for b in batches]).ravel()), np.arange(800))
    assert load_object("data.py:calls", Access.unrestricted(tmp_path), DataError) == [1]
    arrays = [shard._x.matrix for shard in mine.data._shards.values()]  # type: ignore[attr-defined]
    assert all(np.shares_memory(arrays[0], other) for other in arrays[1:]), "the shards lie in one array"


def test_a_text_file_is_parsed_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    parsed: list[CsvFile] = []
    original = CsvFile.tables

    def tables(self: CsvFile, types: Any) -> Iterator[Any]:
        parsed.append(self)
        return original(self, types)

    monkeypatch.setattr(CsvFile, "tables", tables)
    (tmp_path / "data.csv").write_text("".join(f"{row},{row % 2}\n" for row in range(40)))
    data = {"source": "data.csv", "shards": 4}
    mine = GradientComputation(
        Job.from_dict({"task": {"use": "softmax_regression"}, "data": data}), Access.unrestricted(tmp_path)
    )
    assert sum(mine.shard_stats(shard)[0].rows for shard in range(4)) == 40
    assert len(parsed) == 1


def test_a_shard_that_moved_to_another_worker_is_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    forgotten: list[int] = []
    monkeypatch.setattr(GradientComputation, "forget", lambda _self, shard: forgotten.append(shard))
    job = Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear", "shards": 3}})
    # Shard 1 is a step ahead, as it may be with backup workers, and shard 2 is no longer assigned.
    followed(job, work((0, 1, 5), (2, 1, 5)), work((1, 1, 6)), work((0, 1, 6)))
    assert forgotten == []
    followed(job, work((0, 1, 5), (1, 1, 5), (2, 1, 5)), work((0, 1, 6), (1, 1, 6)), work((0, 1, 7), (1, 1, 7)))
    assert forgotten == [2]
