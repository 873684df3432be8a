"""Finds the files that a project ignores: with Git in a repository, and otherwise from its .gitignore files."""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern


def ignored_by_git(folder: Path, only: list[str] | None) -> set[str] | None:
    """Return the files and folders that Git ignores; None without Git, or if the folder is not part of a repository."""
    command = ["git", "ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory", "--"]
    command += sorted({name.partition("/")[0] for name in only or ()})
    with suppress(OSError, subprocess.SubprocessError):
        if only is None or any((folder / name).exists() for name in only):
            output = subprocess.run(command, cwd=folder, capture_output=True, check=True, timeout=5).stdout
            names = {name.rstrip("/") for name in os.fsdecode(output).split("\0")}
            return None if "." in names else names
    return None


class IgnoreRule(NamedTuple):
    """A line of a .gitignore file."""

    #: The folder of that file within the project, with a final slash; empty for the top folder.
    prefix: str
    pattern: GitIgnoreSpecPattern
    only_folders: bool


def read_rules(folder: Path, prefix: str) -> list[IgnoreRule]:
    """Return the rules of the .gitignore file in `folder / prefix`; empty if there is no such file."""
    try:
        text = (folder / prefix / ".gitignore").read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return []
    rules = []
    for line in text.splitlines():
        only_folders = line.rstrip().endswith("/")
        pattern = line.rstrip().removesuffix("/") if only_folders else line
        # Git skips invalid patterns too.
        with suppress(ValueError, re.error):
            rules.append(IgnoreRule(prefix, GitIgnoreSpecPattern(pattern), only_folders))
    return rules


def is_excluded(rules: list[IgnoreRule], name: str, is_folder: bool) -> bool:
    """Return whether the rules exclude an entry whose parent folders are not excluded. The last match decides."""
    for rule in reversed(rules):
        if rule.only_folders and not is_folder:
            continue
        result = rule.pattern.match_file(name.removeprefix(rule.prefix))
        # pathspec captures a group if only a parent folder matches. Such a match must not count: `!data` does not
        # bring back `data/rows.csv` after `*.csv`.
        if result is not None and result.match.lastgroup is None:
            return bool(rule.pattern.include)
    return False
