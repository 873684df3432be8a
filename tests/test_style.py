"""Names and tricks that the package avoids. Each rule sees only syntax, so it misses a boolean in a variable."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
FOLDERS = ("src/paramserver", "server", "worker", "client")

VAGUE_VERB = "replace `take` with the verb for what happens"
TIMES_BOOLEAN = "write `if` instead of multiplying by a boolean"
HIDDEN_GUARD = "write `if` instead of looping over an empty literal"


def is_sequence_literal(node: ast.expr) -> bool:
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str | bytes)
    return isinstance(node, ast.JoinedStr | ast.List | ast.Tuple)


def is_empty_literal(node: ast.expr) -> bool:
    return isinstance(node, ast.List | ast.Tuple) and not node.elts


def is_boolean(node: ast.expr) -> bool:
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()):
            return True
        case ast.Call(func=ast.Name(id=name)):
            return name in ("all", "any", "bool", "callable", "hasattr", "isinstance")
        case ast.BoolOp(values=values):
            return any(map(is_boolean, values))
    return False


def violations(source: str | bytes) -> list[tuple[int, str]]:
    """Return the line and the advice for each place that breaks a rule."""
    places = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            if node.name.lstrip("_").startswith("take"):
                places.append((node.lineno, VAGUE_VERB))
        elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult):
            factors = node.left, node.right
            if any(map(is_sequence_literal, factors)) and any(map(is_boolean, factors)):
                places.append((node.lineno, TIMES_BOOLEAN))
        elif isinstance(node, ast.For | ast.comprehension) and isinstance(node.iter, ast.IfExp):
            branches = node.iter.body, node.iter.orelse
            if any(map(is_empty_literal, branches)):
                places.append((node.iter.lineno, HIDDEN_GUARD))
    return places


@pytest.mark.parametrize("folder", FOLDERS)
def test_the_package_follows_the_rules(folder: str) -> None:
    paths = sorted((ROOT / folder).rglob("*.py"))
    assert paths, f"{folder} has no sources"
    messages = [
        f"{path.relative_to(ROOT)}:{line}: {advice}" for path in paths for line, advice in violations(path.read_bytes())
    ]
    assert not messages, "\n".join(messages)


@pytest.mark.parametrize(
    ("source", "advice"),
    [
        ("def take(): ...", VAGUE_VERB),
        ("def takes_rows(): ...", VAGUE_VERB),
        ("async def _take_push(): ...", VAGUE_VERB),
        ("""f'row{"s" * (count != 1)}'""", TIMES_BOOLEAN),
        ("(not quiet) * f'{name}'", TIMES_BOOLEAN),
        ("[name] * bool(name)", TIMES_BOOLEAN),
        ("b'.' * (is_last and count > 1)", TIMES_BOOLEAN),
        ("for row in () if is_done else rows: ...", HIDDEN_GUARD),
        ("for row in rows if is_open else []: ...", HIDDEN_GUARD),
        ("[row for row in (rows if is_open else ())]", HIDDEN_GUARD),
    ],
)
def test_a_broken_rule_is_reported(source: str, advice: str) -> None:
    assert violations(source) == [(1, advice)]


@pytest.mark.parametrize(
    "source",
    [
        "def intake(): ...",
        "array.take(rows)",
        "'-' * width",
        "[0] * (count or 1)",
        "array * (array > 0)",
        "for row in new if is_new else old: ...",
    ],
)
def test_plain_code_is_not_reported(source: str) -> None:
    assert not violations(source)
