"""Checks a job's settings against the tensors and tables of its θ, for both programs and job files."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from paramserver.wire.errors import JobError
from paramserver.wire.job.optimizer_section import OptimizerSection, TensorGroup
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import check_job, tensor_names
from paramserver.wire.tensors.tensor_file import why_unstorable

#: An error lists at most this many names.
_MAX_LISTED = 8


def check_settings(job: Job, tensors: Collection[str], tables: Collection[str]) -> None:
    """Check that a job's settings suit its dense tensors and its tables, which are given by name.

    Raises:
        JobError: if no file could hold a name, tables do not support a setting, a pattern matches nothing, or a group
            does not suit its tensors.
    """
    if reason := why_unstorable({*tensors, *(name for table in tables for name in tensor_names(table))}):
        raise JobError(f"the result could not be exported, because {reason}: rename that tensor")
    if tables:
        check_job(job, tables)
    if job.optimizer.groups:
        _check_groups(job.optimizer, [*tensors, *tables], tables)
        check_dense_groups(job.optimizer.groups_of(tensors))


def check_dense_groups(groups: Mapping[str, TensorGroup | None]) -> None:
    """Raise `JobError` if the group of a dense tensor names an optimizer. All dense tensors share one state."""
    for tensor, group in groups.items():
        if group is not None and group.name is not None:
            raise JobError(
                f"optimizer.groups: the group with name = {group.name!r} matches the dense tensor {tensor!r}, but only "
                "embedding tables can have their own optimizer. Match only tables, such as embeddings with sparse=True"
            )


def _check_groups(optimizer: OptimizerSection, names: Sequence[str], tables: Collection[str]) -> None:
    matches = optimizer.match_groups(names)
    used_groups = set(matches.group_numbers.values())
    for number, group in enumerate(optimizer.groups):
        for pattern in group.tensors:
            if pattern not in matches.examples:
                raise JobError(f"optimizer.groups: {_describe_unmatched(pattern, names, tables)}")
        if number in used_groups:
            continue
        example = matches.examples[group.tensors[0]]
        earlier = optimizer.groups[matches.group_numbers[example]]
        # The client adds the group for running statistics, so the user may be unable to move it.
        if earlier.average:
            advice = f"{example} is already averaged. Leave the group out"
        else:
            advice = f"{example} uses the group of {_listed(earlier.tensors)}. Reorder or merge the groups"
        raise JobError(
            f"optimizer.groups: the group of {_listed(group.tensors)} has no effect, because each tensor uses only the "
            f"first group that matches it: {advice}"
        )


def _describe_unmatched(pattern: str, names: Sequence[str], tables: Collection[str]) -> str:
    if table := next((table for table in tables if pattern in (*tensor_names(table), f"{table}.*")), None):
        advice = f"For the rows of a table, write its name alone: {table!r}"
    elif pattern in names:
        advice = "Brackets in a pattern stand for a set of characters: write ? for each bracket"
    else:
        advice = "A pattern must match a whole name, and * stands for any characters"
    similar_first = sorted(names, key=lambda name: pattern not in name)
    return f"no tensor matches {pattern:.80}; found: {_listed(similar_first)}. {advice}"


def _listed(names: Sequence[str]) -> str:
    listed = ", ".join(f"{name:.80}" for name in names[:_MAX_LISTED])
    return listed if len(names) <= _MAX_LISTED else f"{listed} and {len(names) - _MAX_LISTED:,} more"
