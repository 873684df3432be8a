"""Computes ε for a private training run with Google's `dp-accounting`, from the `privacy` extra."""

from __future__ import annotations

import logging
import math
from bisect import bisect_left
from dataclasses import dataclass, field
from functools import lru_cache
from importlib.util import find_spec

from paramserver.wire.errors import RequestError
from paramserver.wire.job.length import total_steps
from paramserver.wire.job.privacy import expected_batch_size
from paramserver.wire.job.schema import Job

NEIGHBOURS = "one row is used or ignored; the number of rows, the columns and the classes count as public"
NOT_COVERED = (
    "the server, the workers and anyone with their key or files; validation and test data; preprocessing, tuning and "
    "other runs on the same rows; floating-point and timing attacks"
)


@dataclass(frozen=True)
class Privacy:
    """The (ε, δ)-differential privacy of a model, see docs/privacy.md.

    Attributes:
        epsilon: an upper bound on ε for all planned steps. It also holds if training stops earlier.
        delta: the δ of the job.
        noise: the noise multiplier.
        clip: the maximum norm of the gradient of one row.
        sampling_rate: the probability that a row is in a step.
        steps: the number of planned steps.
        neighbours: the definition of neighbouring datasets, which are hard to tell apart from the model.
        not_covered: what ε says nothing about.
    """

    epsilon: float
    delta: float
    noise: float
    clip: float
    sampling_rate: float
    steps: int
    neighbours: str = field(default=NEIGHBOURS, repr=False)
    not_covered: str = field(default=NOT_COVERED, repr=False)

    @property
    def bound(self) -> str:
        """ε and δ as text, with ε rounded up."""
        return f"ε = {math.ceil(100 * self.epsilon) / 100:.2f}, δ = {self.delta:g}"

    def __str__(self) -> str:
        return "\n".join(describe_guarantee(self))


def describe_guarantee(privacy: Privacy) -> list[str]:
    """Describe a guarantee: its bound, its neighbouring data sets, and what it does not cover."""
    return [
        f"{privacy.bound} for {privacy.steps} steps",
        f"neighbours: {privacy.neighbours}",
        f"not covered: {privacy.not_covered}",
    ]


def privacy_of(job: Job, rows: int) -> Privacy | None:
    """Return the guarantee of a job on this number of rows; None if it is not private, or `rows` is still 0."""
    if (settings := job.privacy) is None or not rows:
        return None
    rate = expected_batch_size(job.data.batch_size, rows) / rows
    steps = total_steps(job, [rows])
    return Privacy(
        compute_epsilon(rate, settings.noise, steps, settings.delta),
        settings.delta,
        settings.noise,
        settings.clip,
        rate,
        steps,
    )


def noise_for(epsilon: float, *, rows: int, batch_size: int, epochs: float, delta: float = 1e-5) -> float:
    """Return the smallest `privacy.noise`, to two decimals, that keeps a training run within `epsilon`.

    Pass the same `batch_size`, `epochs` and `delta` to `train`. `rows` is the number of training rows.

    Example:
        >>> import paramserver as ps
        >>> round(ps.noise_for(1.0, rows=1000, batch_size=1000, epochs=10), 1)
        11.8

    Raises:
        RequestError: if an argument is out of range, or no allowed noise is enough.
    """
    if not (epsilon > 0 and rows > 0):
        raise RequestError(f"epsilon is {epsilon} and rows is {rows}; both must be above 0")
    data = {"source": "any", "shards": 1, "batch_size": batch_size}
    sections = {"task": {"use": "any"}, "data": data, "train": {"epochs": epochs}}

    def is_enough(hundredths: int) -> bool:
        job = Job.from_dict(sections | {"privacy": {"noise": hundredths / 100, "delta": delta}}, "noise_for()")
        privacy = privacy_of(job, rows)
        return privacy is not None and privacy.epsilon <= epsilon

    choices = range(10, 100_001)
    if not is_enough(choices[-1]):
        raise RequestError(f"no noise up to 1000 gives epsilon = {epsilon:g}: train for fewer epochs, or allow more")
    return choices[bisect_left(choices, True, key=is_enough)] / 100


@lru_cache
def compute_epsilon(rate: float, noise: float, steps: int, delta: float) -> float:
    """Return an upper bound on ε for `steps` Gaussian mechanisms on Poisson samples.

    The first bound is that of Rényi differential privacy (Mironov, Talwar and Zhang 2019). The privacy loss
    distribution (Doroshenko et al., "Connect the Dots", 2022) is used if it gives a lower one.
    """
    check_accountant()
    import dp_accounting as dp

    event = dp.SelfComposedDpEvent(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(noise)), steps)
    # Silence the library's warnings about skipped Rényi orders. Skipping an order only loosens the bound.
    library = logging.getLogger("absl")
    level = library.level
    library.setLevel(logging.ERROR)
    try:
        renyi = float(dp.rdp.RdpAccountant().compose(event).get_epsilon(delta))
    finally:
        library.setLevel(level)
    # Skip the second bound for extreme values: it could take minutes or hours, and every `status` call computes it.
    if renyi > 100 or steps > 10**6 or delta > 0.5:
        return renyi
    # Coarsen the grid if ε is large or the noise is small, where a fine grid takes minutes. Any grid gives a valid
    # upper bound.
    accountant = dp.pld.PLDAccountant(value_discretization_interval=max(1e-5, 2e-4 * renyi, 1e-4 / noise**2))
    return min(renyi, float(accountant.compose(event).get_epsilon(delta)))


def check_accountant() -> None:
    """Raise a `RequestError` if ε cannot be computed on this machine."""
    if find_spec("dp_accounting") is None:
        raise RequestError("computing ε needs dp-accounting, which is missing: pip install 'paramserver[privacy]'")
