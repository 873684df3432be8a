"""Data sources: files, built-in sets and functions of the user."""

from paramserver.data.formats import open_source
from paramserver.data.source import Source

__all__ = ["Source", "open_source"]
