"""Files that only their owner can read on Windows, which has access lists instead of modes.

The module can be imported on every system, but only `Permissions` works on all of them.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import POINTER, byref, c_int, c_uint8, c_uint16, c_uint32, c_void_p, c_wchar_p
from functools import cache
from typing import Any, NamedTuple

#: The security identifier of the group Everyone.
EVERYONE = "S-1-1-0"
#: SYSTEM and Administrators can take over any file, as root can. CREATOR OWNER and OWNER RIGHTS stand for the owner.
_TRUSTED_ACCOUNTS = frozenset({"S-1-5-18", "S-1-5-32-544", "S-1-3-0", "S-1-3-4"})

_GENERIC_READ = 0x80000000
_GENERIC_WRITE = 0x40000000
_GENERIC_ALL = 0x10000000
#: The rights that allow reading. The number is FILE_READ_DATA.
_READ_RIGHTS = _GENERIC_ALL | _GENERIC_READ | 0x1
#: The rights that allow changes. The numbers are FILE_WRITE_DATA, FILE_APPEND_DATA, WRITE_DAC and WRITE_OWNER.
_WRITE_RIGHTS = _GENERIC_ALL | _GENERIC_WRITE | 0x2 | 0x4 | 0x40000 | 0x80000

# The other constants have the names of the Windows API.
_TOKEN_QUERY = 0x8
_TOKEN_USER = 1
_SE_FILE_OBJECT = 1
_OWNER_AND_DACL_SECURITY_INFORMATION = 0x1 | 0x4
_ACCESS_ALLOWED_ACE_TYPE = 0
_ACCESS_ALLOWED_CALLBACK_ACE_TYPE = 9
_FILE_SHARE_READ_WRITE = 0x3
_CREATE_NEW = 1
_FILE_FLAG_OPEN_REPARSE_POINT = 0x00200000


class Permissions(NamedTuple):
    """The owner of a file and its access list. Accounts are security identifiers, such as `S-1-5-18`."""

    owner: str
    #: The account and the mask of each entry that allows something. Entries that deny are left out, to be safe.
    allowed: tuple[tuple[str, int], ...]

    def belongs_to(self, user: str) -> bool:
        """Return whether the user owns the file. An administrator's files often belong to the group Administrators."""
        return self.owner in {user, *_TRUSTED_ACCOUNTS}

    def other_readers(self, user: str) -> list[str]:
        """Return who can read the file, besides the user and the administrators."""
        return sorted({account for account, mask in self.allowed if mask & _READ_RIGHTS} - {user, *_TRUSTED_ACCOUNTS})

    def other_writers(self, user: str) -> list[str]:
        """Return who can change the file or its access list, besides the user and the administrators."""
        return sorted(
            {self.owner, *(account for account, mask in self.allowed if mask & _WRITE_RIGHTS)}
            - {user, *_TRUSTED_ACCOUNTS}
        )


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", c_uint32), ("descriptor", c_void_p), ("is_inherited", c_int))


class _List(ctypes.Structure):
    _fields_ = (("revision", c_uint16), ("size", c_uint16), ("count", c_uint16))


class _Entry(ctypes.Structure):
    _fields_ = (("type", c_uint8), ("flags", c_uint8), ("size", c_uint16), ("mask", c_uint32), ("account", c_uint32))


def create_private(path: str) -> int:
    """Create a file that only this user can open, and return a descriptor for writing.

    The list is set at creation. If it were set later, another user could open the file in between and keep it open.

    Raises:
        OSError: if the file exists or cannot be created.
    """
    if sys.platform != "win32":
        raise NotImplementedError
    import msvcrt

    # P: nothing is inherited from the folder. FA: all rights.
    text = f"O:{current_user()}D:P(A;;FA;;;{current_user()})"
    with _allocated() as descriptor:
        _call("advapi32", "ConvertStringSecurityDescriptorToSecurityDescriptorW", text, 1, byref(descriptor), None)
        attributes = _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)
        create = _library("kernel32").CreateFileW
        create.restype = ctypes.c_ssize_t
        access = c_uint32(_GENERIC_READ | _GENERIC_WRITE), _FILE_SHARE_READ_WRITE
        handle = create(path, *access, byref(attributes), _CREATE_NEW, _FILE_FLAG_OPEN_REPARSE_POINT, None)
        if handle == -1:
            code = ctypes.get_last_error()
            raise OSError(None, ctypes.FormatError(code), path, code)
    return msvcrt.open_osfhandle(handle, os.O_WRONLY | os.O_NOINHERIT)


def permissions_of(descriptor: int) -> Permissions:
    """Return the permissions of an open file.

    Raises:
        OSError: if they cannot be read.
    """
    if sys.platform != "win32":
        raise NotImplementedError
    import msvcrt

    owner = c_void_p()
    entries = POINTER(_List)()
    allowed = []
    with _allocated() as security:
        query = c_void_p(msvcrt.get_osfhandle(descriptor)), _SE_FILE_OBJECT, _OWNER_AND_DACL_SECURITY_INFORMATION
        if code := _library("advapi32").GetSecurityInfo(
            *query, byref(owner), None, byref(entries), None, byref(security)
        ):
            raise ctypes.WinError(code)
        if not owner or not entries:
            # A file without a list, as on a FAT drive, is open to all.
            return Permissions(EVERYONE, ((EVERYONE, _GENERIC_ALL),))
        for index in range(entries.contents.count):
            pointer = POINTER(_Entry)()
            _call("advapi32", "GetAce", entries, index, byref(pointer))
            entry = pointer.contents
            if entry.type in (_ACCESS_ALLOWED_ACE_TYPE, _ACCESS_ALLOWED_CALLBACK_ACE_TYPE):
                allowed.append((_account(byref(entry, _Entry.account.offset)), entry.mask))
        return Permissions(_account(owner), tuple(allowed))


@cache
def current_user() -> str:
    """Return the account that runs this process."""
    token = c_void_p()
    size = c_uint32()
    user = ctypes.create_string_buffer(256)
    # The handle -1 is this process.
    _call("advapi32", "OpenProcessToken", c_void_p(-1), _TOKEN_QUERY, byref(token))
    try:
        _call("advapi32", "GetTokenInformation", token, _TOKEN_USER, user, len(user), byref(size))
    finally:
        _call("kernel32", "CloseHandle", token)
    return _account(c_void_p.from_buffer(user))


def _account(pointer: Any) -> str:
    """Return a security identifier as text."""
    with _allocated() as text:
        _call("advapi32", "ConvertSidToStringSidW", pointer, byref(text))
        return str(ctypes.cast(text, c_wchar_p).value)


@contextmanager
def _allocated() -> Iterator[c_void_p]:
    """Yield a pointer for memory that Windows allocates, and free the memory afterwards."""
    pointer = c_void_p()
    try:
        yield pointer
    finally:
        _library("kernel32").LocalFree(pointer)


def _call(library: str, function: str, *arguments: Any) -> None:
    """Call a function that returns 0 if it fails."""
    if sys.platform == "win32" and not getattr(_library(library), function)(*arguments):
        raise ctypes.WinError(ctypes.get_last_error())


@cache
def _library(name: str) -> Any:
    if sys.platform != "win32":
        raise NotImplementedError
    return ctypes.WinDLL(name, use_last_error=True)
