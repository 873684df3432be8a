"""Links and paths in the documents have existing targets."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_has_a_target(page: Path) -> None:
    text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def test_the_guarantees_name_tests_that_exist() -> None:
    text = (ROOT / "docs/guarantees.md").read_text(encoding="utf-8")
    paths = re.findall(r"`([\w/]+/(?:test_\w+\.py)?)`", text)
    assert paths
    assert [path for path in paths if not any((root / path).exists() for root in (ROOT, ROOT / "tests"))] == []


def test_the_pages_that_messages_and_comments_name_exist() -> None:
    folders = ("src", "server", "worker", "client", "protos", "examples", "benchmarks")
    files = [ROOT / "Makefile", *ROOT.glob("*.yml"), *(path for name in folders for path in (ROOT / name).rglob("*.*"))]
    for file in files:
        if file.suffix in ("", ".py", ".proto", ".toml", ".yml", ".yaml", ".ipynb") and file.is_file():
            for page, anchor in re.findall(r"(docs/[\w-]+\.md)(?:#([\w-]+))?", file.read_text(encoding="utf-8")):
                assert (ROOT / page).exists(), (file, page)
                assert not anchor or anchor in anchors(ROOT / page), (file, page, anchor)


@pytest.mark.parametrize("name", ["architecture.md", "textbook.md"])
def test_a_link_to_a_class_or_function_leads_to_its_definition(name: str) -> None:
    links = re.findall(r"\[`([\w.]+)(?<!\.py)`\]\((\S+\.py)\)", (ROOT / "docs" / name).read_text(encoding="utf-8"))
    assert links
    for names, path in links:
        code = (ROOT / "docs" / path).read_text(encoding="utf-8")
        assert all(re.search(rf"(class|def) {each}\b", code) for each in names.split(".")), (names, path)
