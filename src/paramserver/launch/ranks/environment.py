"""Reads the variables with which srun, mpirun, torchrun and Kubernetes tell a process its rank."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from paramserver.wire.errors import RequestError

#: Each launcher's environment variables for the rank and the world size; "" if it has none. The first match wins: if a
#: Slurm batch script calls `mpirun`, both set their variables, but it is `mpirun` that starts the ranks.
_LAUNCHERS = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "PMI_SIZE"),
    # torchrun and the Kubeflow operators.
    ("RANK", "WORLD_SIZE"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
    # Kubernetes indexed jobs.
    ("JOB_COMPLETION_INDEX", ""),
)


class GivenRank(NamedTuple):
    """The rank of a process, counted from 0."""

    rank: int
    #: Number of ranks; 0 if it is unknown.
    world_size: int
    #: The names of the variables for these two.
    variables: tuple[str, str]


def find_rank(environment: Mapping[str, str]) -> GivenRank | None:
    """Return the rank of this process; None if no launcher has started it.

    Raises:
        RequestError: if a variable is not a number.
    """
    for rank, world_size in _LAUNCHERS:
        if rank in environment:
            return GivenRank(number_in(environment, rank), number_in(environment, world_size), (rank, world_size))
    return None


def number_in(environment: Mapping[str, str], name: str) -> int:
    """Return the value of a variable; 0 if it is not set.

    Raises:
        RequestError: if it is not a number.
    """
    text = environment.get(name, "0")
    if not (text.isascii() and text.isdecimal()):
        raise RequestError(f"the variable {name} is {text!r}; a number from 0 is expected")
    return int(text)
