"""Refuses calls that ε would not cover: those that score on private rows, or train on them again."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.models.files.saved_files import JOB_FILE
from paramserver.wire.errors import JobError, RequestError
from paramserver.wire.job.privacy import SCORES_PRIVATE_ROWS

#: For each privately trained tensor that this process produced or loaded: its digest and its run directory, if any.
_run_by_tensor_digest: dict[bytes, Path | None] = {}


def check_separate(privacy: object, source: object, **scored: object) -> None:
    """Raise a `JobError` if a private job would be scored on `source` itself, or on a share held out from it."""

    def features(data: object) -> object:
        return data[0] if isinstance(data, tuple) and data else data

    for key, data in scored.items():
        if privacy is not None and data is not None and (isinstance(data, Real) or features(data) is features(source)):
            raise JobError(SCORES_PRIVATE_ROWS.format(key=key))


def refuse_repeats(privacy: object, action: str) -> None:
    """Raise a `RequestError` if a job has a `privacy` section. `action` names the call that would train it again."""
    if privacy is not None:
        raise RequestError(
            f"{action} cannot be combined with privacy: it repeats the training, and ε covers only one run. Try it on "
            "public data, without privacy"
        )


class PrivateCall:
    """One call of `train`. It does nothing unless the settings have `privacy`.

    Parameters are recognised by their values. So a copy of a trained module is refused too, but a reset module is not.

    Args:
        settings: the arguments of the call.
        initial: the trainable parameters before the call.

    Raises:
        RequestError: if a parameter comes from a private run, and the call does not continue that run.
    """

    def __init__(self, settings: Mapping[str, Any], initial: Iterable[Any]) -> None:
        self._is_private = settings.get("privacy") is not None
        self._run = _directory(settings.get("run"))
        self._initial = _digests(initial) if self._is_private else set()
        earlier_runs = {_run_by_tensor_digest[digest] for digest in self._initial & _run_by_tensor_digest.keys()}
        if earlier_runs and not (
            self._run is not None and earlier_runs == {self._run} and (self._run / JOB_FILE).exists()
        ):
            raise RequestError(
                "these parameters were already trained with privacy, and the ε of this call would not cover the "
                "earlier one. Start from new parameters and train all epochs in one call, or give every call the same "
                "`run` directory and the total number of epochs so far"
            )

    def record(self, final: Iterable[Any]) -> None:
        """Remember the parameters that the call has changed."""
        if self._is_private:
            _run_by_tensor_digest.update(dict.fromkeys(_digests(final) - self._initial, self._run))


def remember(parameters: Iterable[Any], run: str | Path | None) -> None:
    """Remember parameters that were loaded from a private run."""
    for digest in _digests(parameters):
        _run_by_tensor_digest.setdefault(digest, _directory(run))


def _directory(run: str | Path | None) -> Path | None:
    return Path(run).resolve() if run else None


def _digests(tensors: Iterable[Any]) -> set[bytes]:
    # Skip all-zero tensors: they contain no noise, and many freshly initialised models have one.
    return {hashlib.sha256(each.tobytes()).digest() for each in map(np.asarray, tensors) if each.any()}
