"""Describes the saved state of a loop, and chooses the one from which a loop continues."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from pydantic import BaseModel

from paramserver.wire.job.identity import FILE_PREFIX, WRITTEN, differences


class RunIdentity(BaseModel, frozen=True):
    """One loop of one job, as it was started."""

    #: The name of the key that owns the job.
    key: str
    #: The script and the name that the user gave the job. States of other series are never compared.
    series: str
    job_id: str
    #: Identifies one start of the job, as in `ReportResponse.attempt`.
    attempt: float
    #: The id of an earlier run from whose state the user wants to continue.
    continue_from: str = ""
    #: The number of the loop in the script. `Loop` in the protocol also describes `identity` and `origin`.
    loop: int = 0
    identity: dict[str, str] = {}
    origin: dict[str, str] = {}

    def differences(self, before: RunIdentity) -> list[str]:
        """Describe how this run differs from an earlier one."""
        phrases = differences(before.identity, self.identity)
        if not self.shares_attempt(before):
            # A file that the earlier start has created is in its origin, but is part of this start's identity.
            known = self.identity | self.origin
            phrases += differences(_common(before.origin, known), _common(known, before.origin))
            # A file that was not read before makes a new run, unless the earlier start wrote it, as with a cache.
            # Only the first loop is checked, because later ones depend on its result.
            if not self.loop and not phrases:
                new_files = sorted(self.identity.keys() - {*before.identity, *before.origin})
                phrases += [f"the script now reads {name.removeprefix(FILE_PREFIX)}" for name in new_files]
        return phrases

    def shares_attempt(self, other: RunIdentity) -> bool:
        """Return whether both belong to the same start of the same job."""
        return (self.job_id, self.attempt) == (other.job_id, other.attempt)


class SavedState(BaseModel, frozen=True):
    """Describes a state, whose bytes only the processes understand."""

    run: RunIdentity
    #: The number of rounds that it includes.
    round: int
    #: The loop had ended.
    is_last: bool
    #: A hash of its values, in hexadecimal. Only processes compute it.
    digest: str
    #: The number of parts of a batch.
    shards: int = 1
    #: The SHA-256 of its bytes.
    checksum: str = ""


class StateChoice(NamedTuple):
    """The states from which a loop may continue, the best first, and what to tell the user."""

    states: list[SavedState]
    notice: str = ""
    #: The states belong to another run, which the user has named.
    takes_over: bool = False


def choose(run: RunIdentity, saved: Sequence[SavedState]) -> StateChoice:
    """Choose among all states of a server, which are ordered from the newest to the oldest."""
    candidates = [state for state in saved if (state.run.key, state.run.loop) == (run.key, run.loop)]
    earlier = [state for state in candidates if state.run.series == run.series]
    matching = [state for state in earlier if run.continue_from in ("", state.run.continue_from)]
    if matching := [state for state in matching if not run.differences(state.run)]:
        return StateChoice([state for state in matching if not matching[0].run.differences(state.run)])
    if named := [state for state in candidates if state.run.job_id == run.continue_from]:
        # The same command may have begun again since, under the same id. The user means the run before that.
        others = [state for state in named if run.differences(state.run)]
        # Runs that differ only in their data share an id too, so prefer the one that is most like this run.
        first = min(others, key=lambda state: len(run.differences(state.run)), default=named[0])
        notice = f"continuing from the state of run {run.continue_from}, with the settings that its objects had"
        return StateChoice([state for state in named if not first.run.differences(state.run)], notice, takes_over=True)
    if not earlier:
        return StateChoice([])
    before = earlier[0].run
    return StateChoice(
        [],
        f"a new run begins, because {'; '.join(run.differences(before)) or '--continue-from names another run'}. To "
        f"continue from the saved state of the earlier run instead, launch with --continue-from {before.job_id}",
    )


def _common(values: Mapping[str, str], other: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in values.items() if name in other and WRITTEN not in (value, other[name])}
