"""`plot` draws the steps and losses of the results that it gets."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib import pyplot
from matplotlib.colors import to_hex

import paramserver as ps
from paramserver.system.processes import kill
from paramserver.training.directory.run_directory import RunDirectory
from tests.support.processes.gate import Gate, slow_model

X = np.random.default_rng(0).normal(size=(400, 5))
DATA = X, X @ np.arange(5.0)


@pytest.fixture(autouse=True)
def _closed() -> Iterator[None]:
    yield
    pyplot.close("all")


def simulate(workers: Any = (1, 1, 4), **settings: Any) -> ps.Result:
    chosen = {"shards": 3, "optimizer": "sgd", "learning_rate": 0.05, "steps": 1000, "max_seconds": 24} | settings
    return ps.simulate("linear_regression", DATA, workers=workers, **chosen)


def bars(axes: Any) -> list[tuple[int, float, float]]:
    """Return the row, start and end of each bar."""
    found = []
    for path in (path for collection in axes.collections for path in collection.get_paths()):
        (left, low), (right, high) = path.get_extents().get_points()
        found.append((round((low + high) / 2), left, right))
    return sorted(found)


def texts(figure: Any) -> str:
    labels = [label for axes in figure.axes for label in axes.get_yticklabels()]
    legends = [*figure.legends, *(axes.get_legend() for axes in figure.axes if axes.get_legend())]
    titles = [axes.get_title(loc="left") for axes in figure.axes]
    shown = [*labels, *(text for axes in figure.axes for text in axes.texts)]
    shown += [text for legend in legends for text in legend.get_texts()]
    return "\n".join([*titles, *(text.get_text() for text in shown)])


def test_there_is_a_bar_for_each_step_and_a_line_for_each_loss() -> None:
    results = {"waits": simulate(), "runs": simulate(mode="async", validation=0.2)}
    figure = ps.plot(results)
    *panels, below = figure.axes
    for axes, result in zip(panels, results.values(), strict=True):
        expected = sorted((int(span.worker[1:]), span.start, span.end) for span in result.timeline)
        assert np.array(bars(axes)) == pytest.approx(np.array(expected))
        assert axes.get_xlim() == pytest.approx((0, 24), abs=1)
    shown = texts(figure)
    for expected in (
        "waits: 18 gradients in 24 s",
        "25% busy",
        "100% busy",
        "w0",
        "w2",
        "computes a gradient\nwaits\n",
        "validation",
    ):
        assert expected in shown
    drawn = [list(line.get_ydata()) for line in below.lines]
    for result in results.values():
        assert [point.loss for point in result.history] in drawn
    assert [each.loss for each in results["runs"].validations] in drawn


@pytest.mark.parametrize(
    ("seconds", "window", "is_stacked"), [(100, None, True), (100, (10, 20), False), (200, None, False)]
)
def test_the_losses_are_below_the_bars_only_if_they_have_the_same_time_axis(
    seconds: int, window: Any, is_stacked: bool
) -> None:
    *panels, losses = ps.plot(simulate(max_seconds=50), simulate(mode="async", max_seconds=seconds), window=window).axes
    assert losses.get_xlim() == pytest.approx((0, seconds))
    for axes in panels:
        assert (axes.get_xlim() == losses.get_xlim()) == is_stacked
        assert (axes.get_position().x1 < losses.get_position().x0) != is_stacked


def test_the_histogram_counts_the_updates_between_pull_and_push() -> None:
    # No two pushes arrive at the same time, and each is an update.
    runs, waits = simulate([1, 2**0.5, math.pi], mode="async", steps=8, max_seconds=99), simulate()
    pushes = [span.end for span in runs.timeline]
    expected = Counter(sum(span.start < push < span.end for push in pushes) for span in runs.timeline)
    assert (runs.staleness, waits.staleness) == (expected, {0: 18})
    for axes, counts in zip(ps.plot_staleness(runs, waits).axes, (expected, {0: 18}), strict=True):
        assert {round(bar.get_center()[0]): bar.get_height() for bar in axes.patches if bar.get_height()} == counts


def test_a_wide_histogram_shows_all_gradients_in_fewer_bars() -> None:
    result = replace(simulate(), staleness={0: 500, 1: 500, 400: 1})
    axes, empty = ps.plot_staleness(result, replace(result, staleness={})).axes
    heights = [bar.get_height() for bar in axes.patches]  # type: ignore[attr-defined]
    assert (heights[0], heights[-1], axes.get_yscale()) == (1000, 1, "log")
    assert len(heights) <= 40
    assert empty.get_xlim() == axes.get_xlim()


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.long)])
def test_a_real_run_keeps_the_staleness_of_all_gradients(workers: int, tmp_path: Path) -> None:
    how: dict[str, Any] = {"mode": "async", "shards": 4, "workers": workers, "run": tmp_path}
    assert sum(ps.train("linear_regression", DATA, steps=10, **how).staleness.values()) == 4 * 10
    longer = ps.train("linear_regression", DATA, steps=15, **how)
    assert sum(longer.staleness.values()) == 4 * 15
    assert ps.train("linear_regression", DATA, steps=15, **how).staleness == longer.staleness
    assert f"maximum {max(longer.staleness)}" in texts(ps.plot_staleness(tmp_path))


def test_the_busy_share_covers_the_time_that_is_shown() -> None:
    # The fast workers finish after 10 s and the slow one after 1,000 s.
    result = simulate([1, 1, 100], mode="async", steps=10, staleness=10, max_seconds=2000)
    assert [text.get_text() for text in ps.plot(result, window=(0, 20)).axes[0].texts] == [
        "50% busy",
        "50% busy",
        "100% busy",
    ]
    assert "in 1,000 s" in texts(ps.plot(result))


def test_the_result_and_the_plot_name_the_optimizer() -> None:
    results = {"one": simulate(), "other": simulate(optimizer="adam")}
    assert "steps of adam" in repr(results["other"])
    assert {"one (sgd)", "other (adam)"} <= set(texts(ps.plot(results)).splitlines())


def test_a_count_of_simulated_workers_means_one_second_for_each() -> None:
    assert simulate(3).timeline == simulate([1, 1, 1]).timeline
    with pytest.raises(ps.RequestError, match="workers is 0; a count from 1 on"):
        simulate(0)


def test_a_step_that_did_not_count_is_hatched() -> None:
    figure = ps.plot(simulate([1, ps.SimulatedWorker(4, away=[(6, 10)]), 1]))
    hatched = [each for each in figure.axes[0].collections if each.get_hatch()]
    assert {to_hex(each.get_facecolor()[0]) for each in hatched} == {"#ffffff"}
    assert "does not count" in texts(figure)
    assert "does not count" not in texts(ps.plot(simulate()))


def deaths(axes: Any) -> list[tuple[int, float, float]]:
    """Row, start and end of each line that shows a dead worker."""
    return [(line.get_ydata()[0], *line.get_xdata()) for line in axes.lines]


def test_a_dead_worker_has_a_line_and_a_waiting_one_has_none() -> None:
    # w2 dies while it waits for w1, so it loses no step.
    result = simulate([1, ps.SimulatedWorker(4, away=[(6, 10)]), ps.SimulatedWorker(1, away=[(2, math.inf)])])
    assert list(result.deaths) == [("w2", 2, math.inf), ("w1", 6, 10)]
    figure = ps.plot(result, window=(0, 20))
    assert deaths(figure.axes[0]) == [(1, 6, 10), (2, 2, 20)]
    assert "is dead" in texts(figure)
    assert "w2 died at 2 s, and 1 more death followed" in texts(figure)
    assert deaths(ps.plot(result, window=(12, 20)).axes[0]) == [(2, 12, 20)]
    calm = texts(ps.plot(simulate()))
    assert "dead" not in calm
    assert "died" not in calm


def test_a_slow_simulated_worker_is_not_dead_when_the_time_is_up() -> None:
    assert not simulate([1, 1, 20], mode="async", validation=0.2, max_seconds=39).deaths


def test_a_worker_that_died_before_its_first_step_has_a_row() -> None:
    result = simulate([1, 1, 1, ps.SimulatedWorker(1, away=[(5, math.inf)])])
    assert "w3" not in {span.worker for span in result.timeline}
    assert deaths(ps.plot(result, window=(0, 20)).axes[0]) == [(3, 5, 20)]


def test_a_run_directory_is_drawn_like_its_result_without_loading_code(tmp_path: Path) -> None:
    result = simulate([1, ps.SimulatedWorker(4, away=[(6, 10), (15, math.inf)]), 1], validation=0.2)
    run = tmp_path / "lab"
    with RunDirectory(run) as directory:
        directory.begin(result.job, tmp_path, 3)
        directory.history.append(result.history, result.validations)
        directory.finish({}, result.summary(), result.timeline, result.deaths)
    (run / "model.py").write_text("raise SystemExit('the code was loaded')")
    job = json.loads((run / "job.json").read_text())
    job["task"]["use"] = f"{(run / 'model.py').as_posix()}:Model"
    (run / "job.json").write_text(json.dumps(job))

    figure = ps.plot([result, run], {"named": str(run)})
    own, *read, below = figure.axes
    assert [axes.get_title(loc="left").partition(":")[0] for axes in (own, *read)] == ["sync", "lab", "named"]
    for axes in read:
        assert axes.get_title(loc="left").partition(":")[2] == own.get_title(loc="left").partition(":")[2]
        assert np.array(bars(axes)) == pytest.approx(np.array(bars(own)))
        assert deaths(axes) == deaths(own) == [(1, 6, 10), (1, 15, own.get_xlim()[1])]
    drawn = [list(line.get_ydata()) for line in below.lines]
    assert drawn.count([point.loss for point in result.history]) == 3
    assert drawn.count([each.loss for each in result.validations]) == 3


@pytest.mark.long
def test_a_killed_process_is_dead_in_the_result_and_in_its_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(path for path in sys.path if path))
    (tmp_path / "gated.py").write_text(slow_model(0))
    gate = Gate(tmp_path)
    gate.hold(5)
    clusters: list[ps.LocalCluster] = []

    def kill_a_worker(update: ps.Update) -> None:
        if update.status.left:
            gate.hold(10)
        elif update.step >= 3 and clusters:
            kill(clusters.pop().pids()["worker-1"])

    how: dict[str, Any] = {"base": tmp_path, "run": tmp_path / "run", "restarts": 0, "steps": 10, "optimizer": "sgd"}
    result = ps.train("gated.py:Slow", DATA, workers=2, on_start=clusters.append, progress=kill_a_worker, **how)
    (death,) = (each for each in result.deaths if each.worker == "worker-1" and each.end == math.inf)
    assert 0 <= death.start < result.seconds
    (tmp_path / "gated.py").unlink()
    for axes in ps.plot(result, tmp_path / "run", window=(0, result.seconds)).axes[:2]:
        assert deaths(axes)[-1] == pytest.approx((1, death.start, result.seconds))


def test_a_directory_without_a_readable_run_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ps.RequestError, match="missing is not a directory; the run directory of"):
        ps.plot(tmp_path / "missing")
    with pytest.raises(ps.RequestError, match=r"has no job\.json"):
        ps.plot(tmp_path)
    simulate(max_seconds=4).save(tmp_path / "model")
    with pytest.raises(ps.RequestError, match="its training has not ended, or it holds only a saved model"):
        ps.plot(tmp_path / "model")
    (tmp_path / "model/result.json").write_text("{")
    with pytest.raises(ps.RequestError, match="model cannot be read"):
        ps.plot(tmp_path / "model")


@pytest.mark.long
def test_a_long_run_with_many_workers_shows_a_part_of_both() -> None:
    result = simulate([*[1] * 20, *[2] * 10], shards=30, mode="async", max_seconds=130)
    axes = ps.plot(result).axes[0]
    assert axes.get_xlim() == pytest.approx((0, 40))
    names = [label.get_text() for label in axes.get_yticklabels()]
    assert names[-10:] == [f"w{number}" for number in range(20, 30)]
    assert "the 16 slowest of 30 workers" in axes.get_title(loc="left")
    axes = ps.plot(result, window=(50, 60)).axes[0]
    assert axes.get_xlim() == (50, 60)
    assert min(end for _, _, end in bars(axes)) > 50


def test_the_newest_steps_of_a_very_long_run_are_drawn_where_they_begin() -> None:
    result = simulate(mode="async", max_seconds=130)
    newest = replace(result, timeline=[span for span in result.timeline if span.start >= 80])
    first, second = ps.plot(newest, result).axes[:2]
    assert first.get_xlim()[0] == 80
    assert second.get_xlim()[0] == 0


def test_unnamed_results_are_labelled_by_their_mode() -> None:
    figure = ps.plot(simulate(), simulate(mode="ssp"), simulate())
    names = [axes.get_title(loc="left").partition(":")[0] for axes in figure.axes[:-1]]
    assert names == ["sync 1", "ssp", "sync 2"]


def test_a_run_without_workers_has_only_losses() -> None:
    figure = ps.plot(ps.train("linear_regression", DATA, workers=0, steps=5))
    (axes,) = figure.axes
    assert axes.get_ylabel() == "loss"


@pytest.mark.long
@pytest.mark.parametrize(("name", "begins"), [("a.png", b"\x89PNG"), ("a.svg", b"<?xml"), ("a.pdf", b"%PDF")])
def test_plotting_twice_writes_the_same_file(tmp_path: Path, name: str, begins: bytes) -> None:
    result = simulate()
    contents = []
    for folder in ("one", "two"):
        (tmp_path / folder).mkdir()
        ps.plot(result, file=tmp_path / folder / name)
        contents.append((tmp_path / folder / name).read_bytes())
    assert contents[0].startswith(begins)
    assert contents[0] == contents[1]
    assert not pyplot.get_fignums()


def test_errors_say_what_is_expected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    result = simulate(max_seconds=4)
    with pytest.raises(ps.RequestError, match=r"a\.doc'; a name that ends with \.png, \.svg or \.pdf is expected"):
        ps.plot(result, file=tmp_path / "a.doc")
    with pytest.raises(ps.RequestError, match=r"window is \(5, 3\); two rising times"):
        ps.plot(result, window=(5, 3))
    with pytest.raises(
        ps.RequestError, match=r"plot\(\) got nothing; results of trainings or run directories are expected"
    ):
        ps.plot()
    with pytest.raises(ps.RequestError, match=r"plot\(\) got TrainedModel; results"):
        ps.plot([result, result.model])  # type: ignore[list-item]
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(ps.RequestError, match=r"needs matplotlib, which is missing: pip install 'paramserver\[plot\]'"):
        ps.plot(result)


@pytest.mark.long
def test_matplotlib_is_loaded_only_to_draw() -> None:
    code = "import sys, paramserver; paramserver.plot, paramserver.train; print('matplotlib' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "False\n"


@pytest.mark.long
def test_a_notebook_shows_the_picture_once() -> None:
    nbformat = pytest.importorskip("nbformat")
    nbclient = pytest.importorskip("nbclient")
    pytest.importorskip("ipykernel")
    code = """
import paramserver as ps
result = ps.simulate("linear_regression", ([[1.0], [2.0]], [1.0, 2.0]), workers=[1, 2], steps=3)
ps.plot(result)
"""
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(code)])
    notebook.metadata.kernelspec = {"name": "python3", "display_name": "", "language": "python"}
    nbclient.NotebookClient(notebook, timeout=100).execute()
    pictures = [output for output in notebook.cells[0].outputs if "image/png" in output.get("data", {})]
    assert len(pictures) == 1
