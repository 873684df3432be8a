"""The runs of a comparison, spread over processes, one for each core."""

from __future__ import annotations

import json
import logging
import math
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NamedTuple

from paramserver.lab.simulation import Moment, simulate
from paramserver.launch.local.process import ONE_THREAD
from paramserver.models.loading import session_objects
from paramserver.system.cores import usable_cores
from paramserver.system.processes import OWN_SESSION
from paramserver.system.temporary import TemporaryFolder
from paramserver.training.progress.callbacks import asks_to_stop
from paramserver.wire import errors
from paramserver.wire.errors import JobFailed, RequestError
from paramserver.wire.job.watched import Watched

#: Epochs between two scores, if the user does not set `validate_every`.
SCORE_EVERY = 0.1

#: The name of a method, and the arguments of `simulate` that are specific to this run.
Case = tuple[str, dict[str, Any]]


class Run(NamedTuple):
    """One run of a method in a comparison.

    Attributes:
        method: the name of the method.
        seed: the seed of the run.
        learning_rate: the learning rate; NaN if the run failed with the default one.
        seconds: virtual time until the target was reached; infinity if it was not, or if the run failed. Without a
            target: the duration.
        updates, epochs, gradients, pushed_bytes: the totals at that time, or at the end of the run; see `Moment`.
        score: the last score; the worst possible (±infinity) if the run failed.
        best: the best score.
        reason: why the run ended.
        curve: all scores, as pairs of the virtual time and the score.
    """

    method: str
    seed: int
    learning_rate: float
    seconds: float
    updates: int
    epochs: float
    gradients: int
    pushed_bytes: int
    score: float
    best: float
    reason: str
    curve: list[tuple[float, float]]


def run_once(method: str, arguments: Mapping[str, Any], target: float | None) -> Run:
    """Simulate a method until it reaches the target, or to the end of its training."""
    observer = _Observer(arguments, target)
    # The simulated workers need not score the parameters too.
    others = {"until": observer, "validate_every": 1e9, "progress": False}
    rate, has_failed = arguments.get("learning_rate", math.nan), False
    try:
        result = simulate(**{**arguments, **others})
        reason, rate = result.reason, result.job.optimizer.learning_rate
        observer.score()
    except JobFailed as error:
        # Most often, the loss is no longer finite. That is a result too.
        reason, has_failed = str(error), True
        observer.fail()
    last, curve, sign = observer.last, observer.curve, observer.sign
    is_good = not has_failed and (target is None or observer.has_reached)
    if target is not None and is_good:
        reason = f"the target is reached: {observer.name} {curve[-1][1]:.4g}"
    return Run(
        method=method,
        seed=arguments["seed"],
        learning_rate=rate,
        seconds=last.seconds if last and is_good else math.inf,
        updates=last.version if last else 0,
        epochs=last.epoch if last else 0.0,
        gradients=last.gradients if last else 0,
        pushed_bytes=last.pushed_bytes if last else 0,
        score=curve[-1][1],
        best=sign * min(sign * score for _, score in curve),
        reason=reason,
        curve=curve,
    )


