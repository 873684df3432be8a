"""The warnings about a job's result, in messages and in JSON. Code looks only at the topic; the text is for people."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, get_args

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.states import Topic, enum_name, to_enum


class ResultWarning(NamedTuple):
    """One reason why a result may be poor."""

    #: None if this version does not know the topic.
    topic: Topic | None
    text: str


def warnings_to_proto(texts: Mapping[Topic, str]) -> list[pb.ResultWarning]:
    """Return a message for each topic and its text."""
    return [pb.ResultWarning(topic=to_enum(pb.Topic, topic), text=text) for topic, text in texts.items()]


def warnings_from_proto(messages: Iterable[pb.ResultWarning]) -> list[ResultWarning]:
    """Return the warnings that a server has sent."""
    return [ResultWarning(enum_name(pb.Topic, message.topic) or None, message.text) for message in messages]


def warnings_to_json(warnings: Iterable[tuple[Topic | None, str]]) -> list[dict[str, Any]]:
    """Return the entry `warnings` of `result.json` and of `--json`."""
    return [{"topic": topic, "text": text} for topic, text in warnings]


def warnings_from_json(entries: object) -> list[ResultWarning]:
    """Return the warnings of a `result.json`, which may be damaged. A malformed entry is a warning without a topic."""
    if not entries:
        return []
    return [_warning_from_json(entry) for entry in (entries if isinstance(entries, list) else [entries])]


def _warning_from_json(entry: object) -> ResultWarning:
    if not isinstance(entry, dict):
        return ResultWarning(None, str(entry))
    topic = entry.get("topic")
    return ResultWarning(topic if topic in get_args(Topic) else None, str(entry.get("text", entry)))
