"""Several machines on one Linux host, for tests and benchmarks that need a network.

Each machine has its own network, processes, shared memory, host name and home folder (namespaces). All other files
are shared. A link with a limited rate (`tc tbf`) connects each machine to one switch, which has no route to the host's
network. A namespace has no name, and lives only as long as a process that reads from a pipe of this process. So
nothing is left behind, even if this process is killed.

    with Network(folder) as network:
        first, second = network.add(mbit=200), network.add(mbit=200)
        first.start(["paramserver", "serve", "--listen", "0.0.0.0:50051"])
        second.start(["paramserver", "work", "--server", first.at(50051)])
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any, NamedTuple

#: The programs of this interpreter's environment come first. Ordinary users often lack `sbin` in their path.
_PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", ""), "/usr/sbin", "/sbin"])

#: A link that was idle lets this many bytes pass at once.
BURST_BYTES = 128 << 10


class Unavailable(Exception):
    """This host cannot emulate machines; the message says why."""


class Traffic(NamedTuple):
    """Bytes on the link of a machine, with the headers of packets."""

    received: int
    sent: int

    def since(self, earlier: Traffic) -> Traffic:
        """Return the bytes after an earlier reading."""
        return Traffic(self.received - earlier.received, self.sent - earlier.sent)


class Running(NamedTuple):
    """A process on a machine. The ids are those of the host, so they work with `os.kill`."""

    pid: int
    parent: int
    command: str


class Process(subprocess.Popen[Any]):
    """A command on a machine. `pid` is that of `nsenter`, which waits for the command; signals go to the command."""

    def send_signal(self, number: int) -> None:
        """Send a signal to the command, unless it has ended."""
        while self.poll() is None:
            # Right after the start, `nsenter` has no child yet.
            for child in (each for each in _processes() if each.parent == self.pid):
                with suppress(ProcessLookupError):
                    os.kill(child.pid, number)
                # `nsenter` stops after its child, and would miss a SIGCONT before that.
                if number == signal.SIGSTOP:
                    os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
                elif number in (signal.SIGCONT, signal.SIGKILL):
                    super().send_signal(signal.SIGCONT)
                return


class Network(AbstractContextManager["Network"]):
    """A switch and its machines, which work in `folder`. With `ipv6`, machines have no IPv4 address on their link.

    Raises:
        Unavailable: if a program is missing or namespaces are not allowed.
    """

    def __init__(self, folder: Path, ipv6: bool = False) -> None:
        for program, package in {"ip": "iproute2", "tc": "iproute2", "unshare": "util-linux"}.items():
            if shutil.which(program, path=_PATH) is None:
                raise Unavailable(f"machines need the program `{program}`: install {package}")
        self.folder, self.ipv6 = folder, ipv6
        self.machines: list[Machine] = []
        #: The file /etc/hosts of all machines. It has the name and the address of each.
        self.hosts = folder / "hosts"
        self.hosts.write_text("127.0.0.1 localhost\n::1 localhost\n", encoding="utf-8")
        user = [] if os.geteuid() == 0 else ["--map-root-user"]
        self._switch = _Holder(["unshare", *user, "--net"], "ip link add name switch up type bridge")

    def __exit__(self, *_: object) -> None:
        for machine in self.machines:
            machine.remove()
        self._switch.end()

    def add(self, mbit: float | None = None) -> Machine:
        """Start a machine whose link carries `mbit` Mbit/s in each direction; None: as much as the host can.

        Raises:
            Unavailable: if the kernel does not allow it.
        """
        machine = Machine(self, len(self.machines), self._switch)
        self.machines.append(machine)
        machine.connect()
        machine.limit(mbit)
        machine.boot()
        return machine


class Machine:
    """One machine of a `Network`. Its link is `eth0`."""

    def __init__(self, network: Network, number: int, switch: _Holder) -> None:
        self.name = f"machine{number}"
        #: The IP address of its link.
        self.host = f"fd61::{number + 1:x}" if network.ipv6 else f"10.61.0.{number + 1}"
        self.home = network.folder / f"home-{self.name}"
        self._network, self._switch, self._port = network, switch, f"port{number}"
        #: It stays the same after a power failure, because the other machines remember it.
        self._mac = f"02:61:00:00:{number // 256:02x}:{number % 256:02x}"
        self._net = self._new_net()
        #: The first process. When it ends, the kernel ends all others.
        self._init: _Holder | None = None
        self._started: list[Process] = []
        self._delay: _Holder | None = None

    def _new_net(self) -> _Holder:
        return _Holder([*self._switch.enter(), "unshare", "--net"], "ip link set dev lo up")

    def connect(self) -> None:
        """Make the link to the switch."""
        self._switch.run(
            f"ip link add name {self._port} type veth peer name eth0 address {self._mac} netns {self._net.pid}",
            f"ip link set dev {self._port} master switch up",
        )
        address = f"{self.host}/64 nodad" if self._network.ipv6 else f"{self.host}/24"
        self.configure(f"ip address add {address} dev eth0", "ip link set dev eth0 up")
        with self._network.hosts.open("a", encoding="utf-8") as hosts:
            hosts.write(f"{self.host} {self.name}\n")

    def configure(self, *commands: str) -> str:
        """Run shell commands such as `ip route add …` in the network of this machine, and return their output."""
        return self._net.run(*commands)

    def limit(self, mbit: float | None) -> None:
        """Set the rate of the link in each direction; None: no limit."""
        queue = "pfifo" if mbit is None else f"tbf rate {round(mbit * 1e6)}bit burst {BURST_BYTES} latency 100ms"
        self._switch.run(f"tc qdisc replace dev {self._port} root {queue}")
        self.configure(f"tc qdisc replace dev eth0 root {queue}")

    def delay(self, seconds: float) -> None:
        """Delay each packet of the link, in both directions. `unplug` and `power_off` do not work after this."""
        near, far, bridge = (f"{name}{self._port}" for name in ("near", "far", "own"))
        self._switch.run(f"ip link add name {bridge} up type bridge", f"ip link set dev {self._port} master {bridge}")
        for tap, master in ((near, bridge), (far, "switch")):
            self._switch.run(f"ip tuntap add {tap} mode tap vnet_hdr", f"ip link set dev {tap} master {master} up")
        script = Path(__file__).with_name("delay.py")
        self._delay = _Holder(self._switch.enter(), f"exec '{sys.executable}' -IS '{script}' {seconds} {near} {far}")

    def unplug(self) -> None:
        """Silently drop all packets to and from this machine."""
        self._switch.run(f"ip link set dev {self._port} nomaster")

    def plug(self) -> None:
        """Undo `unplug`."""
        self._switch.run(f"ip link set dev {self._port} master switch")

    def traffic(self) -> Traffic:
        """Return the bytes that the link has carried so far."""
        lines = Path(f"/proc/{self._net.pid}/net/dev").read_text(encoding="utf-8").splitlines()
        counts = next(line.partition(":")[2].split() for line in lines if line.strip().startswith("eth0:"))
        return Traffic(int(counts[0]), int(counts[8]))

    def at(self, port: int) -> str:
        """Return the address of a port of this machine, as other machines use it."""
        return f"[{self.host}]:{port}" if ":" in self.host else f"{self.host}:{port}"

    def boot(self) -> None:
        """Start the machine, also after `kill`."""
        assert self._init is None, f"{self.name} is running"
        self.home.mkdir(exist_ok=True)
        self._init = _Holder(
            [*self._net.enter(), "unshare", "--pid", "--ipc", "--uts", "--mount-proc", "--kill-child"],
            f"hostname {self.name}",
            "mount -t tmpfs none /dev/shm",
            f"mount --bind '{self._network.hosts}' /etc/hosts",
        )

    def start(
        self, command: Sequence[object], env: Mapping[str, str] | None = None, cwd: Path | None = None, **options: Any
    ) -> Process:
        """Start a command, by default in the folder of the network. `env` is added to this process's environment.

        `options` are those of `subprocess.Popen`. The process ends with the machine.
        """
        assert self._init is not None, f"{self.name} was killed"
        enter = self._init.enter(pid="pid_for_children", ipc="ipc", uts="uts", mount="mnt")
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
        process = Process(
            [*enter, "env", "-C", str(cwd or self._network.folder), *map(str, command)],
            env={**inherited, "PATH": _PATH, "HOME": str(self.home), **(env or {})},
            **{"stdin": subprocess.DEVNULL, **options},
        )
        self._started.append(process)
        return process

    def forward(self, port: int) -> str:
        """Return an address at which this process reaches a port of the machine, without using its link."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            script = Path(__file__).with_name("forward.py")
            command = [sys.executable, "-IS", script, listener.fileno(), self.host, port]
            self.start(command, pass_fds=[listener.fileno()])
            return f"127.0.0.1:{listener.getsockname()[1]}"

    def processes(self) -> list[Running]:
        """Return all processes of this machine."""
        if self._init is None:
            return []
        own = os.readlink(f"/proc/{self._init.pid}/ns/pid_for_children")
        found = []
        for process in _processes():
            with suppress(OSError):
                if os.readlink(f"/proc/{process.pid}/ns/pid") == own:
                    found.append(process)
        return found

    def kill(self) -> None:
        """Kill all processes at once. Their connections are reset; see also `power_off`."""
        if self._init is None:
            return
        self._init.hang_up()
        for process in self._started:
            while process.poll() is None:
                # An `nsenter` that stops with its child would never reap it.
                subprocess.Popen.send_signal(process, signal.SIGCONT)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(0.1)
        self._init.end()
        self._init = None
        while self._started:
            # Closes the pipes too.
            with self._started.pop():
                pass

    def power_off(self) -> None:
        """Kill the machine and forget its connections, without telling the other machines."""
        self._switch.run(f"ip link delete {self._port}")
        self.remove()
        self._net = self._new_net()

    def power_on(self) -> None:
        """Undo `power_off`. The rate of the link is no longer limited."""
        self.connect()
        self.boot()

    def remove(self) -> None:
        """Kill the machine and remove its link."""
        self.kill()
        self._net.end()
        if self._delay is not None:
            self._delay.end()


