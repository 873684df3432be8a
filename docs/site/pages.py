"""Turns the repository's Markdown, which is written for GitHub, into the sources of the site.

The site has the README and everything that its links lead to. A linked source file or folder becomes a page too,
because the repository has no public address. The navigation is the list in docs/README.md.

    python -m docs.site.pages FOLDER
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
README, INDEX, REFERENCE = ROOT / "README.md", ROOT / "docs/README.md", ROOT / "docs/api.md"

#: The language of each kind of file that is shown as a page. Other files are pictures or downloads.
LANGUAGES = {".py": "python", ".proto": "protobuf", ".toml": "toml", ".yml": "yaml", ".yaml": "yaml", ".sh": "bash"}

#: A block of code, which stays as it is, or the target of a link into the repository, without its anchor.
_LINK = re.compile(r"```.*?```|(?<=\]\()(?P<target>[^)\s#:]+)(?=[)#])", re.DOTALL)

#: A line of the reference that the site replaces by the documentation of this name. It also gives the stability.
PUBLIC_NAME = re.compile(r"^- `(paramserver\.[\w.]+)` \((stable|provisional)\)$", re.MULTILINE)


def place_of(path: Path) -> Path:
    """Return where a file or folder of the repository is among the sources of the site."""
    if path == README:
        return Path("index.md")
    place = path.relative_to(ROOT)
    if path.is_dir():
        return place / "index.md"
    if path.suffix in LANGUAGES:
        return place.with_name(f"{place.name}.md")
    return place


def navigation() -> str:
    """Return a table of contents for each group of docs/README.md, which starts with a word in bold."""
    _, *groups = re.split(r"^\*\*(.+?)\*\*", INDEX.read_text(encoding="utf-8"), flags=re.MULTILINE)
    tables, listed = [], {README}
    for caption, text in zip(groups[::2], groups[1::2], strict=True):
        entries = ""
        for title, target in re.findall(r"\[([^]]+)\]\(([^)\s#:]+)[)#]", text):
            path = (INDEX.parent / target).resolve()
            if path not in listed and place_of(path).suffix == ".md":
                listed.add(path)
                title = " ".join(title.split())
                entries += f"{title.capitalize() if title.islower() else title} <{place_of(path).as_posix()}>\n"
        tables.append(f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n{entries}```\n")
    return "".join(tables)


def listing(folder: Path) -> str:
    """Return links to the files of a folder. A page is listed with its title."""
    lines = []
    for path in sorted(folder.iterdir()):
        if not path.name.startswith((".", "__")):
            heading = path.suffix == ".md" and re.match("# (.*)", path.read_text(encoding="utf-8"))
            lines.append(f"- [{heading[1] if heading else path.name}]({path.name})\n")
    return "".join(lines)


def markdown_of(path: Path) -> str:
    """Return the page of a Markdown file, a source file or a folder."""
    title = f"# `{path.relative_to(ROOT).as_posix()}`\n\n"
    if path.is_dir():
        return title + listing(path)
    text = path.read_text(encoding="utf-8")
    if path.suffix in LANGUAGES:
        return f"{title}``````{LANGUAGES[path.suffix]}\n{text}``````\n"
    if path == REFERENCE:
        return PUBLIC_NAME.sub(r"`\1` is **\2**.\n\n```{eval-rst}\n.. public:: \1\n```", text)
    return text + navigation() if path == README else text


def write_sources(folder: Path) -> None:
    """Replace the content of `folder` by the sources of the site."""
    shutil.rmtree(folder, ignore_errors=True)
    paths = [README, INDEX]
    # The list grows while it is read.
    for path in paths:
        place = place_of(path)
        (folder / place).parent.mkdir(parents=True, exist_ok=True)
        if place.suffix != ".md":
            shutil.copy(path, folder / place)
            continue

        def follow(link: re.Match[str], base: Path = ROOT / place.parent) -> str:
            if not link["target"] or not (target := (base / link["target"]).resolve()).exists():
                # Sphinx reports a link that leads nowhere.
                return link[0]
            if target not in paths:
                paths.append(target)
            return Path(os.path.relpath(ROOT / place_of(target), base)).as_posix()

        text = markdown_of(path) if path.suffix in LANGUAGES else _LINK.sub(follow, markdown_of(path))
        # Without this, Sphinx warns of every page that is not in the navigation.
        header = "orphan: true\n" + ("" if path.suffix == ".md" else "no-search: true\n")
        (folder / place).write_text(f"---\n{header}---\n{text}", encoding="utf-8")


if __name__ == "__main__":
    write_sources(Path(sys.argv[1]))
