"""Full-batch L-BFGS: each round supplies the loss and the gradient at θ, and the optimizer chooses the next θ.

A trial of the line search is a round like any other, and costs as much. So every point that lowers the loss is accepted
at once, and the search continues from there. All numbers are float64, whatever the dtype of θ.
"""

from __future__ import annotations

import math
from functools import partial
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from paramserver.server.partition.optimizers.optimizer import Array, Optimizer, StepInfo
from paramserver.wire.job.states import Ending

#: Number of stored pairs (change of θ, change of the gradient). Together they take 320 bytes per element of θ.
HISTORY_SIZE = 20

#: A search has converged after this many consecutive flat steps, if its gradient is small.
PATIENCE = 3
#: If the gradient is not small, the search restarts after this many consecutive flat steps.
MAX_FLAT_STEPS = 40
#: A step is flat if its relative decrease of the loss is below this.
LOSS_TOLERANCE = 1e-8

#: Relative norm of the gradient at which a search need not wait for flat steps, see `_converged_norm`.
GRADIENT_TOLERANCE = 1e-8

#: A gradient is small if no single parameter can lower the loss by more than this fraction, after 0, 1, 2, … futile
#: restarts. The first limits are strict, because correlated parameters can gain far more together. A search that has
#: the model's curvature is well scaled from the start, and always uses the last limit.
GAIN_TOLERANCES = (1e-11, 1e-11, 1e-9, 1e-7, 1e-5)
MAX_RESTARTS = len(GAIN_TOLERANCES) - 1
#: A restart is futile if the relative decrease of the loss until the next one is below this.
RESTART_TOLERANCE = 1e-4

#: A search that would end below this share of its first loss begins afresh, unless the loss is almost 0.
OUTDATED_LOSS_SHARE = 1e-6
EXACT_FIT_LOSS = 1e-6

#: A relative error of θ below this counts as rounding. Direct solvers leave errors of this size.
MIN_THETA_ERROR = 1e-13

#: If a trial raises the loss by more than this factor, its curvature counts less: it may be far higher than at θ.
MAX_OVERSHOOT = 1000
#: A step reveals its full curvature only if that changes the loss by this fraction. Over a shorter step, a noisy
#: gradient would look like a huge curvature.
MIN_CURVATURE_EFFECT = 0.1

#: Curvatures that differ by less than this factor count as equal. Scaling by them would mix the directions that matter
#: with directions that affect only the penalty, which converge slowly.
EQUAL_CURVATURE_RATIO = 100

#: The loss must fall by at least this fraction of the decrease that the slope predicts (Armijo's condition).
ARMIJO_FRACTION = 1e-4

#: The next step keeps the direction if the slope is still steeper than this fraction of the slope before the step.
STEEP_SLOPE_FRACTION = 0.5

#: The rounding error of a mean loss, in units in the last place. It matters only where the loss hardly changes.
ROUNDING_ULPS = 8

#: Maximum number of trials in one direction.
MAX_TRIALS = 20


class SearchProgress(NamedTuple):
    """The scalars of the state. All are floats, so that they fit in one array."""

    #: Number of rounds so far, each with one loss and one gradient.
    rounds: float = 0.0
    #: The loss at `point`, and its slope in the search direction.
    loss: float = 0.0
    slope: float = 0.0
    #: The present θ is `point + length · direction`; 0: the search is over.
    length: float = 0.0
    #: Trials from `point` that did not lower the loss.
    failed: float = 0.0
    #: 1 if the last step had the same direction.
    continues: float = 0.0
    #: Number of pairs written to the memory; beyond `HISTORY_SIZE`, the oldest are overwritten.
    pairs: float = 0.0
    #: Steps in a row that hardly lowered the loss. Beyond `PATIENCE`, failed trials count too.
    flat: float = 0.0
    #: Absolute value of the first loss, and norm of the first gradient; 0 until there is one.
    first_loss: float = 0.0
    first_norm: float = 0.0
    #: 1 if the minimum was found.
    has_converged: float = 0.0
    #: 1 if the model has supplied its curvature.
    has_curvature: float = 0.0
    #: Number of futile restarts in a row, and the loss at the last one.
    restarts: float = 0.0
    restart_loss: float = 0.0


