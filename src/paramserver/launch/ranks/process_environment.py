"""The environment variables of a launched program's process: its threads and its GPU."""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.system.cores import LOCAL_RANK_VARIABLE, gpus_of, local_rank
from paramserver.system.supervisor import ONE_THREAD, child_environment

#: torchrun, mpirun and srun set these for `launch`. In a program, they would make libraries such as Accelerate start
#: `torch.distributed`, and wait for ranks that do not exist.
_RANK_VARIABLES = {"RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "TORCHELASTIC_RUN_ID", "SLURM_PROCID"}
_RANK_VARIABLES |= {"PMI_RANK", "PMI_SIZE", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE"}


def computing_environment(added: Mapping[str, str], threads: int, number: int, processes: int) -> dict[str, str]:
    """Return the environment for one of several processes of a program, with its threads and its GPU."""
    if processes == 1:
        # A launcher such as torchrun starts one `launch` for each GPU.
        number = local_rank()
    variables = {**added, LOCAL_RANK_VARIABLE: str(number)}
    if gpus := gpus_of(number, processes):
        variables["CUDA_VISIBLE_DEVICES"] = ",".join(gpus)
    environment = {"PYTHONHASHSEED": "0"} | child_environment(variables | dict.fromkeys(ONE_THREAD, str(threads)))
    return {key: value for key, value in environment.items() if key not in _RANK_VARIABLES}
