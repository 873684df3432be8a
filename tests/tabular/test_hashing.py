"""The keys of hashed cells, compared with the formula in docs/job-file.md."""

from __future__ import annotations

import hashlib

import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from paramserver.tabular.columns.hashing import hash_categories, hash_cells

MASK = 2**64 - 1


def mix(word: int) -> int:
    word = (word ^ word >> 30) * 0xBF58476D1CE4E5B9 & MASK
    word = (word ^ word >> 27) * 0x94D049BB133111EB & MASK
    return word ^ word >> 31


def key(column: str, category: str) -> int:
    content = category.encode()
    seed = int.from_bytes(hashlib.blake2b(column.encode(), digest_size=8).digest(), "little")
    state = (seed + len(content) * 0x9E3779B97F4A7C15) & MASK
    for start in range(0, max(1, len(content)), 8):
        state = mix(state ^ int.from_bytes(content[start : start + 8], "little"))
    return state >> 11


@given(st.text(max_size=5), st.lists(st.none() | st.text(max_size=30), min_size=3, max_size=12), st.integers(0, 2))
def test_a_key_depends_only_on_the_column_and_the_cell(column: str, cells: list[str | None], skipped: int) -> None:
    strings = pa.array(cells, pa.string())[skipped:]
    assert hash_cells(column, strings).tolist() == [key(column, cell or "") for cell in cells[skipped:]]


def test_similar_ids_get_different_keys() -> None:
    ids = [
        f"{prefix}{number}{suffix}" for prefix in ("", "user-id-") for suffix in ("", "\0") for number in range(9999)
    ]
    keys = [*hash_categories("a", ids), *hash_categories("b", ids)]
    assert len({*keys}) == len(keys)
    assert hash_categories("a", []).size == 0
