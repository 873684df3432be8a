"""Injects the faults of a scenario when progress triggers them, and counts those that strike during training."""

from __future__ import annotations

import errno
import json
import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from paramserver.wire.versions import MARKER_FILE
from tests.simulation.disk import Place, metadata_of
from tests.simulation.host import STATE, Host
from tests.simulation.loop import Process
from tests.simulation.scenario import Fault

if TYPE_CHECKING:
    from tests.simulation.workers import Worker
    from tests.simulation.world import World

#: Faults without a duration, such as a slow worker, end when no other fault has come for this long.
QUIET_S = 15.0

#: No further workers join beyond this number.
_MAX_WORKERS = 8


class Faults:
    """The faults of one run. A fault counts when it takes effect, which may be later than its injection, or never."""

    def __init__(self, world: World) -> None:
        self._world, self._clock, self._rng = world, world.clock, world.rng
        #: How often each trigger has happened.
        self.progress: Counter[str] = Counter()
        #: The kinds that have struck a training job, and those that have struck before the first update.
        self.in_training: Counter[str] = Counter()
        self.at_start: Counter[str] = Counter()
        self.has_killed_one_of_several = False
        #: When the last fault was injected or has struck.
        self.last_at = self._clock.now
        #: Whether snapshots were damaged beyond what a job is guaranteed to survive.
        self.exceeds_guarantees = False
        self._damaged: set[tuple[int, int]] = set()
        #: These hosts lose power right after the next acknowledgement to the client or a worker.
        self._power_cut_hosts: list[Host] = []
        self._sets_in_round = False
        self._resets_in_pause: list[Callable[[], None]] = []
        #: Each of these brings back a file that is missing or unreadable.
        self._repairs: list[Callable[[], None]] = []
        self._repaired_at = -math.inf
        self._is_over = False
        self._postpone_healing()

    def on_progress(self, trigger: str) -> None:
        """Schedule the faults that wait for this event."""
        self.progress[trigger] += 1
        for fault in self._world.scenario.faults:
            if (fault.trigger, fault.count) == (trigger, self.progress[trigger]):
                self._after(fault.delay_s, partial(self.inject, fault))

    def on_promise(self) -> None:
        """Cut the power of the hosts that were waiting for an acknowledgement."""
        hosts, self._power_cut_hosts = self._power_cut_hosts, []
        self._kill("cut power after a promise", hosts, 0.1)

    def on_open_round(self) -> None:
        """Send a `set` that was waiting until gradients are at the barrier."""
        if self._sets_in_round:
            self._sets_in_round = False
            self.count("set")
            self._world.client.start(self._world.current_user.set_policy())

    def on_pause(self) -> None:
        """Let a worker reconnect while the coordinator waits for its followers, whose answers are late."""
        if not self._resets_in_pause or self._is_over:
            return
        world = self._world
        self._resets_in_pause.pop()()
        for connection in world.network.connections:
            if connection.processes[0] is world.hosts[0].process:
                connection.to_client.stall(self._rng.random() * (0.2 + 30 * world.scenario.latency_s))

    def count(self, kind: str) -> None:
        """Record that a fault strikes now."""
        self._postpone_healing()
        if self._world.is_training:
            self.in_training[kind] += 1
        elif not self.progress["update"]:
            self.at_start[kind] += 1

    def end(self) -> None:
        """End all faults, and inject no more."""
        self._is_over = True
        self._heal()

    def victims(self, number: int) -> list[Host]:
        """Choose one server, or all of several."""
        hosts = self._world.hosts
        chosen = number // 7 % (len(hosts) + 1)
        return hosts if chosen == len(hosts) else [hosts[chosen]]

    def _after(self, seconds: float, action: Callable[[], Any]) -> None:
        self._clock.at(self._clock.now + seconds, None, action)

    def inject(self, fault: Fault) -> None:
        """Begin a fault now."""
        if self._is_over:
            return
        world = self._world
        world.tell(f"fault: {fault.kind} ({fault.number}) for {fault.duration_s:.2f} s")
        self._postpone_healing()
        self._strike_server(fault, world.hosts[fault.number // 7 % len(world.hosts)])
        self._strike_network(fault)
        self._send_request(fault)
        if workers := [worker for worker in world.workers.alive if worker.user in (None, world.current_user)]:
            self._strike_worker(fault, workers[fault.number % len(workers)])

    def _strike_server(self, fault: Fault, host: Host) -> None:
        match fault.kind:
            case "kill server" | "cut power":
                self._kill(fault.kind, self.victims(fault.number), fault.duration_s)
            case "kill server while it writes" | "cut power while it writes":
                host.trap = fault.number % 20, partial(self._kill, fault.kind, [host], 0.1)
            case "cut power after a promise":
                self._power_cut_hosts = self.victims(fault.number)
                if fault.number % 2:
                    self._world.client.start(self._world.current_user.checkpoint())
            case "terminate server":
                self._terminate(fault.kind, host)
            case "terminate all servers":
                for each in self._world.hosts:
                    delay_s = self._rng.random() * self._rng.choice((0, 0.1, 1))
                    self._after(delay_s, partial(self._terminate, fault.kind, each))
            case "freeze server":
                self._freeze(fault.kind, host.process, fault.duration_s)
            case "stall thread" | "reset servers while a thread stalls":
                host.stall = fault.number % 3, partial(self._stall, fault)
            case "fail disk" | "fill disk":
                self._break_disk(fault, host)
            case "remove snapshot":
                self._remove_snapshot(fault, host)
            case "make file unreadable":
                self._make_unreadable(fault, host)
            case "damage server.json" if host.process is not None:
                self._kill(fault.kind, [host], 0.1)
                if inode := host.files().get((STATE, MARKER_FILE)):
                    host.disk.flip(inode, self._rng)
            case "damage snapshot" if fault.number % 3:
                host.trap = fault.number % 20, partial(self._kill_and_damage, host)
            case "damage snapshot":
                self._kill_and_damage(host)

    def _kill(self, kind: str, hosts: Sequence[Host], down_s: float) -> None:
        running = [host for host in hosts if host.process is not None]
        if running:
            self.count(kind)
            self.has_killed_one_of_several |= self._world.is_training and len(hosts) < len(self._world.hosts)
        for host in running:
            host.kill(power=kind.startswith("cut power"))
            host.start_in(down_s)

    def _terminate(self, kind: str, host: Host) -> None:
        if host.end():
            self.count(kind)

    def _freeze(self, kind: str, process: Process | None, seconds: float) -> None:
        if process is not None and not process.stopped:
            self.count(kind)
            process.stop()
            self._world.network.stopped(process)
            self._after(seconds, process.resume)

    def _stall(self, fault: Fault) -> float:
        """Return how long a thread stalls. It is long enough for the servers to connect again."""
        seconds = fault.duration_s + 20 * self._world.scenario.latency_s + 0.5
        if fault.kind == "stall thread":
            self.count(fault.kind)
        elif (coordinator := self._world.hosts[0].process) is not None:
            self._after(self._rng.random() * seconds / 2, partial(self._reset, fault, coordinator))
        return seconds

    def _break_disk(self, fault: Fault, host: Host) -> None:
        """Fail every operation that needs space, or random ones of any kind. The duration begins at the first error."""
        has_struck = False

        def error_of(operation: str) -> int:
            nonlocal has_struck
            needs_space = operation in ("write", "create", "mkdir")
            if not (needs_space if fault.kind == "fill disk" else self._rng.random() < 0.4):
                return 0
            if not has_struck:
                has_struck = True
                self.count(fault.kind)
                self._after(fault.duration_s, lambda: setattr(host, "disk_fault", None))
            return errno.ENOSPC if needs_space else errno.EIO

        host.disk_fault = error_of

    def _remove_snapshot(self, fault: Fault, host: Host) -> None:
        """Start a server without one of its snapshots, as after an incomplete copy, and put it back later."""
        self._kill(fault.kind, [host], 0.1)
        if file := self._choose_file(host, ".safetensors"):
            host.disk.change_by_hand("unlink", *file)
            self._hide(fault, host, file[0], partial(host.disk.change_by_hand, "create", *file))

    def _make_unreadable(self, fault: Fault, host: Host) -> None:
        """Let every read of one file fail for a while. The server usually restarts, and so needs the file."""
        if fault.number % 3:
            self._kill(fault.kind, [host], 0.1)
        file = self._choose_file(host, self._rng.choice((".safetensors", "")))
        if file and file[1] not in host.disk.unreadable:
            host.disk.unreadable[file[1]] = self._rng.choice((errno.EIO, errno.EACCES))
            self._hide(fault, host, file[0], partial(host.disk.unreadable.pop, file[1]))

    def _choose_file(self, host: Host, suffix: str) -> tuple[Place, int] | None:
        """Return the place and the inode of a file with this suffix, most often of the newest snapshot."""
        files = [(place, inode) for place, inode in host.files().items() if place[1].endswith(suffix)]
        newest = [file for file in files if file[0][0] == STATE and file[0][1].endswith(".safetensors")][-1:]
        return self._rng.choice(files + newest * 2) if files else None

    def _hide(self, fault: Fault, host: Host, place: Place, repair: Callable[[], Any]) -> None:
        """Note that a file is missing or unreadable, and repair it later."""

        def end() -> None:
            if end in self._repairs:
                self._repairs.remove(end)
                self._world.tell(f"{host.name} has {place[1][:19]} again")
                repair()
                host.hidden_files -= 1
                self._repaired_at = self._clock.now

        self._world.tell(f"{host.name} cannot read {place[0]}/{place[1][:19]}")
        host.hidden_files += 1
        self._repairs.append(end)
        self._after(0.3 + 3 * fault.duration_s, end)

    def has_hidden_files(self, since: float = 0.0) -> bool:
        """Return whether a file has been missing or unreadable at any moment since then."""
        return bool(self._repairs) or self._repaired_at >= since

    def _kill_and_damage(self, host: Host) -> None:
        """Kill a server, and flip a bit of its newest snapshot."""
        world, first, was_training = self._world, self._world.hosts[0], self._world.is_training
        self._kill("kill server", [host], 0.1)
        own = host.snapshots()
        # The log may have a gap after the older snapshot, for example after `set`.
        has_log = any(job.server.durability == "log" for job in world.scenario.jobs)
        # With a missing file as well, the older snapshot may be gone.
        if has_log or self._repairs or not own or (host.number, own[-1]) in self._damaged:
            return
        # The coordinator names its file last, so its snapshots are those that were complete.
        complete = first.snapshots()
        is_second = any((each.number, inode) in self._damaged for each in world.hosts for inode in each.snapshots())
        # An earlier damaged snapshot may have been moved aside, and its replacement not be written yet.
        has_common = _versions(host, own[:-1]) & _versions(first, complete) if not is_second else set()
        has_spare = len(complete) > 1 and bool(has_common) and not host.is_archived(own[-1])
        if not has_spare and self._rng.random() > 0.01:
            return
        self.exceeds_guarantees |= not has_spare
        intact_version = _describe(first, complete[-2])["engine"]["version"] if has_spare else 0
        world.oracles[_describe(host, own[-1])["job_id"]].disk_corrupted(intact_version)
        world.tell(f"the newest snapshot of {host.name} is damaged")
        self.in_training["damage snapshot"] += was_training
        self._damaged.add((host.number, own[-1]))
        host.disk.flip(own[-1], self._rng)

    def _strike_worker(self, fault: Fault, worker: Worker) -> None:
        workers = self._world.workers
        match fault.kind:
            case "kill worker":
                self.count(fault.kind)
                worker.restart_delay_s = fault.duration_s
                workers.kill(worker)
            case "leave" if not worker.task.cancelling():
                self.count(fault.kind)
                worker.restart_delay_s = fault.duration_s
                worker.task.cancel()
                worker.process.wake()
            # Two processes with one rank could take turns, and each would then skip steps.
            case "join" if len(workers.alive) < _MAX_WORKERS and self._world.current_user.life.may_repeat:
                self.count(fault.kind)
                workers.start(worker.user, worker.site)
            case "freeze worker":
                self._freeze(fault.kind, worker.process, fault.duration_s * 3)
            case "slow worker":
                self.count(fault.kind)
                worker.slowdown = 20.0
            case "fail worker":
                worker.fails = True
            case "reset worker":
                self._reset(fault, worker.process)
            case "reset worker while servers wait":
                self._resets_in_pause.append(partial(self._reset, fault, worker.process))

    def _reset(self, fault: Fault, process: Process | None) -> None:
        """Break a connection that this process has opened; for None, any connection."""
        if connections := [each for each in self._world.network.connections if process in (None, each.processes[0])]:
            self.count(fault.kind)
            connections[fault.number // 7 % len(connections)].reset()

    def _strike_network(self, fault: Fault) -> None:
        world = self._world
        if fault.kind == "reset":
            self._reset(fault, None)
        elif fault.kind == "split network":
            first, *followers = [host.process for host in world.hosts]
            workers = [worker.process for worker in world.workers.alive]
            pairs = [(first, other) for other in (world.client, *workers, *followers)]
            pairs += [(follower, worker) for follower in followers for worker in workers]
            one, other = pairs[fault.number % len(pairs)]
            if one is not None and other is not None:
                self.count(fault.kind)
                world.network.part(one, other)
                self._after(fault.duration_s * 5, partial(world.network.heal, frozenset((one.name, other.name))))

    def _send_request(self, fault: Fault) -> None:
        world = self._world
        user = self._rng.choice((world.current_user, world.current_user, *world.users))
        requests = {
            "export": user.export,
            "checkpoint": user.checkpoint,
            "set": user.set_policy,
            "stop job": user.stop,
            "invalid request": user.send_invalid_request,
        }
        if fault.kind == "set" and fault.number % 2 and user.life.job.train.mode == "sync":
            self._sets_in_round = True
        elif fault.kind in requests:
            self.count(fault.kind)
            world.client.start(requests[fault.kind]())
        if user.life.job.task.options.get("rows"):
            # A single read is seldom in progress when a row changes, so a client reads tables with every request.
            world.client.start(user.keep_exporting())

    def _postpone_healing(self) -> None:
        self.last_at = now = self._clock.now
        self._after(QUIET_S, lambda: self._heal() if self.last_at == now else None)

    def _heal(self) -> None:
        world = self._world
        world.tell("the faults without a duration end")
        self._power_cut_hosts = []
        for repair in [*self._repairs]:
            repair()
        for host in world.hosts:
            host.trap = host.stall = host.disk_fault = None
        if world.network.unreliable:
            world.network.unreliable = False
            for connection in list(world.network.connections):
                connection.reset()
        for worker in world.workers.alive:
            worker.slowdown, worker.fails = 1.0, False


def _versions(host: Host, inodes: list[int]) -> set[int]:
    """Return the versions of θ in these snapshots."""
    return {state["version"] for inode in inodes if (state := _describe(host, inode)["engine"])}


def _describe(host: Host, inode: int) -> Any:
    """Return the job's id and the engine's state in a snapshot."""
    return json.loads(metadata_of(host.disk.content.files[inode])["snapshot"])
