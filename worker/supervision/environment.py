"""The environment variables of a script's process: its job, its threads and its GPU."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from paramserver.system.cores import LOCAL_RANK_VARIABLE, gpus_of, local_rank
from paramserver.system.supervisor import ONE_THREAD, child_environment
from paramserver.wire.child_process import JOB_VARIABLE, NAME_VARIABLE, SHARDS_VARIABLE
from paramserver.wire.job.schema import ScriptSection
from paramserver.wire.transport.address import SERVER_VARIABLE
from paramserver.worker.supervision.context import WorkerContext

_STARTUP_FOLDER = str(Path(__file__).with_name("startup"))

#: torchrun, mpirun and srun set these for the worker. In a script, they would make libraries such as Accelerate start
#: `torch.distributed`, and wait for ranks that do not exist.
_RANK_VARIABLES = {"RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "TORCHELASTIC_RUN_ID", "SLURM_PROCID"}
_RANK_VARIABLES |= {"PMI_RANK", "PMI_SIZE", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE"}


def script_environment(
    context: WorkerContext, script: ScriptSection, job_id: str, name: str, number: int
) -> dict[str, str]:
    """Return the environment of the worker's process with this name and number."""
    variables = {SERVER_VARIABLE: context.options.server, JOB_VARIABLE: job_id, NAME_VARIABLE: name}
    variables |= context.environment
    variables[SHARDS_VARIABLE] = str(script.shards)
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, [_STARTUP_FOLDER, os.environ.get("PYTHONPATH")]))
    return computing_environment(variables, script.threads, number, context.options.processes)


def computing_environment(added: Mapping[str, str], threads: int, number: int, processes: int) -> dict[str, str]:
    """Return the environment for one of several processes of a script or a program, with its threads and its GPU."""
    if processes == 1:
        # A launcher such as torchrun starts one such worker for each GPU.
        number = local_rank()
    variables = {**added, LOCAL_RANK_VARIABLE: str(number)}
    if gpus := gpus_of(number, processes):
        variables["CUDA_VISIBLE_DEVICES"] = ",".join(gpus)
    environment = {"PYTHONHASHSEED": "0"} | child_environment(variables | dict.fromkeys(ONE_THREAD, str(threads)))
    return {key: value for key, value in environment.items() if key not in _RANK_VARIABLES}