class LbfgsState(NamedTuple):
    """The state of a search: float64 vectors whose lengths are multiples of θ's, and the fields of `SearchProgress`."""

    #: The best θ so far, and the gradient there.
    point: Array
    gradient: Array
    direction: Array
    #: 1 / curvature of each parameter, or 1.
    scale: Array
    #: The highest curvature of each parameter that the search has seen; 0 if it has seen none.
    curvature: Array
    #: The latest changes of θ and of the gradient, both divided by the square root of their dot product.
    steps: Array
    changes: Array
    progress: Array


def lbfgs(has_curvature: bool) -> Optimizer:
    """Return L-BFGS with a line search on the loss, for smooth losses over all rows.

        d = −H·g                            H: the inverse curvature, from the last `HISTORY_SIZE` changes
        θ ← θ + t·d                         t = 1, and less if the loss does not fall

    With `has_curvature`, the first round supplies the Hessian's diagonal instead of a gradient, to initialise H.

    If the loss stops falling while the gradient is not small, the search restarts a few times before it gives up.

    Source: Liu & Nocedal, "On the limited memory BFGS method for large scale optimization", 1989; Nocedal & Wright,
    "Numerical Optimization", 2006, algorithm 7.4. Where the loss changes by rounding errors only, its slope decides, as
    in Hager & Zhang, "A new conjugate gradient method with guaranteed descent and an efficient line search", 2005.

    Warning: it needs the exact loss and gradient of all rows, and a loss without kinks. In float32 it stops before the
    minimum if features are nearly dependent.
    """
    return Optimizer(_init, partial(_update, has_curvature), scratch_rows=0, needs_whole_gradient=True)


def _init(size: int, _dtype: npt.DTypeLike) -> LbfgsState:
    zeros = map(
        np.zeros, (size, size, size, size, size, HISTORY_SIZE * size, HISTORY_SIZE * size, len(SearchProgress._fields))
    )
    state = LbfgsState(*zeros)
    state.scale[:] = 1
    return state


def outcome(state: LbfgsState) -> Ending | None:
    """Return why the search has ended, or None if it continues. When it ends, θ is the best point found."""
    search = SearchProgress(*state.progress.tolist())
    if search.length or not search.rounds:
        return None
    steps = "1 step" if search.rounds == 1 else f"{search.rounds:.0f} steps"
    if search.has_converged:
        return Ending("converged", f"converged after {steps} of lbfgs")
    return Ending("stalled", f"stopped after {steps}, because the search made little progress")


def _update(
    has_curvature: bool, theta: Array, gradient: Array, state: LbfgsState, step: StepInfo, _scratch: Array
) -> None:
    search = SearchProgress(*state.progress.tolist())
    search = search._replace(rounds=search.rounds + 1)
    trial_point = theta.astype(np.float64)
    slopes = gradient.astype(np.float64)
    loss = step.loss
    precision = ROUNDING_ULPS * float(np.finfo(theta.dtype).eps)
    # A trial step that overshot may give huge or non-finite values.
    with np.errstate(over="ignore", invalid="ignore"):
        slope = _dot(state.direction, slopes)
        if search.first_norm:
            _record_curvature(state, search, trial_point - state.point, slopes - state.gradient, loss)
        if has_curvature and search.rounds == 1:
            state.point[:] = trial_point
            state.curvature[:] = np.maximum(slopes, 0)
            _set_scale(state)
            # The next round is at the same θ.
            search = search._replace(length=1.0, has_curvature=1.0)
        elif not search.first_norm:
            state.point[:] = trial_point
            state.gradient[:] = slopes
            search = search._replace(loss=loss, first_loss=abs(loss), first_norm=_norm(slopes))
            if search.first_norm:
                search = _choose_direction(state, search)
            else:
                search = search._replace(length=0.0, has_converged=1.0)
        elif _has_sufficient_decrease(search, loss, slope, precision):
            search = _accept(state, search, trial_point, loss, slopes, slope, precision)
        else:
            search = _backtrack(state, search, loss, slope, precision)
        if not search.length and _has_outdated_scales(search):
            state.curvature[:] = 0
            state.scale[:] = 1
            state.direction[:] = 0
            # The next round is at the best θ, and counts as the first.
            search = SearchProgress(rounds=search.rounds, length=1.0)
    state.progress[:] = search
    with np.errstate(over="ignore"):
        theta[:] = trial(state)


def _has_outdated_scales(search: SearchProgress) -> bool:
    """Return whether the first loss was so high that any gradient looks small, as with an exponential loss."""
    return not search.has_curvature and EXACT_FIT_LOSS < abs(search.loss) < OUTDATED_LOSS_SHARE * search.first_loss