class _Holder:
    """A process that makes namespaces with `command`, runs `setup` in them, and lives until its input is closed."""

    def __init__(self, command: Sequence[str], *setup: str) -> None:
        # The shell stays, because the first process of a machine has to reap orphans.
        script = " && ".join([*setup, "echo ready", "cat", "exit"])
        self._process = subprocess.Popen(
            [*command, "sh", "-c", script],
            env={"PATH": _PATH},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            start_new_session=True,
        )
        self.pid = self._process.pid
        assert self._process.stdout is not None
        if not self._process.stdout.readline():
            raise Unavailable(f"this host does not allow machines: {self._process.communicate()[1].strip()}")

    def enter(self, **others: str) -> list[str]:
        """Return the start of a command that runs in the holder's network, and in `others`: option to file name."""
        spaces = {"net": "net", **others} | ({} if os.geteuid() == 0 else {"user": "user"})
        options = [f"--{option}=/proc/{self.pid}/ns/{name}" for option, name in spaces.items()]
        return ["nsenter", "--preserve-credentials", *options]

    def run(self, *commands: str) -> str:
        command = [*self.enter(), "sh", "-c", " && ".join(commands)]
        done = subprocess.run(command, env={"PATH": _PATH}, capture_output=True, encoding="utf-8", check=False)
        if done.returncode:
            raise Unavailable(f"`{command[-1]}` has failed: {done.stderr.strip()}")
        return done.stdout

    def hang_up(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()

    def end(self) -> None:
        with self._process:
            pass


def _processes() -> Iterator[Running]:
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            parent = int((folder / "stat").read_bytes().rpartition(b")")[2].split()[1])
            command = (folder / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            yield Running(int(folder.name), parent, command.strip())
