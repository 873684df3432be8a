"""Trains Vowpal Wabbit on tenths of `FOLDER/train.vw`: `python vowpal_wabbit.py FOLDER`.

Prints a JSON list of pairs: the seconds of a training from its start, parsing included, and the log loss of `test.vw`.
"""

from __future__ import annotations

import json
import math
import sys
import time
from pathlib import Path

from vowpalwabbit import Workspace

OPTIONS = "--loss_function logistic --ftrl -b 20 --noconstant --quiet --holdout_off"


def main() -> None:
    """Train and print."""
    folder = Path(sys.argv[1])
    labels = [line.startswith("1") for line in (folder / "test.vw").open(encoding="utf-8")]
    size, found = (folder / "train.vw").stat().st_size, []
    for tenth in range(1, 11):
        part = folder / "part.vw"
        with (folder / "train.vw").open("rb") as source, part.open("wb") as target:
            text = source.read(size * tenth // 10)
            target.write(text[: text.rfind(b"\n") + 1])
        began = time.perf_counter()
        Workspace(f"{OPTIONS} -d {part} -f {folder}/model").finish()
        seconds = time.perf_counter() - began
        Workspace(f"-d {folder}/test.vw -i {folder}/model -t --quiet -p {folder}/answers --link logistic").finish()
        answers = [float(line) for line in (folder / "answers").open(encoding="utf-8")]
        losses = [-math.log(max(p if y else 1 - p, 1e-12)) for p, y in zip(answers, labels, strict=True)]
        found.append([seconds, sum(losses) / len(losses)])
    print(json.dumps(found))


if __name__ == "__main__":
    main()
