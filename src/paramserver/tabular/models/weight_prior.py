"""What the models for click data assume about their weights: how large they are, and how they change over time.

**Size.** Each column has a Gaussian prior. At first, all columns share the variance of an example's score equally, so
their number does not matter (Ross, Mineiro and Langford, "Normalized Online Learning", 2013). Then each column's
variance is estimated from how well the earlier examples of its keys predict their later ones (empirical Bayes). A
sparse matrix does not say which features belong together, so it counts as one column.

**Factors.** Ids with large effects of their own often interact strongly too, so the penalty on their factors falls as
their column's variance rises. The penalty stops falling before the factors would fit noise. It never exceeds its
initial value, because some ids matter only through interactions.

**Change.** Between a model and the next one that starts from it, the true weights take a step of a random walk, as in
a Kalman filter. The weights keep their values, but become less certain, so new examples move them further.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

#: The columns of the table `w`. `COUNT` is the number of examples with this key.
WEIGHT, PRECISION, COUNT = range(3)

#: The prior variance of an example's score, until the data gives an estimate.
INITIAL_VARIANCE = 1.5
#: The estimate is noisy, and a column whose variance fell to 0 would never learn again.
MIN_VARIANCE = 0.25
#: The initial prior precision of a factor, as a multiple of that of a weight.
FACTOR_PENALTY = 6.0
#: The default variance of a step of the random walk. Tripling it tracks changes slightly faster, but then days with few
#: rows add noise.
DRIFT = 0.001


def prior_variances(column_memory: NDArray[Any]) -> NDArray[np.float64]:
    """Return for each column the variance that a score would have if all columns were like it, shape (columns,).

    Args:
        column_memory: the sums of `variance_evidence`, shape (columns, 2). Their ratio estimates the variance. The
            second is that estimate's precision, which is its weight in an average with `INITIAL_VARIANCE`.
    """
    covariance, information = column_memory.astype(np.float64).T
    weight = 1 / INITIAL_VARIANCE**2
    estimate = (covariance + weight * INITIAL_VARIANCE) / (information + weight)
    return np.asarray(np.maximum(MIN_VARIANCE, estimate))


def columns_of_keys(places: NDArray[np.int32], keys: int, columns: int) -> NDArray[np.intp]:
    """Return the column of each key of a batch, shape (keys,). With several columns, a row has one entry for each."""
    column_of_key = np.zeros(keys, np.intp)
    if columns > 1:
        column_of_key[places.reshape(-1, columns)] = np.arange(columns)
    return column_of_key


def variance_evidence(
    pulled: NDArray[np.float64], evidence: NDArray[np.float64], prior: NDArray[np.float64], features: float
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return what each key of a batch adds to the covariance and the information of its column, shapes (keys,).

    A key's pulled weight and its examples in the batch are independent estimates of its true weight, so their product
    estimates the variance of the true weights. `share` keeps frequent keys from dominating that estimate.

    Args:
        pulled: the rows of `w` before the batch, shape (keys, 3).
        evidence: the weight that the batch alone suggests times its precision, and that precision, shape (keys, 2).
        prior: the prior precision of each key, shape (keys,).
        features: the mean of ‖x‖², which is the number of columns if all values are 1.
    """
    # Use the initial prior here. With the current one, the estimate would depend on how soon it was first updated, and
    # so on the mode and the shards.
    initial_prior = features / INITIAL_VARIANCE
    share = (initial_prior / (initial_prior + pulled[:, PRECISION])) ** 2
    earlier_evidence = pulled[:, WEIGHT] * (prior + pulled[:, PRECISION])
    covariance = share * evidence[:, WEIGHT] * earlier_evidence / features
    information = share * evidence[:, PRECISION] * pulled[:, PRECISION] / features**2
    return covariance, information


def factor_penalties(
    variances: NDArray[np.float64],
    columns: NDArray[np.intp],
    counts: NDArray[np.int64],
    noise: NDArray[np.float64],
    features: float,
) -> NDArray[np.float64]:
    """Return the prior precision of the factors of each key of a batch, shape (keys,).

    Args:
        variances: the result of `prior_variances`, shape (columns,).
        columns: the column of each key, shape (keys,).
        counts: how often each key occurs in the batch, shape (keys,).
        noise: the typical gradient of each key's factors from label noise, if all others were 1; shape (keys,).
        features: the mean of ‖x‖².
    """
    initial = FACTOR_PENALTY * features / INITIAL_VARIANCE
    by_column = FACTOR_PENALTY * features / np.maximum(variances, INITIAL_VARIANCE)
    # A pair of keys fits noise if the product of their penalties is less than the product of their noise levels. So a
    # key's penalty may fall below its noise level only by the factor by which another column's penalty exceeds that
    # column's noise level. A single column is paired with itself.
    noise_ratios = np.bincount(columns, counts * noise, len(variances)) / max(1, counts.sum() / len(variances))
    noise_ratios /= by_column
    lowest_two = np.sort(noise_ratios)[:2]
    lowest_other = np.where(noise_ratios == lowest_two[0], lowest_two[-1], lowest_two[0])
    floor = noise * np.minimum(1, lowest_other)[columns]
    return np.asarray(np.clip(floor, by_column[columns], initial))


def precision_after_drift(precision: Any, count: Any, drift: float) -> Any:
    """Return the precision of a weight with `count` examples, after `drift` is added to its variance.

    A frequent key keeps a precision of at most 1 / `drift`, and a rare one loses hardly any.
    """
    # The precision exceeds the count only for a feature with large values, whose weight is small and moves less.
    return precision / (1 + drift * np.minimum(precision, count))


def add_drift(drift: float, rows: NDArray[Any]) -> None:
    """Lower the precisions in rows of the table `w`, shape (n, 3), in place."""
    rows[:, PRECISION] = precision_after_drift(rows[:, PRECISION], rows[:, COUNT], drift)