def trial(state: LbfgsState) -> Array:
    """Return the θ that the search tries next, in float64."""
    with np.errstate(over="ignore", invalid="ignore"):
        point: Array = state.point + SearchProgress(*state.progress.tolist()).length * state.direction
    return point


def _set_scale(state: LbfgsState) -> None:
    """Scale each parameter by its inverse curvature. An all-zero feature may have none; its weight stays as it is."""
    curvature = state.curvature
    is_curved = curvature > np.finfo(np.float64).tiny
    if is_curved.any() and curvature.max() > EQUAL_CURVATURE_RATIO * curvature[is_curved].min():
        np.divide(1, curvature, out=state.scale, where=is_curved)


def _record_curvature(state: LbfgsState, search: SearchProgress, step: Array, change: Array, loss: float) -> None:
    """Update the curvature of each parameter from a change of θ and of the gradient.

    For a convex loss, change² / (step · change) is at most the Hessian's diagonal, by the Cauchy-Schwarz inequality.
    """
    along_step = _dot(step, change)
    if not along_step > 0 or not math.isfinite(loss):
        return
    curvature = change**2 / max(along_step, MIN_CURVATURE_EFFECT * abs(search.loss))
    if loss > MAX_OVERSHOOT * abs(search.loss):
        curvature *= MAX_OVERSHOOT * abs(search.loss) / loss
    np.maximum(state.curvature, curvature, out=state.curvature, where=np.isfinite(curvature))


def _has_small_gradient(state: LbfgsState, search: SearchProgress, precision: float) -> bool:
    """Return whether no single parameter can lower the loss noticeably.

    One parameter can lower the loss by gradient² / (2 · curvature), whatever the units of the features.
    """
    tolerance = GAIN_TOLERANCES[-1 if search.has_curvature else int(search.restarts)]
    loss_from_rounding = max(precision, MIN_THETA_ERROR) ** 2 * _dot(state.curvature, state.point**2)
    gain = tolerance * abs(search.loss) + loss_from_rounding
    return bool(np.all(state.gradient**2 <= 2 * gain * state.curvature))


def _restart_or_end(state: LbfgsState, search: SearchProgress, precision: float) -> SearchProgress:
    """Restart a search that is stuck, with each parameter scaled by its curvature. End it if that has not helped."""
    if search.restart_loss - search.loss > RESTART_TOLERANCE * abs(search.loss):
        search = search._replace(restarts=0.0)
    if _has_small_gradient(state, search, precision):
        return search._replace(length=0.0, has_converged=1.0)
    # Without any curvature, as with a reversed gradient, a second restart would repeat the first.
    if search.restarts >= (MAX_RESTARTS if state.curvature.any() else 1):
        return search._replace(length=0.0)
    _set_scale(state)
    search = search._replace(pairs=0.0, flat=0.0, restarts=search.restarts + 1, restart_loss=search.loss)
    search = _choose_direction(state, search)
    # At an exact fit, the usual trial is too short to change θ, and would reveal no curvature.
    shortest = precision * _norm(state.point) / _norm(state.direction)
    return search._replace(length=max(search.length, shortest))


def _rounding_error(search: SearchProgress, loss: float, precision: float) -> float:
    """Estimate the rounding error of a loss.

    For a squared loss that has become tiny, the squared rounding errors of the labels dominate.
    """
    return precision * abs(loss) + precision**2 * search.first_loss


def _has_sufficient_decrease(search: SearchProgress, loss: float, slope: float, precision: float) -> bool:
    """Return whether the loss has fallen by enough of the decrease that its slope predicted."""
    if not loss <= search.loss + ARMIJO_FRACTION * search.length * search.slope + _rounding_error(
        search, search.loss, precision
    ):
        return False
    return loss < search.loss or slope <= -0.8 * search.slope


def _backtrack(
    state: LbfgsState, search: SearchProgress, loss: float, slope: float, precision: float
) -> SearchProgress:
    """Shorten a step that overshot, or abandon its direction."""
    search = search._replace(failed=search.failed + 1)
    if search.flat >= PATIENCE:
        search = search._replace(flat=search.flat + 1)
    if search.failed == MAX_TRIALS or -search.length * search.slope <= _rounding_error(search, search.loss, precision):
        if not search.pairs:
            return _restart_or_end(state, search, precision)
        # Discard the stored pairs, which may be misleading, and retry.
        return _choose_direction(state, search._replace(pairs=0.0))
    factor = 0.5
    if not math.isfinite(loss):
        factor = 0.1
    elif slope > search.slope:
        # Step to where the slope would be 0 if it changed linearly, as it does for a squared loss.
        factor = min(max(search.slope / (search.slope - slope), 0.01), 0.5)
    return search._replace(length=search.length * factor)


