"""Compiled loops are cached for the next process, and compiled again if the cache cannot be used."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.wire.tensors.kernels import AVAILABLE

pytestmark = pytest.mark.skipif(not AVAILABLE, reason="numba is not installed")

#: Prints the result of 3 + 1 in a compiled loop, and whether the loop came from the cache.
SCRIPT = """
import numba, numpy
from paramserver.wire.tensors.kernels import compiled

def add_one(values):
    for i in range(values.size):
        values[i] += 1

made = compiled(add_one, numba.float32[::1])
values = numpy.full(1, 3, numpy.float32)
made(values)
print(values[0], len(made.stats.cache_hits))
"""


@pytest.mark.long
def test_a_loop_is_compiled_once_and_again_if_the_cache_is_damaged(tmp_path: Path) -> None:
    script, kept = tmp_path / "script.py", tmp_path / "kept"
    script.write_text(SCRIPT, encoding="utf-8")

    def run(*arguments: str) -> str:
        environment = {**os.environ, "NUMBA_CACHE_DIR": str(kept)}
        done = subprocess.run([sys.executable, *arguments], env=environment, text=True, capture_output=True, check=True)
        is_from_cache = done.stdout.endswith("1\n")
        assert done.stderr.count("compiling") == (0 if is_from_cache else 1)
        return done.stdout.strip()

    assert run(str(script)) == "4.0 0"
    assert run(str(script)) == "4.0 1"
    files = [path for path in kept.rglob("*") if path.is_file()]
    assert files
    for path in files:
        os.truncate(path, path.stat().st_size // 2)
    assert run(str(script)) == "4.0 0"
    # Code without a source file is not cached.
    assert run("-c", SCRIPT) == "4.0 0"
