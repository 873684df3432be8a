"""Takes away what Linux has and macOS lacks, in every Python process that has this folder on its PYTHONPATH.

Names disappear for everybody. Only paramserver is told that it runs on macOS and has no /proc, because the compiled
libraries are still those for Linux. The list comes from the documentation of Python, not from a Mac.
"""

import ctypes
import errno
import fcntl
import fnmatch
import mmap
import os
import resource
import select
import selectors
import socket
import sys
import sysconfig
import time
import types

LINUX_ONLY = {
    fcntl: ["F_*SEAL*", "F_?ETPIPE_SZ"],
    mmap: ["MADV_*HUGEPAGE", "MAP_POPULATE"],
    os: ["*affinity", "fdatasync", "memfd_create", "MFD_*", "O_PATH", "O_TMPFILE", "pidfd_open", "pipe2", "posix_f*"],
    resource: ["prlimit"],
    select: ["epoll", "EPOLL*"],
    socket: ["SO_PEERCRED", "TCP_CONGESTION", "TCP_INFO", "TCP_KEEPIDLE", "TCP_QUICKACK", "TCP_USER_TIMEOUT"],
    time: ["CLOCK_BOOTTIME"],
}
LINUX_ONLY_IN_C = "prctl", "mallopt", "malloc_trim", "memfd_create"
STANDARD_LIBRARY = sysconfig.get_path("stdlib")
OPEN_MAX, UNLIMITED = 10_240, 2**63 - 1


def is_ours(frame):
    return frame.f_globals.get("__name__", "").startswith("paramserver") or frame.f_code.co_filename.endswith(
        "parent_death.py"
    )


def we_are_calling():
    """Return whether paramserver is the caller, directly or through the standard library."""
    frame = sys._getframe()
    while frame is not None:
        file = frame.f_code.co_filename
        if file != __file__ and ("site-packages" in file or not file.startswith((STANDARD_LIBRARY, "<frozen"))):
            return is_ours(frame)
        frame = frame.f_back
    return False


class System(types.ModuleType):
    # Python 3.14 would bypass a property of a module in code that has run several times.
    def __getattribute__(self, name):
        if name == "platform" and is_ours(sys._getframe(1)):
            return "darwin"
        return super().__getattribute__(name)


class Mapping(mmap.mmap):
    def resize(self, _length):
        raise SystemError("there is no mremap")


def refuse_kernel_files(path):
    if str(path).startswith(("/proc/", "/sys/")) and we_are_calling():
        raise FileNotFoundError(errno.ENOENT, "macOS has no such file", str(path))


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        refuse_kernel_files(arguments[0])


def readlink(path, read=os.readlink, **options):
    refuse_kernel_files(path)
    return read(path, **options)


def c_function(library, name, find=ctypes.CDLL.__getitem__):
    if name in LINUX_ONLY_IN_C and we_are_calling():
        raise AttributeError(f"macOS has no {name}")
    return find(library, name)


def getrlimit(kind, get=resource.getrlimit):
    return (get(kind)[0], UNLIMITED) if kind == resource.RLIMIT_NOFILE else get(kind)


def setrlimit(kind, limits, get=resource.getrlimit, put=resource.setrlimit):
    if kind == resource.RLIMIT_NOFILE:
        if limits[0] > OPEN_MAX:
            raise ValueError("the limit is above OPEN_MAX")
        limits = min(limits[0], get(kind)[1]), get(kind)[1]
    put(kind, limits)


for module, patterns in LINUX_ONLY.items():
    for name in {name for pattern in patterns for name in fnmatch.filter(dir(module), pattern)}:
        delattr(module, name)
        if name in getattr(module, "__all__", ()):
            module.__all__.remove(name)
if hasattr(os, "process_cpu_count"):
    os.process_cpu_count = os.cpu_count
selectors.DefaultSelector = selectors.PollSelector
sys.__class__, mmap.mmap, os.readlink, ctypes.CDLL.__getitem__ = System, Mapping, readlink, c_function
sys.addaudithook(audit)
resource.getrlimit, resource.setrlimit, resource.RLIM_INFINITY = getrlimit, setrlimit, UNLIMITED
# A terminal starts with this limit.
setrlimit(resource.RLIMIT_NOFILE, (256, UNLIMITED))
