"""The update of a user's loop: the vector becomes the sum of the round. The workers have the optimizer."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.server.partition.optimizers.optimizer import Array, Optimizer, State, StepInfo, state_with


def _update(theta: Array, gradient: Array, _state: State, _step: StepInfo, _scratch: Array) -> None:
    np.copyto(theta, gradient)


def _update_by_terms(theta: Array, terms: Sequence[Array], _scale: float, _state: State, _step: StepInfo) -> None:
    if len(terms) == 1:
        np.copyto(theta, terms[0])
    else:
        np.add(terms[0], terms[1], out=theta)


#: Needs `train.reduce = "sum"`.
REPLACE = Optimizer(state_with(), _update, scratch_rows=0, update_by_terms=_update_by_terms)
