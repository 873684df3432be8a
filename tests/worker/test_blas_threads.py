"""Workers multiply matrices with one thread."""

from __future__ import annotations

import subprocess
import sys

from threadpoolctl import threadpool_info

from paramserver.worker.blas_threads import single_threaded_blas

#: Prints how many pages the first matrix product maps after the process has prepared for it.
FIRST_PRODUCT = """
from resource import RUSAGE_SELF, getrusage
import numpy as np
from paramserver.worker.blas_threads import single_threaded_blas
left, right, product = (np.ones(shape, np.float32) for shape in [(96, 384), (384, 1024), (96, 1024)])
with single_threaded_blas():
    before = getrusage(RUSAGE_SELF).ru_minflt
    np.matmul(left, right, out=product)
    print(getrusage(RUSAGE_SELF).ru_minflt - before)
"""


def test_blas_uses_one_thread_while_the_limit_is_active() -> None:
    before = [library["num_threads"] for library in threadpool_info()]
    with single_threaded_blas():
        assert {library["num_threads"] for library in threadpool_info()} == {1}
    assert [library["num_threads"] for library in threadpool_info()] == before


def test_two_trainings_in_a_program_restore_its_thread_setting() -> None:
    def threads() -> list[int]:
        return [library["num_threads"] for library in threadpool_info()]

    before = threads()
    first, second = single_threaded_blas(), single_threaded_blas()
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    assert set(threads()) == {1}
    second.__exit__(None, None, None)
    assert threads() == before


def test_the_blas_buffer_is_mapped_before_the_first_gradient() -> None:
    pages = subprocess.run([sys.executable, "-c", FIRST_PRODUCT], check=True, capture_output=True, text=True).stdout
    assert int(pages) < 20  # More than 400 without preparation.
