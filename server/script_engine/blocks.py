"""The order in which the processes of a script run a block of `main_first` outside their loops."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from paramserver.server.script_engine.loops import Loops


@dataclass(slots=True)
class _Block:
    inside: set[str] = field(default_factory=set)
    #: The workers on which a process has finished the block.
    done: set[str] = field(default_factory=set)


class Blocks:
    """Lets the main process run a block first, then one process of each other worker, and then all.

    Nothing here is saved. After a restart of the server, the others wait until the main process reaches its next loop
    or its end.
    """

    def __init__(self, loops: Loops) -> None:
        self._loops = loops
        self._processes = loops.processes
        self._blocks = defaultdict[str, _Block](_Block)
        #: The value that the first process to finish each block has shared with the others, by block name.
        self.values: dict[str, bytes] = {}

    def enter(self, process: str, loop: int, name: str) -> bytes | None:
        """Return the value of a block that comes before a loop; None if the process has to wait and ask again."""
        running = [*self._processes.running()]
        if process not in running:
            return None
        block = self._blocks[name]
        block.inside.intersection_update(running)
        # Record that this process has left a loop without the main role, so it cannot go first. Before the first loop
        # there is no main process yet, and any process may go first.
        if loop and process != self._processes.main:
            self._processes.passed.add(process)
        first = self._processes.main or next((other for other in running if other not in self._processes.passed), "")
        if block.done or self._has_passed(first, loop):
            worker = self._processes.worker_of(process)
            is_allowed = worker in block.done or worker not in map(self._processes.worker_of, block.inside)
        else:
            is_allowed = process == first and not block.inside
        if is_allowed:
            block.inside.add(process)
        return self.values.get(name, b"") if process in block.inside else None

    def leave(self, process: str, name: str, value: bytes) -> None:
        """Note that a process has finished a block."""
        if worker := self._processes.worker_of(process):
            self._blocks[name].inside.discard(process)
            self._blocks[name].done.add(worker)
            self.values[name] = self.values.get(name) or value

    def _has_passed(self, process: str, loop: int) -> bool:
        """Return whether a process is beyond all blocks before a loop. It may have skipped some."""
        request = self._loops.waiting.get(process)
        reported = self._processes.get(process)
        furthest = max([*self._loops.all, -1 if request is None else request.run.loop])
        return furthest >= loop or (reported is not None and reported.exit_status == 0)