class _Observer:
    """Scores the parameters every `validate_every` epochs, counted in examples, no matter which worker is slow.

    It is passed to `simulate` as `until`, and ends the simulation when the target is reached.
    """

    def __init__(self, arguments: Mapping[str, Any], target: float | None) -> None:
        self.name, is_higher_better = Watched.parse(arguments.get("watch", "loss"))
        #: -1 if higher scores are better.
        self.sign = -1 if is_higher_better else 1
        self.curve: list[tuple[float, float]] = []
        self.last: Moment | None = None
        self._target = target
        self._every = arguments.get("validate_every", SCORE_EVERY)
        self._until = arguments.get("until")
        self._intervals, self._scored_version = 0, 0

    def __call__(self, moment: Moment) -> bool:
        """Score the moment if an interval has ended; return whether to end the training."""
        self.last = moment
        # Allow for rounding errors: 0.3 / 0.1 is a little less than 3.
        before, self._intervals = self._intervals, math.floor(moment.epoch / self._every + 1e-9)
        if self._intervals > before:
            self.score()
        return self.has_reached or (self._until is not None and asks_to_stop(self._until(moment)))

    @property
    def has_reached(self) -> bool:
        """Whether the last score is at least as good as the target."""
        return (
            self._target is not None and bool(self.curve) and self.sign * self.curve[-1][1] <= self.sign * self._target
        )

    def score(self) -> None:
        """Score the last moment, unless that has been done."""
        if self.last is None or self.last.version == self._scored_version:
            return
        self._scored_version = self.last.version
        scores = self.last.scores()
        if self.name not in scores:
            raise RequestError(f"watch is {self.name!r}, but the scores are {', '.join(scores)}: watch one of them")
        self.curve.append((self.last.seconds, scores[self.name]))

    def fail(self) -> None:
        """Record the worst score: the training has failed."""
        self.curve.append((self.last.seconds if self.last else 0.0, self.sign * math.inf))


def run_all(
    methods: Mapping[str, Mapping[str, Any]],
    cases: Sequence[Case],
    target: float | None,
    after_run: Callable[[], object],
) -> list[Run]:
    """Run all cases, and return their runs in order.

    Args:
        methods: the arguments of `simulate` by method.
        cases: the runs.
        target: the score that ends a run.
        after_run: called after every run.

    Raises:
        ParamserverError: if a run cannot start, for example because a setting is invalid.
    """
    count = min(usable_cores(), len(cases))
    idle: SimpleQueue[_Process] = SimpleQueue()

    def run(case: Case) -> Run:
        process = idle.get()
        try:
            return process.run(case)
        finally:
            idle.put(process)

    with TemporaryFolder() as folder, ThreadPoolExecutor(count) as threads:
        file = session_objects.write(folder, "comparison", (methods, target))
        processes = [_Process(file) for _ in range(count)]
        try:
            for process in processes:
                idle.put(process)
            runs = [threads.submit(run, case) for case in cases]
            for each in as_completed(runs):
                each.result()
                after_run()
            return [each.result() for each in runs]
        finally:
            threads.shutdown(wait=False, cancel_futures=True)
            for process in processes:
                process.end()


class _Process:
    """A child process that runs cases one by one. It exits when stdin closes, so it cannot long outlive its parent."""

    def __init__(self, file: Path) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, str(file)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            encoding="utf-8",
            env={**os.environ, **ONE_THREAD},
            # Ctrl-C must reach only the parent.
            **OWN_SESSION,
        )

    def run(self, case: Case) -> Run:
        """Run a case."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        try:
            print(json.dumps(case), file=self._process.stdin, flush=True)
        except BrokenPipeError:
            answer = ""
        else:
            answer = self._process.stdout.readline()
        if not answer:
            raise JobFailed(f"a process that simulates has died, with exit status {self._process.wait()}")
        kind, content = json.loads(answer)
        if kind != Run.__name__:
            raise getattr(errors, kind)(content)
        return Run(*content)

    def end(self) -> None:
        """Kill the process, even in the middle of a run."""
        self._process.kill()
        with self._process:
            pass


def main() -> None:
    """Run one case for each line of the standard input, and print the runs."""
    answers = os.fdopen(os.dup(1), "w", encoding="utf-8")
    # Output of the user's model must not mix with the answers.
    os.dup2(2, 1)
    # Many runs would repeat the same warnings. If a run fails, its result says why.
    logging.disable(logging.WARNING)
    methods, target = session_objects.read(Path(sys.argv[1]))
    for line in sys.stdin:
        method, own = json.loads(line)
        try:
            answer: tuple[str, object] = Run.__name__, run_once(method, {**methods[method], **own}, target)
        except errors.ParamserverError as error:
            answer = type(error).__name__, f"{method}: {error}"
        print(json.dumps(answer), file=answers, flush=True)


if __name__ == "__main__":
    main()
