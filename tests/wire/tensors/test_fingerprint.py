import hashlib

import numpy as np
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst

from paramserver.wire.tensors.layout import theta_sha256

THETA = {"w": np.arange(6, dtype=np.float32).reshape(2, 3), "b": np.array(1.5), "ε": np.zeros((0, 2))}


def test_the_fingerprint_is_the_hash_that_its_docstring_describes() -> None:
    hashed = (
        b'["b", "<f8", []]\n' + np.array([1.5], "<f8").tobytes() + b'["w", "<f4", [2, 3]]\n'
        b"\0\0\0\0\0\0\x80?\0\0\0@\0\0@@\0\0\x80@\0\0\xa0@" + b'["\\u03b5", "<f8", [0, 2]]\n'
    )
    assert theta_sha256(THETA) == hashlib.sha256(hashed).hexdigest()


@given(npst.arrays(np.float64, npst.array_shapes(max_dims=3, max_side=4)), st.booleans())
def test_the_fingerprint_does_not_depend_on_memory_layout(values: np.ndarray, reverse: bool) -> None:
    plain = {"a": values, "b": values[:1]}
    other = {"b": values[:1].astype(">f8"), "a": np.asfortranarray(values)}
    assert theta_sha256(plain) == theta_sha256(dict(reversed(other.items())) if reverse else other)
