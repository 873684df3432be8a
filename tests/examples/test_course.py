"""The notebooks of the course run, show what their text says, and are stored with their outputs and answers."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

nbformat, nbclient = pytest.importorskip("nbformat"), pytest.importorskip("nbclient")
pytest.importorskip("matplotlib")

COURSE = Path(__file__).parents[2] / "examples/course"

#: The text that each notebook prints, and its number of pictures.
SHOWN = {
    "1_shards": (["same parameters: True"], 1),
    "2_stale_gradients": ([], 4),
    "3_stragglers": (["3 of 3"], 2),
    "4_a_worker_dies": (["killed process", "same parameters: True"], 2),
    "5_communication": (["3 of 3"], 1),
}


def read(name: str) -> Any:
    return nbformat.read(COURSE / f"{name}.ipynb", as_version=4)


def check_outputs(name: str, cells: list[Any]) -> str:
    """Check that the cells show what is expected of the notebook, and return the text that they print."""
    outputs = [output for cell in cells for output in cell.get("outputs", [])]
    printed = "".join(output.get("text", "") for output in outputs)
    texts, pictures = SHOWN[name]
    assert [text for text in texts if text not in printed] == [], name
    assert sum("image/png" in output.get("data", {}) for output in outputs) == pictures, name
    return printed


def test_every_notebook_has_a_test() -> None:
    assert [path.stem for path in sorted(COURSE.glob("*.ipynb"))] == list(SHOWN)


@pytest.mark.parametrize("name", SHOWN)
def test_a_notebook_is_stored_with_small_outputs_that_name_no_path(name: str) -> None:
    cells = read(name).cells
    counts = [cell.execution_count for cell in cells if cell.cell_type == "code"]
    assert counts == [*range(1, len(counts) + 1)], "execute it with examples/course/execute.py"
    assert not re.search(r"/\w+/|\w:\\", check_outputs(name, cells))
    assert (COURSE / f"{name}.ipynb").stat().st_size < 150_000


@pytest.mark.parametrize("name", SHOWN)
def test_every_exercise_has_an_answer(name: str) -> None:
    exercises = [cell.source for cell in read(name).cells if "**Exercise.**" in cell.source]
    assert exercises
    for text in exercises:
        assert text.count("**Exercise.**") == text.count("<summary>Answer</summary>")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_notebooks_run(tmp_path: Path) -> None:
    # They share one kernel, because starting it and importing the libraries takes longer than most cells.
    cells = {name: read(name).cells for name in SHOWN}
    course = read("1_shards")
    course.cells = [cell for each in cells.values() for cell in (nbformat.v4.new_code_cell("%reset -f"), *each)]
    nbclient.NotebookClient(course, timeout=300, resources={"metadata": {"path": str(tmp_path)}}).execute()
    start = 0
    for name, each in cells.items():
        check_outputs(name, course.cells[start : start + 1 + len(each)])
        start += 1 + len(each)
