"""The command `launch`: runs several processes of a script that calls `paramserver.torch.join`."""

from __future__ import annotations

import logging
import os
import shlex
import sys
from pathlib import Path
from typing import Annotated

import typer

from paramserver.launch.local.cluster import MOST_PROCESSES
from paramserver.launch.ranks.rank import key_text
from paramserver.launch.script import ranks
from paramserver.launch.script.launcher import RESTARTS, Launcher
from paramserver.launch.script.run_server import ADDRESS, listen_at, run_directory
from paramserver.system.cores import usable_cores, visible_gpus
from paramserver.wire.errors import RequestError, ScriptFailed
from paramserver.wire.security.keys import KEY_VARIABLE, RUN_VARIABLE, named_key, own_key, use_no_key
from paramserver.wire.transport.address import DEFAULT_PORT, address_fault, addresses_of, is_loopback
from paramserver.wire.transport.handshake import check_key


def launch(
    script: Annotated[str, typer.Argument(metavar="SCRIPT", help="A Python file that calls paramserver.torch.join.")],
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="ARGUMENTS", help="The arguments of the script.", show_default=False)
    ] = None,
    processes: Annotated[
        str, typer.Option(metavar="N|auto", help="Number of processes. auto: one for each GPU, or else for each core.")
    ] = "auto",
    server: Annotated[
        str, typer.Option(metavar="ADDR", help="Add the processes to the run on this server.", show_default=False)
    ] = "",
    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="Where the server listens.",
            show_default=f"all interfaces, on port {DEFAULT_PORT} if it is free",
        ),
    ] = "",
    run: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Directory for the logs and the saved state.",
            show_default="in runs/, named after the script and its arguments",
        ),
    ] = None,
    threads: Annotated[
        int, typer.Option(min=1, help="Threads of each process. The last bits of the result depend on this number.")
    ] = 1,
    restarts: Annotated[int, typer.Option(min=0, help="How often each killed process is started again.")] = RESTARTS,
    module: Annotated[bool, typer.Option("-m", "--module", help="SCRIPT is a module, as with python -m.")] = False,
    insecure: Annotated[bool, typer.Option("--insecure", help="Turn off encryption and the key.")] = False,
) -> None:
    """Run your own PyTorch script in several processes.

    Processes that are killed are restarted. Options come before the script. After an interruption, the same
    command continues.
    """
    count, arguments = _count(processes, threads), arguments or []
    _check(script, module, server, listen)
    _prefix_warnings()
    if insecure:
        use_no_key()
        _say("--insecure: anyone who can reach the server can read and change the model")
    python_arguments = [*["-m"] * module, script, *arguments]
    folder, key = run or run_directory(script, arguments), key_text(os.environ.get(RUN_VARIABLE, "").strip())
    # srun has started this command on several machines.
    group = None if server else ranks.find_group(os.environ)
    if group is not None and group.rank:
        server, key = ranks.find_server(group, folder, script)
    elif group is not None:
        key = ranks.key_for(script)
    elif server and not server.startswith("@"):
        check_key(addresses_of(server)[0])
    launcher = Launcher(
        [sys.executable, *python_arguments],
        count,
        folder,
        server=server,
        listen=listen or listen_at(DEFAULT_PORT if group is None else group.port, folder),
        key=key,
        threads=threads,
        is_automatic=processes == "auto",
        restarts=restarts,
        name="" if group is None else group.name,
    )
    try:
        with launcher:
            if not server:
                _say(f"to follow the run: paramserver watch --server @{folder / ADDRESS}")
            if not server and group is not None:
                ranks.announce(launcher, group, folder)
            elif not server and not (listen and is_loopback(listen)):
                _say_how_to_add(launcher.advertised, [*["--threads", str(threads)] * (threads > 1), *python_arguments])
            launcher.wait(() if server or group is None else group.others)
    except KeyboardInterrupt as error:
        error.add_note("the other machines continue" if server else "the same command continues from the saved state")
        raise
    except ScriptFailed as error:
        print(f"error: {error}", file=sys.stderr)
        raise typer.Exit(error.status) from None
    if not launcher.has_joined:
        _say(f"{script} has not called paramserver.torch.join, so each process ran on its own")
    elif not launcher.had_main and not server:
        _say("at the end, the main process was on another machine; look there for the files that it has saved")


def _count(processes: str, threads: int) -> int:
    if processes == "auto":
        return visible_gpus() or max(1, usable_cores() // threads)
    if not (processes.isdecimal() and 1 <= int(processes) <= MOST_PROCESSES):
        raise RequestError(f"--processes is {processes!r}, allowed are auto and 1 to {MOST_PROCESSES}")
    return int(processes)


def _check(script: str, is_module: bool, server: str, listen: str) -> None:
    if not is_module and not Path(script).exists():
        hint = "; leave out the name of the interpreter" if Path(script).name.startswith("python") else ""
        raise RequestError(f"there is no script {script!r}{hint}")
    if server and listen:
        raise RequestError("give either --server, to use a running server, or --listen, to start one")
    if listen and (fault := "host:port is expected" if listen.startswith("unix:") else address_fault(listen, 0)):
        raise RequestError(f"cannot listen on {listen}: {fault}")


def _say_how_to_add(address: str, arguments: list[str]) -> None:
    command = ["paramserver", "launch", "--server", address, *arguments]
    if own_key() is None:
        _say(f"to add a machine, run there:\n  {shlex.join([*command[:2], '--insecure', *command[2:]])}")
        return
    # The key itself would end up in logs that others may read.
    if os.environ.get(RUN_VARIABLE):
        variable, where = RUN_VARIABLE, "the same as here"
    elif named_key() is not None:
        variable, where = RUN_VARIABLE, "in logs/server.address.key of the run directory"
    else:
        variable, where = KEY_VARIABLE, "what `paramserver key` prints here"
    _say(f"to add a machine, run this there (KEY is {where}):\n  {variable}=KEY {shlex.join(command)}")


def _prefix_warnings() -> None:
    """Mark this command's lines, which appear among those of the script."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("paramserver: %(message)s"))
    logging.basicConfig(handlers=[handler])


def _say(text: str) -> None:
    print(f"paramserver: {text}", file=sys.stderr, flush=True)
