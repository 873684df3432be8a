"""The score that decides which parameters are the best, as `stop.watch` names it."""

from __future__ import annotations

from typing import NamedTuple, Self

#: The scores that paramserver computes, and whether higher is better.
BUILT_IN_SCORES = {
    "loss": False,
    "accuracy": True,
    "balanced_accuracy": True,
    "auc": True,
    "log_loss": False,
    "d2": True,
    "r2": True,
    "rmse": False,
    "poisson_deviance": False,
}


class Watched(NamedTuple):
    """The name of a score, and whether higher is better."""

    name: str
    is_higher_better: bool

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the score for a name of `BUILT_IN_SCORES`, or for `max NAME` or `min NAME`.

        Raises:
            ValueError: if the text does not tell whether higher or lower is better.
        """
        direction, _, name = text.partition(" ")
        if direction in ("max", "min") and name.strip():
            return cls(name.strip(), direction == "max")
        if text not in BUILT_IN_SCORES:
            raise ValueError(
                f"{text!r} is no built-in score. Allowed: {', '.join(BUILT_IN_SCORES)}; for a score of your own model, "
                f"say which values are better: 'max {text}' or 'min {text}'"
            )
        return cls(text, BUILT_IN_SCORES[text])

    def value(self, loss: float, metrics: dict[str, float]) -> float | None:
        """Return the watched score of a validation, negated if higher is better; None if it has no such score."""
        score = ({"loss": loss} | metrics).get(self.name)
        if score is None:
            return None
        return -score if self.is_higher_better else score
