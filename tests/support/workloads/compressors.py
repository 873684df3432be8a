"""The compressors of `examples/methods`, under names that jobs in this process can use."""

from pathlib import Path

METHODS = Path(__file__).parents[3] / "examples/methods"
TOP_K, SIGN = f"{METHODS}/top_k.py:TopK", f"{METHODS}/sign.py:Sign"
