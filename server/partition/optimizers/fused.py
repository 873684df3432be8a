"""SGD with momentum and Adam in one pass over memory, compiled by numba (the extra `fast`).

numpy needs one pass over the block for each operation; here every element is read and written once. The operations on
an element and their order are those of `sgd` and `adam`, in the same dtype and without fastmath, so the bits are the
same.

SGD also sums and scales the last two gradients in the same pass. Adam does not: with that many vectors, the compiler
would stop checking them for overlap and would not use SIMD.

A kernel either updates θ and the state `in_place`, or gives the `Optimizer.preview` of a `base`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.server.partition.optimizers.elementwise import adam, bias_correction, sgd
from paramserver.server.partition.optimizers.optimizer import Array, Optimizer, State, StepInfo
from paramserver.wire.tensors.kernels import compiled
from paramserver.wire.tensors.layout import is_finite


def fused_momentum(momentum: float, nesterov: bool, weight_decay: float) -> Optimizer:
    """Return `sgd` with momentum above 0, in one pass; `init` compiles the kernel."""
    unfused = sgd(momentum, nesterov, weight_decay)
    kernel = partial(_momentum_kernel, nesterov, weight_decay != 0)

    def init(size: int, dtype: npt.DTypeLike) -> State:
        for adds in (False, True):
            kernel(adds, np.dtype(dtype))
        return unfused.init(size, dtype)

    def run(theta: Array, base: Array, terms: Sequence[Array], scale: float, state: State, step: StepInfo) -> None:
        scalar = theta.dtype.type
        kernel(len(terms) == 2, theta.dtype)(
            theta,
            base,
            base is theta,
            terms[0],
            terms[-1],
            scalar(scale),
            state.velocity,
            scalar(momentum),
            scalar(weight_decay),
            scalar(step.learning_rate),
        )

    return Optimizer(
        init,
        lambda theta, gradient, state, step, _: run(theta, theta, [gradient], 1.0, state, step),
        scratch_rows=0,
        update_by_terms=lambda theta, terms, scale, state, step, _: run(theta, theta, terms, scale, state, step),
        preview=lambda theta, base, gradient, scale, state, step: run(theta, base, [gradient], scale, state, step),
        is_compiled=True,
    )


def fused_adam(beta1: float, beta2: float, epsilon: float, weight_decay: float, decoupled: bool) -> Optimizer:
    """Return `adam`, in one pass; `init` compiles the kernel."""
    unfused = adam(beta1, beta2, epsilon, weight_decay, decoupled)
    kernel = partial(_adam_kernel, weight_decay != 0 and not decoupled, weight_decay != 0 and decoupled)

    def init(size: int, dtype: npt.DTypeLike) -> State:
        kernel(np.dtype(dtype))
        return unfused.init(size, dtype)

    def run(theta: Array, base: Array, gradient: Array, scale: float, state: State, step: StepInfo) -> None:
        scalar = theta.dtype.type
        rate, corrected_epsilon = bias_correction(step, beta1, beta2, epsilon)
        kernel(theta.dtype)(
            theta,
            base,
            base is theta,
            gradient,
            scalar(scale),
            state.mean,
            state.square,
            scalar(beta1),
            scalar(1.0 - beta1),
            scalar(beta2),
            scalar(1.0 - beta2),
            scalar(corrected_epsilon),
            scalar(rate),
            scalar(1.0 - step.learning_rate * weight_decay if decoupled else weight_decay),
        )

    return Optimizer(
        init,
        lambda theta, gradient, state, step, _: run(theta, theta, gradient, 1.0, state, step),
        scratch_rows=0,
        preview=run,
        is_compiled=True,
    )


def finite_check(dtype: np.dtype[Any]) -> Callable[[Array], bool]:
    """Return a compiled `wire.tensors.layout.is_finite`.

    It reads four parts of the array at once. That saves a third of the time on values just written by another core.
    """
    return partial(is_finite, squares=_squares_kernel(dtype))


@lru_cache
def _squares_kernel(dtype: np.dtype[Any]) -> Callable[[Array], float]:
    import numba  # an extra, and slow to import

    scalar = numba.from_dtype(dtype)
    zero = dtype.type(0)

    def kernel(values: Array) -> Any:
        quarter = values.size // 4
        first = second = third = fourth = zero
        for i in range(quarter):
            first += values[i] * values[i]
            second += values[i + quarter] * values[i + quarter]
            third += values[i + 2 * quarter] * values[i + 2 * quarter]
            fourth += values[i + 3 * quarter] * values[i + 3 * quarter]
        for i in range(4 * quarter, values.size):
            first += values[i] * values[i]
        return first + second + third + fourth

    # `reassoc` allows SIMD. A NaN or an infinity makes the sum non-finite in any order.
    return compiled(kernel, _read_only_type(scalar), fastmath={"reassoc"})


def _read_only_type(scalar: Any) -> Any:
    """Return the most general array type: read-only and unaligned, like messages. Any other array fits it too."""
    import numba  # an extra, and slow to import

    return numba.types.Array(scalar, 1, "C", readonly=True, aligned=False)


@lru_cache
def _momentum_kernel(nesterov: bool, decay: bool, adds: bool, dtype: np.dtype[Any]) -> Callable[..., None]:
    import numba  # an extra, and slow to import

    def kernel(
        theta: Array,
        base: Array,
        in_place: bool,
        first: Array,
        second: Array,
        scale: Any,
        velocity: Array,
        momentum: Any,
        weight_decay: Any,
        rate: Any,
    ) -> None:
        for i in range(theta.size):
            w = theta[i] if in_place else base[i]
            g = first[i]
            if adds:
                g = g + second[i]
            g = g * scale
            if decay:
                g = g + w * weight_decay
            v = velocity[i] * momentum + g
            if in_place:
                velocity[i] = v
            if nesterov:
                theta[i] = w - (g + v * momentum) * rate
            else:
                theta[i] = w - v * rate

    scalar = numba.from_dtype(dtype)
    writable = numba.types.Array(scalar, 1, "C")
    read_only = _read_only_type(scalar)
    return compiled(kernel, writable, read_only, numba.boolean, read_only, read_only, scalar, writable, *[scalar] * 3)


@lru_cache
def _adam_kernel(coupled: bool, decoupled: bool, dtype: np.dtype[Any]) -> Callable[..., None]:
    import numba  # an extra, and slow to import

    def kernel(
        theta: Array,
        base: Array,
        in_place: bool,
        gradient: Array,
        scale: Any,
        mean: Array,
        square: Array,
        beta1: Any,
        one_minus_beta1: Any,
        beta2: Any,
        one_minus_beta2: Any,
        epsilon: Any,
        rate: Any,
        decay: Any,
    ) -> None:
        for i in range(theta.size):
            w = theta[i] if in_place else base[i]
            g = gradient[i] * scale
            if coupled:
                g = g + w * decay
            v = square[i] * beta2 + g * g * one_minus_beta2
            m = mean[i] * beta1 + g * one_minus_beta1
            if in_place:
                square[i] = v
                mean[i] = m
            if decoupled:
                w = w * decay
            theta[i] = w - m / (np.sqrt(v) + epsilon) * rate

    scalar = numba.from_dtype(dtype)
    writable = numba.types.Array(scalar, 1, "C")
    read_only = _read_only_type(scalar)
    return compiled(kernel, writable, read_only, numba.boolean, read_only, scalar, writable, writable, *[scalar] * 7)
