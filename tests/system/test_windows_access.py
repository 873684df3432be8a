"""Only its owner can read the key on Windows."""

from __future__ import annotations

import ctypes
import sys
from pathlib import Path

import pytest

from paramserver.system.new_files import PRIVATE_MODE, create
from paramserver.system.owners import acl_exposure, is_own_file
from paramserver.system.windows.access import EVERYONE, Permissions, current_user, permissions_of
from paramserver.wire.errors import RequestError
from paramserver.wire.security import keys

ANN, BOB, SYSTEM, ADMINISTRATORS = "S-1-5-21-7-1001", "S-1-5-21-7-1002", "S-1-5-18", "S-1-5-32-544"
#: The masks that icacls calls F, R, RA, AD and WDAC.
FULL, READ, READ_ATTRIBUTES, APPEND, CHANGE_LIST = 0x1F01FF, 0x120089, 0x80, 0x4, 0x40000

on_windows = pytest.mark.skipif(sys.platform != "win32", reason="needs the access lists of Windows")


@pytest.mark.parametrize("owner", [ANN, ADMINISTRATORS])
def test_a_file_as_windows_creates_it_in_a_profile_is_safe(owner: str) -> None:
    allowed = (SYSTEM, FULL), (ADMINISTRATORS, FULL), (ANN, FULL), (EVERYONE, READ_ATTRIBUTES)
    assert not acl_exposure(Path("key"), Permissions(owner, allowed), ANN)


@pytest.mark.parametrize(
    ("mask", "verb"), [(READ, "read"), (1 << 31, "read"), (APPEND, "change"), (CHANGE_LIST, "change")]
)
def test_an_entry_for_another_user_is_named(mask: int, verb: str) -> None:
    found = acl_exposure(Path("key"), Permissions(ANN, ((ANN, FULL), (BOB, mask))), ANN)
    assert found.startswith(f"other users can {verb} the key key, which is open to {BOB}.")
    assert found.endswith(f'`icacls "key" /inheritance:r /grant:r *{ANN}:F /remove:g *{BOB}`')


def test_a_key_with_another_owner_is_unsafe_whatever_its_access_list_says() -> None:
    found = acl_exposure(Path("key"), Permissions(BOB, ((ANN, FULL),)), ANN)
    assert "can change" in found
    assert f"/setowner *{ANN}" in found


@on_windows
def test_a_private_file_is_private_from_the_start(tmp_path: Path) -> None:
    with create(tmp_path / "key", PRIVATE_MODE) as file:
        assert {account for account, _ in permissions_of(file.fileno()).allowed} - {SYSTEM} == {current_user()}
        file.write(b"a\nb")
    assert (tmp_path / "key").read_bytes() == b"a\nb"
    assert is_own_file(tmp_path / "key")
    with pytest.raises(FileExistsError):
        create(tmp_path / "key", PRIVATE_MODE)


@on_windows
def test_a_key_that_everyone_can_read_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(keys.KEY_VARIABLE)
    monkeypatch.setenv(keys.FILE_VARIABLE, str(tmp_path / "key"))
    keys.ensure_key()
    assert keys.own_key()
    api, descriptor = ctypes.windll.advapi32, ctypes.c_void_p()
    text = f"D:P(A;;FA;;;{current_user()})(A;;FR;;;{EVERYONE})"
    assert api.ConvertStringSecurityDescriptorToSecurityDescriptorW(text, 1, ctypes.byref(descriptor), None)
    # 4 is DACL_SECURITY_INFORMATION.
    assert api.SetFileSecurityW(str(tmp_path / "key"), 4, descriptor)
    with pytest.raises(RequestError, match=f"other users can read the key .* open to {EVERYONE}.*icacls"):
        keys.own_key()
