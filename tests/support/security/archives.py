"""Crafted archives that must not be unpacked."""

from __future__ import annotations

import io
import stat
import struct
import zipfile

from paramserver.wire.job.file_names import MAX_PROJECT_BYTES


def archive_of(
    *names: str, mode: int = 0o644, content: bytes = b"x", method: int = zipfile.ZIP_DEFLATED, comment: str = ""
) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.comment = comment.encode()
        for name in names:
            entry = zipfile.ZipInfo(name)
            entry.external_attr = mode << 16
            archive.writestr(entry, content, method, compresslevel=1)
    return buffer.getvalue()


def with_fields(data: bytes, **fields: int) -> bytes:
    """Change what an archive claims about its last file."""
    changed = bytearray(data)
    for name, value in fields.items():
        struct.pack_into("<I", changed, data.rindex(b"PK\1\2") + {"crc": 16, "packed": 20, "size": 24}[name], value)
    return bytes(changed)


HOSTILE = {
    "parent": lambda: archive_of("ok", "../x"),
    "absolute": lambda: archive_of("ok", "/x"),
    "backslash": lambda: archive_of("ok", "a\\x"),
    "drive": lambda: archive_of("ok", "C:/x"),
    "null": lambda: archive_of("ok", "one_two").replace(b"one_two", b"one\0two"),
    "escape code": lambda: archive_of("ok", "\x1b[2J"),
    "link": lambda: archive_of("x", mode=stat.S_IFLNK),
    "device": lambda: archive_of("x", mode=stat.S_IFCHR),
    "twice": lambda: archive_of("first", "other").replace(b"other", b"first"),
    "case": lambda: archive_of("ok", "OK"),
    "accents": lambda: archive_of("\xe9", "e\u0301"),
    "file and folder": lambda: archive_of("ok", "OK/x"),
    "long": lambda: archive_of("ok", "x" * 250),
    "deep": lambda: archive_of("ok", "a/" * 100 + "x"),
    "many files": lambda: archive_of(*map(str, range(10_001))),
    "many folders": lambda: archive_of(*(f"{number}/{'a/' * 20}x" for number in range(500))),
    "huge": lambda: with_fields(archive_of("ok", "x"), size=MAX_PROJECT_BYTES),
    "longer than claimed": lambda: with_fields(archive_of("ok", "x", content=bytes(10**6)), size=0, crc=0),
    "shorter than claimed": lambda: with_fields(archive_of("ok", "x"), size=9),
    "overlapping": lambda: with_fields(archive_of("ok", "x"), packed=10**6),
    "deep comment": lambda: archive_of("ok", comment="[" * 60_000),
}
