"""`python -P fork_server.py DESCRIPTOR MODULE …`: imports modules once, then forks a process for each request.

See `forked`, which sends the requests. This file is run by its path and imports nothing from the tests.
"""

import ctypes
import gc
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import time
from importlib import import_module
from inspect import signature
from types import ModuleType
from typing import Any

#: Limit for a request, which holds a command and its environment.
REQUEST_BYTES = 1 << 20
#: From linux/prctl.h: this process adopts its orphaned descendants.
_PR_SET_CHILD_SUBREAPER = 36
#: From the same file: the signal that this process gets when its parent ends.
_PR_SET_PDEATHSIG = 1


def serve(connection: socket.socket) -> list[str]:
    """Answer requests until the connection closes. Returns only in a new process, with the arguments for Python."""
    connection.send(b"ready")
    while True:
        request, streams, _, _ = socket.recv_fds(connection, REQUEST_BYTES, 3)
        if not request:
            os._exit(0)
        if not (between := os.fork()):
            break
        os.waitpid(between, 0)
        for stream in streams:
            os.close(stream)
    # The intermediate process exits at once, so that the requester adopts the new one.
    between = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == between:
        time.sleep(0.001)
    arguments, folder, environment, has_own_session = json.loads(request)
    if has_own_session:
        os.setsid()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    # A worker sets this variable for its job processes, but Python reads it only at startup.
    if environment.get("PYTHONUNBUFFERED"):
        sys.stdout.reconfigure(line_buffering=True)
    # A new interpreter would have a fresh random state. The `random` module reseeds itself after a fork.
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()
    with connection:
        connection.send(b"%d" % os.getpid())
    return arguments


def fork(connection: socket.socket, process: subprocess.Popen[bytes], given: dict[str, Any]) -> None:
    """Do what `Popen._execute_child` does with the arguments `given`, through the server at a connection."""
    assert not given["pass_fds"]
    assert given["preexec_fn"] is None
    environment = dict(os.environ if given["env"] is None else given["env"])
    folder = os.path.abspath(given["cwd"] or ".")
    request = [*map(str, given["args"][1:])], folder, environment, given["start_new_session"]
    ends = [given[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")]
    streams = [number if end == -1 else end for number, end in enumerate((ends[0], ends[3], ends[5]))]
    prctl = ctypes.CDLL(None).prctl
    assert prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1)) == 0
    try:
        socket.send_fds(connection, [json.dumps(request).encode()], streams)
        process.pid = int(connection.recv(16))
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(0))
    process._child_created = True
    process._close_pipe_fds(*ends)


def fork_job_processes(arguments: list[str]) -> list[str]:
    """Give a worker a server for its job processes. Return the arguments for Python, as `serve` does."""
    own, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not os.fork():
        own.close()
        os.setsid()
        # A test may stop this process together with the worker, and then kill the worker.
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        try:
            return serve(theirs)
        except ConnectionError:
            os._exit(0)
    theirs.close()
    assert own.recv(16)
    execute = subprocess.Popen._execute_child

    def fork_or_execute(process: subprocess.Popen[bytes], command: Any, *others: Any) -> None:
        if "paramserver.worker.job_process" in command:
            fork(own, process, signature(execute).bind(process, command, *others).arguments)
        else:
            execute(process, command, *others)

    subprocess.Popen._execute_child = fork_or_execute
    return arguments


def interpret(arguments: list[str]) -> None:
    """Do what Python does with `[-P] (-m MODULE | -c CODE | FILE) ARGUMENT …`."""
    is_safe = arguments[0] == "-P"
    first, *others = arguments[is_safe:]
    if not is_safe:
        sys.path.insert(0, {"-m": os.getcwd(), "-c": ""}.get(first, os.path.dirname(os.path.realpath(first))))
    main = sys.modules["__main__"] = ModuleType("__main__")
    sys.argv = [first, *(others[1:] if first in ("-m", "-c") else others)]
    if first == "-m":
        runpy._run_module_as_main(others[0])
    elif first == "-c":
        exec(compile(others[0], "<string>", "exec", dont_inherit=True), vars(main))
    else:
        main.__file__ = os.path.abspath(first)
        with open(first, "rb") as file:
            code = compile(file.read(), main.__file__, "exec", dont_inherit=True)
        exec(code, vars(main))


if __name__ == "__main__":
    gc.disable()
    for name in sys.argv[2:]:
        import_module(name)
    # Otherwise the garbage collector of each process would write to all inherited pages.
    gc.freeze()
    gc.enable()
    requested = serve(socket.socket(fileno=int(sys.argv[1])))
    interpret(fork_job_processes(requested) if "paramserver.worker" in requested[:4] else requested)