def _accept(
    state: LbfgsState,
    search: SearchProgress,
    trial_point: Array,
    loss: float,
    gradient: Array,
    slope: float,
    precision: float,
) -> SearchProgress:
    """Accept a better point, and choose the next one."""
    pairs = _store_pair(state, search, trial_point - state.point, gradient - state.gradient)
    state.point[:] = trial_point
    state.gradient[:] = gradient
    error = _rounding_error(search, loss, precision)
    flat = search.flat + 1 if search.loss - loss <= max(LOSS_TOLERANCE * abs(loss), error / ROUNDING_ULPS) else 0.0
    before = search
    search = search._replace(loss=loss, pairs=pairs, flat=flat)
    has_slowed = flat >= PATIENCE or _norm(gradient) <= _converged_norm(search)
    if abs(loss) <= error or (has_slowed and _has_small_gradient(state, search, precision)):
        return search._replace(length=0.0, has_converged=1.0)
    # The first restart comes early, because scaling the parameters often helps.
    if flat >= (MAX_FLAT_STEPS if search.restarts or search.has_curvature else PATIENCE):
        return _restart_or_end(state, search, precision)
    if before.slope < slope < STEEP_SLOPE_FRACTION * before.slope:
        # Continue to where the slope would be 0 if it changed linearly.
        factor = min(slope / (before.slope - slope), 100.0)
        return search._replace(length=search.length * factor, slope=slope, failed=0.0, continues=1.0)
    return _choose_direction(state, search)


def _converged_norm(search: SearchProgress) -> float:
    """Return the gradient norm at which a search may have converged.

    The bound shrinks with the square root of the loss, as the gradient of a squared loss does. A fixed fraction of the
    first gradient would stop too early if the labels are far from 0, because the intercept dominates that gradient.
    """
    share = min(1.0, abs(search.loss) / search.first_loss) if search.first_loss else 1.0
    return GRADIENT_TOLERANCE * math.sqrt(share) * search.first_norm


def _store_pair(state: LbfgsState, search: SearchProgress, step: Array, change: Array) -> float:
    """Store a change of θ and of the gradient, and return the new number of pairs."""
    curvature = _dot(step, change)
    if curvature <= 1e-14 * _norm(step) * _norm(change):
        # Skip this pair: the loss is not convex here.
        return search.pairs
    # A second step in the same direction is more informative than the first, and replaces it.
    number = search.pairs - search.continues
    place = _pair_range(state, number)
    state.steps[place] = step / math.sqrt(curvature)
    state.changes[place] = change / math.sqrt(curvature)
    return number + 1


def _choose_direction(state: LbfgsState, search: SearchProgress) -> SearchProgress:
    """Choose the next direction, and the length of the first trial."""
    direction = state.direction
    pairs = int(search.pairs)
    places = [_pair_range(state, number) for number in range(max(0, pairs - HISTORY_SIZE), pairs)]
    factors = []
    np.negative(state.gradient, out=direction)
    for place in reversed(places):
        factors.append(_dot(state.steps[place], direction))
        direction -= factors[-1] * state.changes[place]
    if places:
        newest = state.changes[places[-1]]
        direction *= state.scale / _dot(state.scale * newest, newest)
    else:
        direction *= state.scale
    for place in places:
        direction += (factors.pop() - _dot(state.changes[place], direction)) * state.steps[place]
    slope = _dot(direction, state.gradient)
    # Without stored pairs the scale is unknown, so try the step that would halve the loss at a constant slope.
    length = 1.0 if places else 0.5 * (abs(search.loss) or 1.0) / -slope
    return search._replace(slope=slope, length=length, failed=0.0, continues=0.0)


def _pair_range(state: LbfgsState, number: float) -> slice:
    size = state.point.size
    start = int(number) % HISTORY_SIZE * size
    return slice(start, start + size)


def _dot(a: Array, b: Array) -> float:
    # Not `np.dot`, whose last bits depend on the number of threads.
    return float(np.add.reduce(a * b))


def _norm(vector: Array) -> float:
    return math.sqrt(_dot(vector, vector))
