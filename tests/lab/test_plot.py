"""`plot` draws the steps and losses of the results that it gets."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib import pyplot
from matplotlib.colors import to_hex

import paramserver as ps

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
        "waits or is away",
        "validation",
    ):
        assert expected in shown
    drawn = [list(line.get_ydata()) for line in below.lines]
    for result in results.values():
        assert [point.loss for point in result.history] in drawn
    assert [each.loss for each in results["runs"].validations] in drawn


def test_the_busy_share_covers_the_time_that_is_shown() -> None:
    # The fast workers finish after 10 s and the slow one after 1,000 s.
    result = simulate([1, 1, 100], mode="async", steps=10, max_seconds=2000)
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


def test_a_long_run_with_many_workers_shows_a_part_of_both() -> None:
    result = simulate([*[1] * 20, *[2] * 10], shards=30, mode="async", max_seconds=100)
    axes = ps.plot(result).axes[0]
    assert axes.get_xlim() == pytest.approx((0, 40))
    names = [label.get_text() for label in axes.get_yticklabels()]
    assert names[-10:] == [f"w{number}" for number in range(20, 30)]
    assert "the 16 slowest of 30 workers" in axes.get_title(loc="left")
    axes = ps.plot(result, window=(50, 60)).axes[0]
    assert axes.get_xlim() == (50, 60)
    assert min(end for _, _, end in bars(axes)) > 50


def test_the_newest_steps_of_a_very_long_run_are_drawn_where_they_begin() -> None:
    result = simulate(max_seconds=100)
    newest = replace(result, timeline=[span for span in result.timeline if span.start >= 80])
    first, second = ps.plot(newest, result).axes[:2]
    assert first.get_xlim()[0] == 80
    assert second.get_xlim()[0] == 0


def test_unnamed_results_are_labelled_by_their_mode() -> None:
    changed = replace(simulate(), modes={0: "sync", 3: "ssp"})
    figure = ps.plot(simulate(), changed, simulate())
    names = [axes.get_title(loc="left").partition(":")[0] for axes in figure.axes[:-1]]
    assert names == ["sync 1", "sync, then ssp", "sync 2"]


def test_a_run_without_workers_has_only_losses() -> None:
    figure = ps.plot(ps.train("linear_regression", DATA, workers=0, steps=5))
    (axes,) = figure.axes
    assert axes.get_ylabel() == "loss"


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
    with pytest.raises(ps.RequestError, match=r"plot\(\) got nothing; results of trainings are expected"):
        ps.plot()
    with pytest.raises(ps.RequestError, match=r"plot\(\) got list"):
        ps.plot([result])  # type: ignore[arg-type]
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(ps.RequestError, match=r"needs matplotlib, which is missing: pip install 'paramserver\[plot\]'"):
        ps.plot(result)


def test_matplotlib_is_loaded_only_to_draw() -> None:
    code = "import sys, paramserver; paramserver.plot, paramserver.train; print('matplotlib' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "False\n"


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
