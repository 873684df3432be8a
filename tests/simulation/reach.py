"""What a set of seeds has exercised. Seeds that pass prove little unless their faults have met a training job."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from tests.simulation.focuses import FAULTS, REQUESTS
from tests.simulation.situations import LIFE_SITUATIONS, RECOVERY_SITUATIONS, SITUATIONS, STORE_SITUATIONS
from tests.simulation.world import World

IN_TRAINING = "have a fault during training"
ONE_OF_SEVERAL = "kill one of several servers during training"
AT_START = "have a fault before the first update"
NO_VERDICT = "have no verdict"

#: The share of ordinary seeds that must reach each of these.
MIN_SHARES = {IN_TRAINING: 0.8, ONE_OF_SEVERAL: 0.1, AT_START: 0.1}
#: The share of seeds without a verdict must stay below this.
NO_VERDICT_LIMIT = 0.01
#: With fewer seeds, the shares depend too much on chance, so they are only reported.
MIN_SEEDS = 300

KINDS = tuple(dict.fromkeys((*FAULTS, *REQUESTS)))


@dataclass
class Reach:
    """Counts over some seeds. Training lasts from a job's first update to its last; see `World.is_training`."""

    seeds: int = 0
    #: The number of seeds for each of `MIN_SHARES` and for `NO_VERDICT`.
    seeds_that: Counter[str] = field(default_factory=Counter)
    #: How often each of `KINDS` has struck during training.
    strikes: Counter[str] = field(default_factory=Counter)
    situations: Counter[str] = field(default_factory=Counter)

    @classmethod
    def of(cls, world: World, has_verdict: bool) -> Reach:
        """Return the reach of one run."""
        faults = world.faults
        reached = {
            IN_TRAINING: any(faults.in_training[kind] for kind in FAULTS),
            ONE_OF_SEVERAL: faults.has_killed_one_of_several,
            AT_START: any(faults.at_start[kind] for kind in FAULTS),
            NO_VERDICT: not has_verdict,
        }
        return cls(1, Counter(name for name in reached if reached[name]), faults.in_training, world.situations.counts)

    def add(self, other: Reach) -> None:
        """Add the counts of further seeds."""
        self.seeds += other.seeds
        self.seeds_that += other.seeds_that
        self.strikes += other.strikes
        self.situations += other.situations

    def describe(self) -> str:
        """Return all counts as a table."""
        lines = ["Situations:", *(f"{self.situations[name]:8}  {name}" for name in SITUATIONS)]
        lines += ["Faults and requests during training:", *(f"{self.strikes[kind]:8}  {kind}" for kind in KINDS)]
        lines.append("Seeds:")
        for name in (*MIN_SHARES, NO_VERDICT):
            lines.append(f"{self.seeds_that[name]:8}  {name} ({self.seeds_that[name] / max(self.seeds, 1):.1%})")
        return "\n".join(lines)

    def shortfalls(self) -> list[str]:
        """Describe where ordinary seeds reach too little."""
        if self.seeds < MIN_SEEDS:
            return []
        found = [
            f"fewer than {share:.0%} of the seeds {name}"
            for name, share in MIN_SHARES.items()
            if self.seeds_that[name] < share * self.seeds
        ]
        if self.seeds_that[NO_VERDICT] >= NO_VERDICT_LIMIT * self.seeds:
            found.append(f"at least {NO_VERDICT_LIMIT:.0%} of the seeds {NO_VERDICT}")
        found += [f"{kind!r} never strikes during training" for kind in KINDS if not self.strikes[kind]]
        common = *LIFE_SITUATIONS, *STORE_SITUATIONS, *RECOVERY_SITUATIONS
        return found + [f"it never happens that {name}" for name in common if not self.situations[name]]
