"""The shared key: where it is stored, who can read it, and who accepts its certificates."""

from __future__ import annotations

import os
import ssl
import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from paramserver.wire.errors import RequestError
from paramserver.wire.security import keys as security
from paramserver.wire.security.certificates import FOREVER, TLS_NAME, Certificate, Key, certificate_for


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A user without a key."""
    monkeypatch.delenv(security.KEY_VARIABLE, raising=False)
    monkeypatch.delenv(security.FILE_VARIABLE, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path


def test_the_first_process_makes_a_key_that_only_its_user_can_read(home: Path) -> None:
    security.ensure_key()
    file = home / "config/paramserver/key"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert stat.S_IMODE(file.parent.stat().st_mode) == 0o700
    first = security.own_key()
    assert first is not None
    assert len(first) == 32
    security.ensure_key()
    assert security.own_key() == first
    assert [path.name for path in file.parent.iterdir()] == ["key"]


def test_two_processes_that_make_a_key_at_once_agree_on_one(home: Path) -> None:
    file = home / "config/paramserver/key"
    security.write_key(file, security.new_key())
    before = file.read_text()
    security.write_key(file, security.new_key())
    assert file.read_text() == before
    security.write_key(file, security.new_key(), replace=True)
    assert file.read_text() != before


@pytest.mark.usefixtures("home")
def test_a_client_without_a_key_is_told_where_to_get_it() -> None:
    with pytest.raises(RequestError, match=r"there is no key at .*Run `paramserver key` .* set PARAMSERVER_KEY here"):
        security.own_key()


def test_a_key_that_cannot_be_saved_is_an_error(home: Path) -> None:
    (home / "config").write_text("a file where the folder should be")
    for ensure in (security.ensure_key, security.ensure_server_key):
        with pytest.raises(RequestError, match=r"cannot be saved in .*config/paramserver/key: .* PARAMSERVER_KEY_FILE"):
            ensure()
    assert security.KEY_VARIABLE not in os.environ


def test_a_local_run_needs_no_saved_key(
    home: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (home / "config").write_text("a file where the folder should be")
    monkeypatch.setenv(security.RUN_VARIABLE, security.new_key())
    security.ensure_server_key()
    security.ensure_key_for_run()
    assert security.derive_key("run") == security.derive_key("run") != ""
    assert "a new key cannot be saved" in caplog.text
    monkeypatch.delenv(security.KEY_VARIABLE)


@pytest.mark.parametrize("text", ["short", "ü" * 43, "A" * 44, "A" * 42 + "*"])
def test_a_malformed_key_is_refused(home: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv(security.KEY_VARIABLE, text)
    with pytest.raises(RequestError, match=r"PARAMSERVER_KEY does not contain a valid key\. A key has 43 characters"):
        security.own_key()
    monkeypatch.delenv(security.KEY_VARIABLE)
    monkeypatch.setenv(security.FILE_VARIABLE, str(home / "secret"))
    (home / "secret").write_text("short")
    (home / "secret").chmod(0o600)
    with pytest.raises(RequestError, match=r"secret does not contain a valid key"):
        security.own_key()


@pytest.mark.parametrize("text", ["A" * 43, "a" * 43, "3q2-7w" + "A" * 37])
def test_a_key_that_can_be_guessed_is_refused(home: Path, monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv(security.KEY_VARIABLE, text)
    with pytest.raises(RequestError, match=r"not random.* unset PARAMSERVER_KEY and run `paramserver key`"):
        security.own_key()
    monkeypatch.delenv(security.KEY_VARIABLE)
    security.write_key(home / "config/paramserver/key", text)
    with pytest.raises(RequestError, match=r"not random.* run `paramserver key --new`"):
        security.ensure_key()
    assert security.change_key() is None, "nobody can keep using it"
    security.ensure_key()


@pytest.mark.parametrize(
    ("mode", "owner", "user", "fault"),
    [
        (0o600, 1000, 1000, ""),
        (0o644, 1000, 1000, r"can read .*`chmod 600 "),
        (0o620, 1000, 1000, r"can change .*`chmod 600 "),
        (0o440, 0, 1000, ""),
        (0o644, 0, 1000, ""),
        (0o644, 0, 0, ""),
        (0o666, 0, 0, r"can change .*`chmod go-w "),
    ],
    ids=["own", "readable", "writable", "secret-440", "secret-644", "secret-of-root", "writable-of-root"],
)
def test_a_key_file_that_is_open_to_others_is_refused_but_not_a_mounted_secret(
    home: Path, monkeypatch: pytest.MonkeyPatch, mode: int, owner: int, user: int, fault: str
) -> None:
    security.ensure_key()
    fstat = os.fstat

    def owned(descriptor: int) -> os.stat_result:
        found = [*fstat(descriptor)]
        found[0], found[4] = stat.S_IFREG | mode, owner
        return os.stat_result(found)

    with monkeypatch.context() as patch:
        patch.setattr(security.os, "fstat", owned)
        patch.setattr(security.os, "geteuid", lambda: user)
        if not fault:
            assert security.own_key() is not None
            return
        with pytest.raises(RequestError, match=fault + str(home)):
            security.own_key()


def test_an_old_key_is_kept_for_a_week(home: Path) -> None:
    assert security.change_key() is None
    first = security.own_key()
    until = security.change_key()
    assert until is not None
    assert timedelta(days=6.9) < until - datetime.now(UTC) <= timedelta(days=7)
    assert security.own_key() != first
    security.change_key()
    old = home / "config/paramserver/key.old"
    assert stat.S_IMODE(old.stat().st_mode) == 0o600
    assert len(old.read_text().splitlines()) == 2
    assert first in security.accepted_keys()
    old.write_text(old.read_text().replace(f" {until.year}-", " 2001-"))
    assert first not in security.accepted_keys()


@pytest.mark.usefixtures("home")
def test_the_processes_of_a_run_accept_only_its_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    security.ensure_key()
    users = security.own_certificate()
    monkeypatch.setenv(security.RUN_VARIABLE, security.new_key())
    runs = security.own_certificate()
    assert users is not None
    assert runs is not None
    assert _meet(tmp_path, runs, runs)
    assert not _meet(tmp_path, users, runs)


OLD, NEW, THIRD = (security._decode(security.new_key(), "") for _ in range(3))
SOON, PAST = datetime.now(UTC) + timedelta(days=1), datetime.now(UTC) - timedelta(days=1)


def test_key_rotation_locks_out_no_process(tmp_path: Path) -> None:
    old, new = certificate_for(OLD), certificate_for(NEW)
    both = certificate_for(NEW, (Key(OLD, SOON),))
    later = certificate_for(THIRD, (Key(NEW, SOON), Key(OLD, SOON)))
    for knows_both in (both, later):
        for other in (old, new, both, later):
            assert _meet(tmp_path, knows_both, other)
    assert not _meet(tmp_path, old, new)
    assert not _meet(tmp_path, old, certificate_for(NEW, (Key(OLD, PAST),))), "its time is over"


def test_a_run_key_cannot_impersonate_the_old_key_of_the_user(tmp_path: Path) -> None:
    """The certificates that a process sends in a handshake must not let its peers sign for third parties."""
    old, run = certificate_for(OLD), certificate_for(THIRD)
    shown = certificate_for(NEW, (Key(OLD, SOON), Key(THIRD, FOREVER))).certificate
    authorities = shown[shown.index(b"-----END") :].partition(b"\n")[2]
    forged = run._replace(certificate=run.certificate + authorities)
    assert _meet(tmp_path, run, forged)
    assert not _meet(tmp_path, old, forged)


def test_a_certificate_for_tools_cannot_be_used_by_a_server(tmp_path: Path) -> None:
    ours, tool = certificate_for(OLD), certificate_for(OLD, only_as_client=True)
    assert _shakes_hands(tmp_path, server=ours, client=tool)
    assert not _shakes_hands(tmp_path, server=tool, client=ours)


def test_certificates_are_accepted_only_by_holders_of_the_key(tmp_path: Path) -> None:
    certificate_for.cache_clear()
    mine = certificate_for(OLD)
    certificate_for.cache_clear()
    friend = certificate_for(OLD)
    assert mine.private_key != friend.private_key
    assert _meet(tmp_path, mine, friend)
    assert not _meet(tmp_path, mine, certificate_for(NEW))


def _meet(folder: Path, one: Certificate, other: Certificate) -> bool:
    """Return whether two processes accept each other, whichever is the server."""
    found = {_shakes_hands(folder, one, other), _shakes_hands(folder, other, one)}
    assert len(found) == 1
    return found.pop()


def _shakes_hands(folder: Path, server: Certificate, client: Certificate) -> bool:
    """Return whether both sides accept the other in a handshake in memory."""
    ends = []
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    for own, is_server in ((client, False), (server, True)):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        # The default since Python 3.13.
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        (folder / "pem").write_bytes(own.private_key + own.certificate)
        context.load_cert_chain(folder / "pem")
        context.load_verify_locations(cadata=own.authority.decode())
        context.verify_mode = ssl.CERT_REQUIRED
        incoming, outgoing = (up, down) if is_server else (down, up)
        ends.append(context.wrap_bio(incoming, outgoing, is_server, None if is_server else TLS_NAME))
    for end in (*ends, *ends):
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLError:
            return False
    assert ends[0].version() == "TLSv1.3"
    return True
