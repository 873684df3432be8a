"""`paramserver check` names the first object that a mistake changes. `test_projects.py` has scripts that it accepts."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.scripts.check import check, compare_gradients, compare_processes

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

# A whole check starts PyTorch seven times.
pytestmark = pytest.mark.timeout(400)

MISTAKES = Path(__file__).with_name("mistakes.py")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("mistake", "status", "words"),
    [
        ("hook", 1, r"the same bits\s+3\. .*\s+model.3.bias differs before step 16"),
        ("counter", 1, r"the same bits\s+3\. .*\s+SGD.param_groups differs before step 16"),
        ("main", 1, r"each part\s+StepLR.last_epoch differs before step 6"),
        ("sum", 1, r"wrong: .* differs by 50.0%, and its norm is 0.50 times as large"),
        ("none", 0, r"right: [^$]*Warning: .* `errors`"),
        ("noise", 0, r"cannot compare: the inner loop draws random numbers"),
    ],
)
@pytest.mark.ci
def test_a_mistake_is_named_and_no_file_changes(tmp_path: Path, mistake: str, status: int, words: str) -> None:
    (tmp_path / "best.pt").write_bytes(b"a week of training")
    found, output = check(tmp_path, MISTAKES, mistake)
    assert (found, bool(re.search(words, output))) == (status, True), output
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"a week of training"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        ("clock", "Variables.loss differs before step 6"),
        ("rank", "model.0.weight differs"),
        ("carried", "model.0.weight differs"),
    ],
)
def test_the_comparison_of_processes_names_a_mistake(tmp_path: Path, mistake: str, words: str) -> None:
    assert words in compare_processes(tmp_path, MISTAKES, mistake)


@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        ("masked", r"wrong: "),
        ("second loop", r"wrong: "),
        ("augmented", r"cannot compare: loading the data draws random numbers"),
        ("train mode", r"cannot compare: batch normalisation"),
        ("needs train mode", r"cannot compare: the script fails .* eval mode .*AssertionError"),
        ("autocast", r"right: |cannot compare: .* 16-bit"),
    ],
)
def test_the_comparison_of_gradients_gives_its_verdict(tmp_path: Path, mistake: str, words: str) -> None:
    verdict = compare_gradients(tmp_path, MISTAKES, mistake)
    assert re.match(words, verdict.text), verdict.text
    assert verdict.is_wrong == words.startswith("wrong")


@pytest.mark.parametrize(("text", "words"), [("1 / 0", "ZeroDivisionError"), ("pass", "has taken 0 steps")])
@pytest.mark.ci
def test_a_script_that_does_not_train_is_not_accepted(tmp_path: Path, text: str, words: str) -> None:
    (tmp_path / "train.py").write_text(text, encoding="utf-8")
    status, output = check(tmp_path, "train.py")
    assert (status > 0, words in output) == (True, True), output
