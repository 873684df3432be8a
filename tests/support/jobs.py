"""Jobs for tests."""

from __future__ import annotations

from typing import Any

from paramserver.wire.job.schema import Job


def make_job(**sections: dict[str, Any]) -> Job:
    """Return a linear regression on `builtin:linear`, with other keys in the sections that are given.

    All other keys have the defaults of the format, also if a client trains the job.
    """
    base: dict[str, dict[str, Any]] = {"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}}
    tables = base | {name: base.get(name, {}) | section for name, section in sections.items()}
    return Job.from_dict(tables).with_all_set()
