"""A loaded model keeps its predictions or raises an error, whatever happens to its file."""

from __future__ import annotations

import copy
import gc
import os
import pickle
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

import paramserver as ps
from paramserver.models.files import saved_files
from paramserver.system import mapped_files
from paramserver.system.disk import KEEPS_OPEN_FILES
from tests.support.storage.small_files import treat_all_as_large

pytestmark = pytest.mark.skipif(not KEEPS_OPEN_FILES, reason="Windows reads every model into memory")

ROWS = {"user": np.arange(600) % 200, "film": np.arange(600) % 31, "stars": np.arange(600) % 5 + 0.5}
OVERWRITTEN = r"theta\.safetensors was overwritten.*load it again.*rename"


def train(**settings: Any) -> ps.Result:
    return ps.train("matrix_factorization", ROWS, label="stars", epochs=1, workers=0, **settings)


@pytest.fixture(scope="module")
def trained() -> ps.Result:
    return train()


@pytest.fixture
def file(trained: ps.Result, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The parameters of a saved model, which `load` maps."""
    trained.save(tmp_path / "live")
    treat_all_as_large(monkeypatch)
    return tmp_path / "live" / "theta.safetensors"


def change_one_bit(file: Path) -> None:
    with file.open("r+b") as opened:
        opened.seek(-4, os.SEEK_END)
        byte = opened.read(1)[0]
        opened.seek(-4, os.SEEK_END)
        opened.write(bytes([byte ^ 1]))


def change_but_keep_the_time(file: Path) -> None:
    before = file.stat()
    change_one_bit(file)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def change_after_a_rename(file: Path) -> None:
    change_one_bit(file.rename(file.with_name("renamed")))


def make_longer(file: Path) -> None:
    file.write_bytes(bytes(2 * file.stat().st_size))


def make_empty(file: Path) -> None:
    file.write_bytes(b"")


@pytest.mark.parametrize(
    "overwrite", [change_one_bit, change_but_keep_the_time, change_after_a_rename, make_longer, make_empty, Path.touch]
)
def test_every_prediction_after_an_overwrite_raises(file: Path, overwrite: Callable[[Path], None]) -> None:
    model = ps.load(file.parent)
    model.predict(ROWS)
    overwrite(file)
    for _ in range(2):
        with pytest.raises(ps.ModelError, match=OVERWRITTEN):
            model.predict(ROWS)


def test_samples_reach_the_end_of_a_large_file(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mapped_files, "SAMPLE_BYTES", 4)
    model = ps.load(file.parent)
    before = file.stat()
    kept = before.st_size * 9 // 10
    file.write_bytes(file.read_bytes()[:kept].ljust(before.st_size, b"\1"))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(ps.ModelError, match=OVERWRITTEN):
        model.predict(ROWS)


USES: dict[str, Callable[[Any], object]] = {
    "evaluate": lambda model: model.evaluate(ROWS),
    "recommend": lambda model: model.recommend(3),
    "table": lambda model: model.theta["factors.rows"],
    "get": lambda model: model.theta.get("factors.rows"),
    "items": lambda model: model.theta.items(),
    "dict": lambda model: dict(model.theta),
    "pickle": pickle.dumps,
    "deepcopy": copy.deepcopy,
    "start": lambda model: train(start=model),
}


@pytest.mark.parametrize("use", USES)
def test_no_use_of_a_model_reads_beyond_the_end_of_its_file(file: Path, use: str) -> None:
    model = ps.load(file.parent)
    USES[use](model)
    make_empty(file)
    with pytest.raises(ps.ModelError, match=OVERWRITTEN):
        USES[use](model)


def test_a_result_notices_that_its_run_directory_was_overwritten(file: Path, tmp_path: Path) -> None:
    # The second call finds the finished run, and reads its files.
    results = [train(run=tmp_path / "run") for _ in range(2)]
    make_empty(tmp_path / "run" / file.name)
    for result in results:
        for use in USES.values():
            with pytest.raises(ps.ModelError, match=OVERWRITTEN):
                use(result)


@pytest.mark.parametrize("use", ["predict", "evaluate"])
def test_an_overwrite_during_a_call_discards_its_result(file: Path, use: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model = ps.load(file.parent)
    # This runs after the rows have been looked up and checked.
    monkeypatch.setattr("paramserver.models.embeddings.limit_resident_pages", lambda _rows: change_one_bit(file))
    with pytest.raises(ps.ModelError, match=OVERWRITTEN):
        getattr(model, use)(ROWS)


def test_an_overwrite_during_pickling_raises(file: Path) -> None:
    class Overwriting(pickle.Pickler):
        def reducer_override(self, value: Any) -> Any:
            if isinstance(value, np.ndarray):
                make_longer(file)
            return NotImplemented

    theta = ps.load(file.parent).theta
    with file.with_name("pickle").open("wb") as out, pytest.raises(ps.ModelError, match=OVERWRITTEN):
        Overwriting(out).dump(theta)


def test_an_overwrite_during_save_keeps_the_earlier_model(
    trained: ps.Result, file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_and_overwrite(*arguments: Any) -> None:
        write(*arguments)
        make_longer(file)

    model = ps.load(file.parent)
    model.save(tmp_path / "copy")
    write = saved_files._FORMATS[".safetensors"]
    monkeypatch.setitem(saved_files._FORMATS, ".safetensors", write_and_overwrite)
    with pytest.raises(ps.ModelError, match=OVERWRITTEN):
        model.save(tmp_path / "copy")
    np.testing.assert_array_equal(ps.load(tmp_path / "copy").predict(ROWS), trained.predict(ROWS))


HARMLESS: dict[str, Callable[[Path], object]] = {
    "rename": lambda file: file.rename(file.with_name("renamed")),
    "rename the folder": lambda file: file.parent.rename(file.parent.with_name("old")),
    "replace": lambda file: file.with_name("job.json").replace(file),
    "delete": lambda file: shutil.rmtree(file.parent),
    "chmod": lambda file: file.chmod(0o400),
    "link": lambda file: os.link(file, file.with_name("link")),
    "save": lambda file: train(seed=1).save(file.parent),
    "save itself": lambda file: ps.load(file.parent).save(file.parent),
}


@pytest.mark.parametrize("event", HARMLESS)
def test_a_harmless_event_keeps_the_predictions(trained: ps.Result, file: Path, event: str) -> None:
    model = ps.load(file.parent)
    assert mapped_files.is_mapped(model.theta["factors.rows"])
    HARMLESS[event](file)
    np.testing.assert_array_equal(model.predict(ROWS), trained.predict(ROWS))


def test_a_harmless_event_costs_only_one_checksum(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = ps.load(file.parent)
    file.chmod(0o400)
    model.predict(ROWS)
    monkeypatch.delattr(mapped_files, "_sampled_checksum")
    model.predict(ROWS)


def test_copies_and_small_models_do_not_depend_on_the_file(
    trained: ps.Result, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mapped = ps.load(file.parent)
    monkeypatch.undo()
    models = [ps.load(file.parent), copy.deepcopy(mapped), pickle.loads(pickle.dumps(mapped))]
    make_empty(file)
    for model in models:
        assert type(model.theta) is dict
        np.testing.assert_array_equal(model.predict(ROWS), trained.predict(ROWS))


def test_a_run_is_the_same_whether_or_not_its_start_is_mapped(trained: ps.Result, file: Path, tmp_path: Path) -> None:
    first, second = (train(start=start, run=tmp_path / "run") for start in (trained, ps.load(file.parent)))
    assert second.seconds == first.seconds


def test_a_dropped_model_closes_its_file(file: Path) -> None:
    ps.load(file.parent).predict(ROWS)
    gc.collect()
    assert str(file) not in [each.path for each in psutil.Process().open_files()]
