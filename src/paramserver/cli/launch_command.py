"""The command `launch`: starts a server and the processes that compute, for a program, a script or a job file.

`check` launches a script in several ways.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from paramserver.cli.local_commands import report, train
from paramserver.launch.local.cluster import MAX_PROCESSES
from paramserver.launch.ranks.environment import find_group
from paramserver.system.supervisor import MAX_RESTARTS
from paramserver.training.progress.stderr import progress_on_stderr
from paramserver.wire.errors import RequestError, ScriptFailed
from paramserver.wire.job.schema import Job
from paramserver.wire.logs import NOTICE_PREFIX
from paramserver.wire.security.keys import RUN_VARIABLE, own_key, use_no_key
from paramserver.wire.transport.address import address_fault

if TYPE_CHECKING:
    from paramserver.training.runs.launch import Launch


def _option(metavar: str, text: str, default: str | bool = False) -> typer.models.OptionInfo:
    option: typer.models.OptionInfo = typer.Option(metavar=metavar, help=text, show_default=default)
    return option


def launch(
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="A script that calls join, a job file (.toml), or a program.")
    ],
    arguments: Annotated[list[str] | None, typer.Argument(metavar="ARGUMENTS", help="Passed to the file.")] = None,
    program: Annotated[
        bool, typer.Option("--program", help="FILE is a program that pulls and pushes with ps.connect.")
    ] = False,
    processes: Annotated[
        str,
        _option(
            "N|auto",
            "Processes on each machine. auto: one per GPU, or per core (a script: at most 4).",
            "auto; for a program, 1",
        ),
    ] = "",
    hosts: Annotated[str, _option("A,B,C", "Compute on these machines, over ssh. localhost is this one.")] = "",
    server: Annotated[
        str, _option("ADDR", "Use this running server and its workers. With --processes, this machine computes too.")
    ] = "",
    listen: Annotated[str, _option("HOST:PORT", "Where the server listens, so that machines can be added.")] = "",
    run: Annotated[Path | None, _option("DIR", "Directory for logs, states and results.", "runs/ and the name")] = None,
    name: Annotated[str, _option("TEXT", "The name of the job. Another name is another run.")] = "",
    detach: Annotated[bool, typer.Option("--detach", help="With --server: submit the job and return.")] = False,
    restarts: Annotated[
        int, typer.Option(min=0, metavar="N", help="How often a killed process is started again.")
    ] = MAX_RESTARTS,
    shards: Annotated[
        int, typer.Option(min=0, metavar="N", help="Scripts: parts of a batch.", show_default="one for each process")
    ] = 0,
    threads: Annotated[
        int, typer.Option(min=1, metavar="N", help="Scripts, programs: threads per process. Affects rounding.")
    ] = 1,
    continue_from: Annotated[str, _option("ID", "Scripts: continue from this earlier run, although it differs.")] = "",
    diverged_ok: Annotated[
        bool, typer.Option("--diverged-ok", help="Programs: continue a run even if it has diverged badly.")
    ] = False,
    hang_limit: Annotated[
        float, _option("S", "Scripts: restart a process that hangs this long.", "1800, in a loop")
    ] = 0,
    module: Annotated[bool, typer.Option("-m", "--module", help="FILE is a module, as with python -m.")] = False,
    servers: Annotated[
        int,
        typer.Option(min=1, max=MAX_PROCESSES, metavar="N", help="Programs: divide the parameters among N servers."),
    ] = 1,
    server_per_machine: Annotated[
        bool, typer.Option("--server-per-machine", help="Job files, programs: run a server on every machine.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Job files: print the result as JSON.")] = False,
    insecure: Annotated[bool, typer.Option("--insecure", help="Turn off encryption and the key.")] = False,
) -> None:
    """Run a program, a script or a job file, here or on other machines.

    Options come before the file. Under srun, mpirun, torchrun or Kubernetes, all their processes train together.
    Processes that are killed are restarted. After an interruption, the same command continues.
    """
    from paramserver.client.script import default_run, script_job
    from paramserver.training.runs.launch import Launch
    from paramserver.training.runs.launched_program import launch_program
    from paramserver.training.runs.launched_run import launch_job
    from paramserver.training.runs.launched_script import launch_script, submit_script
    from paramserver.training.runs.same_job import numbered_folders, numbered_run

    arguments = arguments or []
    is_job_file = not module and file.endswith(".toml")
    group = None if server else find_group(os.environ)
    script_options = {
        "--shards": shards,
        "--threads": threads > 1,
        "--continue-from": continue_from,
        "--hang-limit": hang_limit,
    }
    if is_job_file and arguments:
        raise RequestError(f"a job file takes no arguments, but {arguments[0]!r} follows it: options come before it")
    if is_job_file:
        _refuse(script_options | {"--program": program}, "is not for a job file")
    elif program:
        _refuse(script_options | {"--json": as_json, "--threads": False}, "is not for a program")
        _refuse({"--processes auto": processes == "auto"}, "is not for a program: give the number of ranks")
        _refuse({"--server": server}, "is not for a program: for a running server, start each rank with `python`")
    else:
        _refuse({"--server-per-machine": server_per_machine, "--json": as_json}, "is not for a script")
    if not program:
        _refuse({"--diverged-ok": diverged_ok, "--servers": servers > 1}, "needs --program")
    _refuse({"--servers": servers > 1 and server_per_machine}, "excludes --server-per-machine")
    if server:
        _refuse({"--listen": listen, "--hosts": hosts, "--server-per-machine": server_per_machine}, "excludes --server")
        if processes and is_job_file:
            raise RequestError("--processes adds no worker for a job file: use `paramserver work`")
        if processes and detach:
            raise RequestError("--processes excludes --detach, because the processes end with this command")
    if detach and not server:
        raise RequestError("--detach needs --server, because a run's own server ends with this command")
    if hosts and group:
        raise RequestError("--hosts cannot be used under another launcher, which has chosen the machines")
    if listen:
        fault = "host:port is expected" if listen.startswith("unix:") else address_fault(listen, 0)
        if fault:
            raise RequestError(f"cannot listen on {listen}: {fault}")
    if insecure:
        use_no_key()
        _print_notice(
            "--insecure: anyone who can reach the server can read and change the model, and run code on the workers"
        )
    folder = run or default_run(file, arguments, name)
    machines = [*dict.fromkeys(filter(None, hosts.split(",")))]
    # Do not number the run directory under a launcher: ranks start at different times, so they could not agree on it.
    if is_job_file and not run and not group:
        folder = numbered_run(folder, Job.from_toml(Path(file)), name)
    elif not run:
        # Every rank skips the same directories of other versions, whenever it starts.
        folder = next(numbered_folders(folder))
    count = _parse_processes(processes)
    plan = Launch(folder, group, machines, listen, count, restarts, server_per_machine, name, servers=servers)
    if is_job_file and server:
        train(Path(file), server=server, run=folder, name=name, detach=detach, as_json=as_json)
    elif is_job_file:
        with progress_on_stderr() as progress:
            job = Job.from_toml(Path(file))
            base = Path(file).parent.resolve()
            result = launch_job(plan, job, base, progress, partial(_print_how_to_join, plan))
        if result is not None:
            report(result, as_json)
    else:
        # Mark this command's lines, which appear among those of the script.
        logging.basicConfig(format=f"{NOTICE_PREFIX}%(message)s")
        settings = {"name": name, "threads": threads, "continue_from": continue_from, "hang_s": hang_limit}
        job = script_job(file, arguments, module=module, shards=shards, **settings)
        try:
            if program:
                launch_program(plan, job, partial(_print_how_to_follow, plan), diverged_ok)
            elif server:
                submit_script(plan, job, server, bool(processes), detach)
            else:
                launch_script(plan, job, partial(_print_how_to_join, plan))
        except ScriptFailed as error:
            print(f"error: {error}", file=sys.stderr)
            raise typer.Exit(error.status) from None


def check(
    file: Annotated[str, typer.Argument(metavar="FILE", help="A script that calls join.")],
    arguments: Annotated[list[str] | None, typer.Argument(metavar="ARGUMENTS", help="Passed to the script.")] = None,
    shards: Annotated[int, typer.Option(min=2, metavar="N", help="Number of parts and of processes.")] = 2,
    steps: Annotated[int, typer.Option(min=2, metavar="N", help="Steps in all, spread over three epochs.")] = 18,
    module: Annotated[bool, typer.Option("-m", "--module", help="FILE is a module, as with python -m.")] = False,
    unprotected: Annotated[
        bool, typer.Option("--unprotected", help="Let the script overwrite large files, and files outside this folder.")
    ] = False,
) -> None:
    """Find mistakes in a PyTorch script that calls join.

    It runs some steps of the first loop in one process, in several, and with a kill, each time in a copy of this
    folder, and names the first object that differs. It also compares the parts of a batch with the whole batch. The
    exit status is 1 if something differs; warnings do not change it. The script cannot overwrite your files.
    """
    from paramserver.client.script import script_job
    from paramserver.launch.check.script import check_script

    script_job(file, module=module)
    if not module and Path(file).is_relative_to(Path.cwd()):
        file = os.path.relpath(file)
    script = ["-m", file] if module else [file]
    if not check_script([*script, *(arguments or [])], shards, steps, not unprotected, partial(print, flush=True)):
        raise typer.Exit(1)
    print("The result does not depend on the processes or on a kill, as far as these steps show.")


def _parse_processes(processes: str) -> int:
    if processes in ("", "auto"):
        return 0
    if not (processes.isdecimal() and 1 <= int(processes) <= MAX_PROCESSES):
        raise RequestError(f"--processes is {processes!r}, allowed are auto and 1 to {MAX_PROCESSES}")
    return int(processes)


def _refuse(options: Mapping[str, object], reason: str) -> None:
    for option, is_given in options.items():
        if is_given:
            raise RequestError(f"{option} {reason}")


def _print_how_to_follow(plan: Launch) -> None:
    from paramserver.training.runs.launch import ADDRESS_FILE

    _print_notice(f"to follow the run: paramserver watch --server @{plan.run / ADDRESS_FILE}")


def _print_how_to_join(plan: Launch) -> None:
    from paramserver.training.runs.launch import ADDRESS_FILE, KEY_FILE

    _print_how_to_follow(plan)
    if not plan.is_open:
        return
    command = f"paramserver work --accept-code --once --server {(plan.run / ADDRESS_FILE).read_text(encoding='utf-8')}"
    if own_key() is None:
        _print_notice(f"to add a machine, run there:\n  {command} --insecure")
    else:
        # Print the key's location rather than the key, which would end up in logs that others may read.
        _print_notice(
            f"to add a machine, run this there (KEY is in {plan.run / KEY_FILE}):\n  {RUN_VARIABLE}=KEY {command}"
        )


def _print_notice(text: str) -> None:
    print(f"{NOTICE_PREFIX}{text}", file=sys.stderr, flush=True)
