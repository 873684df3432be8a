"""The function `compare`, which compares ways to train a model."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from itertools import count, islice
from pathlib import Path
from statistics import median
from typing import Any, Unpack

from paramserver.lab.comparing.comparison import Comparison
from paramserver.lab.simulation import Duration, Moment, SimulatedWorker
from paramserver.lab.trials.pool import run_on_all_cores
from paramserver.lab.trials.runner import job_of
from paramserver.lab.trials.trial import Target, Trial
from paramserver.models.loading.start_guard import check_may_start
from paramserver.training.progress.callbacks import notebook_progress
from paramserver.training.settings.keywords import Settings
from paramserver.training.settings.private_calls import refuse_repeats
from paramserver.wire.errors import ParamserverError, RequestError
from paramserver.wire.job.schema import MAX_STEPS, Job
from paramserver.wire.job.watched import Watched

#: Number of runs for each learning rate that is tried. Their seeds differ from those of the comparison.
TUNING_RUNS = 3

log = logging.getLogger(__name__)


def compare(
    methods: Mapping[str, Mapping[str, Any]],
    model: Any,
    data: Any = None,
    labels: Any = None,
    *,
    workers: int | Sequence[SimulatedWorker | Duration] = (),
    target: float | None = None,
    seeds: int | Sequence[int] = 10,
    learning_rates: Sequence[float] = (),
    validation: Any = 0.2,
    options: dict[str, Any] | None = None,
    base: str | Path | None = None,
    progress: bool | None = None,
    until: Callable[[Moment], object] | None = None,
    **settings: Unpack[Settings],
) -> Comparison:
    """Compare methods by the virtual time that they need to reach a score, over several seeds and on all cores.

    Set `max_seconds`, so that all methods get equal time. The table says how many runs did not reach the target.
    Methods without an optimizer get the same one. Each run gets new copies of your objects, so they may keep state.

    Example:
        >>> import numpy as np
        >>> import paramserver as ps
        >>> X = np.linspace(-1, 1, 40).reshape(40, 1)
        >>> y = 2 * X[:, 0] + 1
        >>> methods = {"sync": {}, "async": {"mode": "async"}}
        >>> comparison = ps.compare(
        ...     methods, "linear_regression", (X, y), workers=[1, 1, 5], target=0.1, seeds=1, optimizer="sgd"
        ... )
        >>> comparison.spread("async").median < comparison.spread("sync").median  # seconds to the target
        True

    Args:
        methods: maps the name of each method to the arguments of `simulate` that are specific to it.
        model, data, labels, options, base, settings: as for `simulate`, for all methods.
        workers, until: as for `simulate`. Each worker has one shard of the data, unless `shards` is set.
        target: a run ends when it reaches this validation score (the loss, or the score that `watch` names). With None,
            all runs train to the end, and their final scores are compared.
        seeds: the number of runs of each method, or their seeds. The seed determines the batches, the initial
            parameters and the workers' speeds.
        learning_rates: rates to try, on separate seeds, for each method that sets none. The best rate is used, with
            a warning if it is the smallest or the largest.
        validation: as for `train`. The score is computed every 0.1 epochs, or every `validate_every`. This takes no
            virtual time.
        progress: whether to show how many runs are done; by default on a terminal and in notebooks.

    Raises:
        RequestError: if the model, the data or a setting is invalid.
    """
    check_may_start("compare()")
    run_seeds = list(range(seeds)) if isinstance(seeds, int) else [*map(int, seeds)]
    if not methods or not run_seeds:
        raise RequestError(
            f"{len(methods)} methods and {len(run_seeds)} seeds are given; at least one of each is expected"
        )
    watch = settings.get("watch", "loss")
    try:
        is_higher_better = Watched.parse(watch).is_higher_better
    except ValueError as error:
        raise RequestError(f"watch is {error}") from None
    common = {
        "model": model, "data": data, "labels": labels, "workers": workers, "validation": validation,
        "options": options, "base": base, "until": until, **settings,
    }  # fmt: skip
    method_arguments = {name: {**common, **overrides} for name, overrides in methods.items()}
    for arguments in method_arguments.values():
        refuse_repeats(arguments.get("privacy") or getattr(arguments["model"], "privacy", None), "compare")
        if not isinstance(arguments["model"], Job) and "max_seconds" in arguments and "epochs" not in arguments:
            # With the default number of epochs, fast methods would end before the time is up.
            arguments.setdefault("steps", MAX_STEPS)
    _use_one_optimizer(method_arguments)
    methods_to_tune = [
        name for name, arguments in method_arguments.items() if learning_rates and "learning_rate" not in arguments
    ]
    tuning = [
        (name, {**method_arguments[name], "learning_rate": rate, "seed": max(run_seeds) + 1 + number})
        for name in methods_to_tune
        for rate in learning_rates
        for number in range(TUNING_RUNS)
    ]
    goal = None if target is None else Target(target)
    after_run = _progress_counter(len(tuning) + len(methods) * len(run_seeds), progress)
    tuning_trials = iter(run_on_all_cores(tuning, goal, after_run) if tuning else ())
    for name in methods_to_tune:
        costs = {rate: _cost([*islice(tuning_trials, TUNING_RUNS)], is_higher_better) for rate in learning_rates}
        best = method_arguments[name]["learning_rate"] = min(costs, key=costs.__getitem__)
        if len(costs) > 1 and best in (min(costs), max(costs)):
            edge, further = ("largest", "larger") if best == max(costs) else ("smallest", "smaller")
            log.warning(
                "%s: the best learning rate, %g, is the %s that was tried: add %s ones", name, best, edge, further
            )
    cases = [(name, {**method_arguments[name], "seed": seed}) for name in methods for seed in run_seeds]
    return Comparison(run_on_all_cores(cases, goal, after_run), target, watch)


def _use_one_optimizer(methods: Mapping[str, dict[str, Any]]) -> None:
    """Use `sgd` for all methods without an optimizer if any defaults to it, for example by its learning rate."""
    unnamed = {name: arguments for name, arguments in methods.items() if "optimizer" not in arguments}
    defaults = {}
    for name, arguments in unnamed.items():
        try:
            job = job_of(arguments)
        except ParamserverError as error:
            raise type(error)(f"{name}: {error}") from None
        model = arguments["model"]
        if not isinstance(model, Job) or "name" not in model.optimizer.model_fields_set:
            defaults[name] = job.task.use, job.optimizer.name
    for name, (use, optimizer) in defaults.items():
        if optimizer != "sgd" and (use, "sgd") in defaults.values():
            methods[name]["optimizer"] = "sgd"


def _cost(runs: Sequence[Trial], is_higher_better: bool) -> tuple[float, float]:
    """Return a sort key: the median time to the target, with the median final score to break ties."""
    score = median(run.score for run in runs)
    return median(run.seconds for run in runs), -score if is_higher_better else score


def _progress_counter(total: int, progress: bool | None) -> Callable[[], None]:
    """Return a function that counts runs, and shows their number if wanted."""
    is_notebook = notebook_progress() is not None
    is_shown = (is_notebook or sys.stderr.isatty()) if progress is None else progress
    numbers = count(1)

    def after_run() -> None:
        number = next(numbers)
        if is_shown:
            # Use stdout in notebooks, which show stderr in red.
            file = sys.stdout if is_notebook else sys.stderr
            print(f"\r{number} of {total} runs", end="\n" if number == total else "", file=file, flush=True)

    return after_run
