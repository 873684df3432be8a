"""`Worker.steps()` always ends, and reports why."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from typing import Any

import pytest
from threadpoolctl import threadpool_info

from paramserver import Worker
from paramserver.wire.errors import ParamserverError, Unreachable
from paramserver.worker import custom_loop as module

#: Nothing here takes this long unless it hangs.
pytestmark = pytest.mark.timeout(20)


@pytest.fixture
def unused_address() -> Iterator[str]:
    """An address at which no server listens."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


def test_without_a_server_the_loop_ends_with_the_address_and_the_time_waited(unused_address: str) -> None:
    with Worker(unused_address, connect_timeout_s=0.1) as worker:
        for _ in range(2):
            with pytest.raises(
                Unreachable, match=f"at {unused_address} for 0.1 s: .*start a new one with: paramserver serve"
            ):
                next(worker.steps())
    # Leaving the block raises nothing more, because the error was handled.


@pytest.mark.parametrize("error", [OSError(28, "No space left on device"), MemoryError(), SystemExit(3)])
def test_any_error_that_ends_the_worker_is_raised_in_the_loop(
    error: BaseException, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def broken(*_: Any) -> None:
        raise error

    monkeypatch.setattr(module, "work", broken)
    with Worker("127.0.0.1:1") as worker, pytest.raises(type(error)) as caught:
        next(worker.steps())
    assert caught.value is error


def test_steps_outside_the_block_are_refused(unused_address: str) -> None:
    worker = Worker(unused_address)
    with pytest.raises(ParamserverError, match="only inside a with block"):
        next(worker.steps())
    with worker:
        pass
    with pytest.raises(ParamserverError, match="the with block has ended"):
        next(worker.steps())
    with pytest.raises(ParamserverError, match="create a new one"), worker:
        pass


def test_the_program_keeps_its_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def idle(*_: Any) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(module, "work", idle)
    before = [(pool["filepath"], pool["num_threads"]) for pool in threadpool_info()]
    with Worker("127.0.0.1:1"):
        assert [(pool["filepath"], pool["num_threads"]) for pool in threadpool_info()] == before
