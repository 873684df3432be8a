"""Adds up the scores of blocks of rows, in bounded memory."""

from __future__ import annotations

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.scores import Ranking, Scores, exact_auc, nonzero_dict
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.statistics.score_sums import LAST_BIN, add_sums, area_under_curve, bins_of, scores_from

#: The area under the curve is exact for up to this many rows, and for a single block of any size.
EXACT_AUC_ROWS = 1_000_000


class ScoreTotal:
    """The loss and the scores of all blocks so far. Rounding depends on the blocks and their order.

    A model's custom scores cannot be added, so they are left out unless there is only one block; see
    `has_custom_scores`.
    """

    def __init__(self) -> None:
        self._blocks = 0
        self._rows = 0
        #: All sums except the histograms.
        self._sums = pb.ScoreSums()
        self._custom: dict[str, float] = {}
        #: Each ranked row is either here or in `_histograms`.
        self._rankings: list[Ranking] = []
        #: None while the area under the curve is exact.
        self._histograms: _Histograms | None = None

    def add(self, loss: float, scores: Scores, batch: Batch) -> None:
        """Add the mean loss and the scores of a block, as `evaluate` returns them."""
        self._blocks += 1
        self._rows += batch.n
        self._sums = add_sums([self._sums, scores.sums_with_loss(loss, batch)])
        self._custom = scores.custom if self._blocks == 1 else {}
        if scores.ranking is None:
            return
        self._rankings.append(scores.ranking)
        if self._rows > EXACT_AUC_ROWS and self._blocks > 1:
            self._histograms = self._histograms or _Histograms()
            self._histograms.add(self._rankings)
            self._rankings.clear()

    def result(self) -> tuple[float, dict[str, float]]:
        """Return the mean loss and the other scores."""
        auc = exact_auc(self._rankings) if self._histograms is None else self._histograms.auc()
        loss, scores = scores_from(self._sums, auc)
        return loss, scores | self._custom

    @property
    def auc_error(self) -> float:
        """An upper bound on the error of the area under the curve in `result`."""
        return 0.0 if self._histograms is None else self._histograms.error_bound()

    def sums(self) -> pb.ScoreSums:
        """Return the sums, which `combined_scores` combines with those of other processes."""
        histograms = self._histograms or _Histograms()
        histograms.add(self._rankings)
        exact = exact_auc(self._rankings)
        binned = histograms.auc()
        bins = np.arange(-LAST_BIN, LAST_BIN + 1)
        sums = pb.ScoreSums(
            positives=nonzero_dict(bins, histograms.positives),
            negatives=nonzero_dict(bins, histograms.negatives),
            auc_error=self.auc_error if exact is None or binned is None else abs(binned - exact),
        )
        sums.MergeFrom(self._sums)
        return sums


class _Histograms:
    """The weight of each class in each bin of `bins_of`, and the range of the probabilities there."""

    def __init__(self) -> None:
        size = 2 * LAST_BIN + 1
        self.positives = np.zeros(size)
        self.negatives = np.zeros(size)
        self._lowest = np.ones(size)
        self._highest = np.zeros(size)

    def add(self, rankings: list[Ranking]) -> None:
        for ranking in rankings:
            probabilities = ranking.probabilities.astype(np.float64)
            bins = bins_of(probabilities) + LAST_BIN
            ranking.add_weights(bins, self.positives, self.negatives)
            np.fmin.at(self._lowest, bins, probabilities)
            np.fmax.at(self._highest, bins, probabilities)

    def auc(self) -> float | None:
        return area_under_curve(self.positives, self.negatives)

    def error_bound(self) -> float:
        # A pair in one bin counts half. That is off by a half at most, and exact if the probabilities are equal.
        unordered_pairs = (self.positives * self.negatives)[self._lowest < self._highest].sum()
        if not unordered_pairs:
            return 0.0
        return float(unordered_pairs / (2 * self.positives.sum() * self.negatives.sum()))
