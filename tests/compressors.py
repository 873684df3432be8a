"""The compressors of `examples/methods`, under names that jobs in this process can use."""

from pathlib import Path

from paramserver.data.user.user_code import load_object
from paramserver.wire.errors import JobError
from paramserver.wire.methods import make_known

METHODS = Path(__file__).parents[1] / "examples/methods"
TOP_K, SIGN = f"{METHODS}/top_k.py:TopK", f"{METHODS}/sign.py:Sign"

make_known({name: load_object(name, METHODS, JobError) for name in (TOP_K, SIGN)})
