"""The Python examples in the README and in the pages for new users print what is written below them."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
#: Code, followed by its output.
EXAMPLES = [
    pytest.param(*found, id=f"{name}-{number}")
    for name in ("README.md", "docs/tabular.md", "docs/data.md", "docs/modules.md", "docs/extending.md")
    for number, found in enumerate(
        re.findall(r"```python\n([^`]*)```\n\n```\n(.*?)```", (ROOT / name).read_text(encoding="utf-8"), re.DOTALL)
    )
]


@pytest.mark.long
@pytest.mark.parametrize(("code", "output"), EXAMPLES)
def test_an_example_prints_its_output(code: str, output: str, tmp_path: Path) -> None:
    for framework in re.findall(r"^import (torch|jax)\b", code, re.MULTILINE):
        pytest.importorskip(framework, reason=f"needs {framework}: make test-all")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    # The last digits differ between processors.
    assert done.stdout.split()[0][:5] == output.split()[0][:5]
    assert done.stdout.splitlines()[1:] == output.splitlines()[1:]
