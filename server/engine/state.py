"""The part of the engine's state that outlives the process: plain numbers, saved in a snapshot together with θ.

Workers and leases are not part of it. Workers join again, and a restarted server continues with higher lease terms.
"""

from __future__ import annotations

import math
from typing import Literal, Self

from pydantic import BaseModel, ConfigDict, Field

from paramserver.server.engine.leases import ShardState
from paramserver.server.engine.placement.sites import Site
from paramserver.server.engine.scoring.validation import ValidationState
from paramserver.wire.job.states import Cause


class ShardRecord(BaseModel):
    """The saved state of one data shard: its clock and some fields of `leases.ShardState`."""

    model_config = ConfigDict(extra="forbid", frozen=True, ser_json_inf_nan="strings")

    clock: int
    rows: int
    loss: float
    samples: int
    missed: int
    denominator: float | None = None

    @classmethod
    def of(cls, shard: ShardState, clock: int) -> Self:
        """Return the record of a shard."""
        return cls(clock=clock, **{name: getattr(shard, name) for name in cls.model_fields if name != "clock"})

    def restored(self, now: float) -> ShardState:
        """Return the shard without a holder."""
        return ShardState(**self.model_dump(exclude={"clock"}), since=now)


class EngineState(BaseModel):
    """The engine's state at one version of θ; `Engine.state` writes it and `Engine.restored` reads it.

    It leaves out the open round, whose gradients are computed again with the same bits.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, ser_json_inf_nan="strings")

    phase: Literal["train", "done", "stopped"]
    #: Why the job has ended. In phase train: why it will end once the last θ is validated.
    reason: str
    cause: Cause = ""
    version: int
    #: An error for each invalid entry would take a thousand times the memory of its JSON.
    shards: tuple[ShardRecord, ...] = Field(fail_fast=True)
    total_steps: int
    #: Followers leave this field and the next ones at their defaults.
    finished_steps: int = 0
    samples: int = 0
    loss: float = math.nan
    #: Seconds of training, without the time between a crash and the restart; NaN if it never began.
    elapsed_s: float = math.nan
    staleness: dict[int, int] = {}
    #: See `stopping.StopRule`.
    flat_losses: int = 0
    small_gradients: int = 0
    validation: ValidationState = ValidationState()
    sites: tuple[Site, ...] = Field(default=(), fail_fast=True)
