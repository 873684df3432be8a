"""How often each kind of fault may occur."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tests.sweep.jobs.verdicts import MAX_STEPS, Verdict


class Limit(NamedTuple):
    title: str
    #: The faults and outcomes that count.
    kinds: set[str]
    percent: int

    def applies_to(self, verdict: Verdict) -> bool:
        return any(name.partition(":")[0] in self.kinds for name in (verdict.outcome, *verdict.faults))


LIMITS = [
    Limit("a reported number is untrue, or a traceback comes from inside", {"number", "crash"}, 0),
    Limit("diverges at a rate that we chose", {"diverged"}, 0),
    Limit("a poor model without a warning", {"poor", "overfit"}, 1),
    Limit("a good model with a warning about its quality", {"alarm"}, 2),
    Limit("refused", {"refused"}, 8),
    Limit("fails in another way, or two ways to a model disagree", {"failed", "differs", "resume"}, 0),
]


def report(verdicts: Sequence[Verdict]) -> bool:
    """Print the rates, and return whether all are within their limits."""
    judged = [verdict for verdict in verdicts if verdict.outcome != "too long"]
    print(f"judged: {len(judged)}; not judged, with over {MAX_STEPS:,} steps: {len(verdicts) - len(judged)}")
    if not judged:
        return False
    has_passed = True
    for limit in LIMITS:
        count = sum(limit.applies_to(verdict) for verdict in judged)
        percent = 100 * count / len(judged)
        line = f"{limit.title:62}{count:5}{percent:7.1f} %   at most {limit.percent} %"
        if percent > limit.percent:
            has_passed = False
            line += "   TOO MANY"
        print(line)
    return has_passed
