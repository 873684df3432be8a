"""The order in which the processes of a script run a block of `main_first` outside their loops."""

from __future__ import annotations

from dataclasses import dataclass, field

from paramserver.server.script.loops import Loops


@dataclass(slots=True)
class _Block:
    inside: set[str] = field(default_factory=set)
    #: The workers on which a process has finished the block.
    done: set[str] = field(default_factory=set)
    #: What the first process has left for the others.
    value: bytes = b""


class Blocks:
    """Lets the main process run a block first, then one process of each other worker, and then all.

    Nothing here is saved. After a restart of the server, the others wait until the main process reaches its next loop
    or its end.
    """

    def __init__(self, loops: Loops) -> None:
        self._loops, self._processes = loops, loops.processes
        #: By the number of the next loop, and then by name.
        self._blocks: dict[tuple[int, str], _Block] = {}

    def enter(self, process: str, loop: int, name: str) -> bytes | None:
        """Return the value of a block if the process may run it now, and otherwise None. This may be repeated."""
        running = [*self._processes.running()]
        if process not in running:
            return None
        block = self._blocks.setdefault((loop, name), _Block())
        block.inside.intersection_update(running)
        # Before the first loop, no process is the main one yet. After a loop, a new one has to take over.
        first = self._processes.main or ("" if loop else running[0])
        if block.done or self._has_passed(first, loop):
            worker = self._processes.worker_of(process)
            is_allowed = worker in block.done or worker not in map(self._processes.worker_of, block.inside)
        else:
            is_allowed = process == first and not block.inside
        if is_allowed:
            block.inside.add(process)
        return block.value if process in block.inside else None

    def leave(self, process: str, loop: int, name: str, value: bytes) -> None:
        """Note that a process has finished a block."""
        block = self._blocks.setdefault((loop, name), _Block())
        block.inside.discard(process)
        block.done.add(self._processes.worker_of(process))
        block.value = block.value or value

    def _has_passed(self, process: str, loop: int) -> bool:
        """Return whether a process is beyond all blocks before a loop. It may have skipped some."""
        asked, reported = self._loops.waiting.get(process), self._processes.get(process)
        furthest = max([*self._loops.all, -1 if asked is None else asked.run.loop])
        return furthest >= loop or (reported is not None and reported.exit_status == 0)
