"""`python -P fork_server.py DESCRIPTOR MODULE …`: imports modules once, then forks a process for each request.

See `forked`, which sends the requests. This file is run by its path and imports nothing from the tests.
"""

import gc
import json
import os
import runpy
import socket
import sys
import time
from importlib import import_module
from types import ModuleType

#: Limit for a request, which holds a command and its environment.
REQUEST_BYTES = 1 << 20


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
    # A new interpreter would have a fresh random state. The `random` module reseeds itself after a fork.
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()
    with connection:
        connection.send(b"%d" % os.getpid())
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
    interpret(serve(socket.socket(fileno=int(sys.argv[1]))))
