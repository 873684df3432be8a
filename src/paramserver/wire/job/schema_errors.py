"""Explains what is wrong with a job."""

from __future__ import annotations

import reprlib
from typing import Any, get_args

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from paramserver.wire.errors import did_you_mean
from paramserver.wire.job.optimizer_section import record_of

#: What to do with a class or arrays that exist only in a Python session.
NAME_A_CLASS = "save the class in a file, such as model.py, and name it as 'model.py:Name'"
NAME_ARRAYS = "save the arrays with numpy.savez('data.npz', x=x, y=y) and name the file as 'data.npz'"

#: Well-known methods that are not built in, and their classes in `examples/methods`.
EXAMPLES = {
    ("optimizer.name", "lars"): "lars.py:Lars",
    ("optimizer.name", "lamb"): "lamb.py:Lamb",
    ("optimizer.name", "yogi"): "yogi.py:Yogi",
    ("train.aggregate", "krum"): "krum.py:Krum",
    ("train.aggregate", "multikrum"): "krum.py:MultiKrum",
    ("train.aggregate", "trimmedmean"): "trimmed_mean.py:TrimmedMean",
    ("train.aggregate", "clippedmean"): "clipped_mean.py:ClippedMean",
    ("wire.push", "topk"): "top_k.py:TopK",
    ("wire.push", "sign"): "sign.py:Sign",
    ("wire.push", "randomk"): "random_k.py:RandomK",
}
#: Options of the example aggregations, which are not keys of a job.
OPTIONS_OF_EXAMPLES = {"byzantine": "krum", "trim": "trimmedmean", "clip_shard_norm": "clippedmean"}
#: Suggested learning rates for the example optimizers, which the default does not suit.
_RATES = {"lars": 1, "lamb": 0.003, "yogi": 0.01}

#: Maximum number of errors to explain, since explaining them blocks the server's event loop.
MAX_EXPLAINED = 10
#: If there are more faults than this, the message only gives their number. pydantic describes either all of them or
#: none, and needs seconds for a million.
_MAX_DESCRIBED = 10_000
#: Maximum length of the explanation of one fault, in characters.
_MAX_CHARACTERS = 2000

#: Shortens long values and keys in messages.
_short_repr = reprlib.Repr()
_short_repr.maxstring = _short_repr.maxother = _short_repr.maxlong = 200
_short_repr.maxlist = _short_repr.maxdict = 20


def explain_faults(error: ValidationError, job: type[BaseModel], origin: str) -> str:
    """Return a line for each of the first faults; `job` is the class of jobs, and `origin` starts every line."""
    count = error.error_count()
    if count > _MAX_DESCRIBED:
        return f"{origin}: {count} keys or values are wrong, too many to list"
    lines = [explain_fault(detail, job)[:_MAX_CHARACTERS] for detail in error.errors(include_url=False)[:MAX_EXPLAINED]]
    if count > MAX_EXPLAINED:
        lines.append(f"{count - MAX_EXPLAINED} more keys or values are wrong")
    return "\n".join(f"{origin}: {line}" for line in lines)


def explain_fault(detail: ErrorDetails, job: type[BaseModel]) -> str:
    """Return a message with the wrong key, its value and the allowed values; `job` is the class of jobs."""
    path = [str(part)[: _short_repr.maxstring] for part in detail["loc"]]
    key = ".".join(path)
    value = detail["input"]
    is_object = not isinstance(value, int | float | dict | None)
    match detail["type"]:
        case "extra_forbidden" if key == "privacy.epsilon":
            return "ε is not a setting: paramserver.noise_for returns the privacy.noise that gives the ε you want"
        case "extra_forbidden" if path[-1] in OPTIONS_OF_EXAMPLES:
            return f"unknown key {key!r}: {use_example('train.aggregate', OPTIONS_OF_EXAMPLES[path[-1]])}"
        case "extra_forbidden":
            # Do not suggest the keys that the client fills in.
            filled_in = "project", "program", "online"
            allowed = [name for name in _keys_at(path[:-1], job) if name not in filled_in]
            if path[:2] == ["optimizer", "groups"]:
                # The input is the whole group, which also has the options of its optimizer.
                allowed = [*{*allowed, *record_of(value.get("name")).options}]
            # Check whether the key is in the wrong section, since our hints name keys without their section.
            sections = [name for name in _sections(job) if len(path) <= 2 and path[-1] in _keys_at([name], job)]
            if sections:
                return f"unknown key {key!r}: {path[-1]!r} belongs in the section [{'] or ['.join(sections)}]"
            return f"unknown key {key!r}{did_you_mean(path[-1], allowed) or '.'} Allowed: {', '.join(sorted(allowed))}"
        case "missing":
            return f"{key!r} is missing"
        case "string_type" if key == "task.use" and is_object:
            return (
                f"{key!r} is of type {type(value).__name__}; a name is expected. Give the model to train() itself, or "
                f"{NAME_A_CLASS}"
            )
        case "string_type" if key in ("data.source", "data.test", "data.validation") and is_object:
            return (
                f"{key!r} is of type {type(value).__name__}; a name is expected. Give the data to train() itself, or "
                f"{NAME_ARRAYS}"
            )
        case "literal_error" if (key, _example_name(value)) in EXAMPLES:
            return f"{key!r} is {value!r}, which is not built in: {use_example(key, _example_name(value))}"
        case "literal_error" if key in ("wire.push", "wire.pull") and value in ("fp16", "float16"):
            return f"{key!r} is {value!r}, which is not built in: use 'bf16', which also has two bytes for each value"
        case "literal_error":
            hint = did_you_mean(value[: _short_repr.maxstring], _literals(detail)) if isinstance(value, str) else ""
            expected = detail.get("ctx", {}).get("expected", "")
            return f"{key!r} is {_short_repr.repr(value)}{hint or '.'} Allowed: {expected}"
        case "value_error":
            reason = detail["msg"].removeprefix("Value error, ")
            return f"{key}: {reason}" if key else reason
        case _:
            return f"{key!r} is {_short_repr.repr(value)}: {detail['msg'][:1].lower()}{detail['msg'][1:]}"


def use_example(key: str, method: str) -> str:
    """Return the advice to use one of the `EXAMPLES`."""
    example = EXAMPLES[key, method]
    rate = f" with learning_rate = {_RATES[method]}" if method in _RATES else ""
    return f"copy examples/methods/{example.partition(':')[0]} to your folder and set {key} = {example!r}{rate}"


def _example_name(value: Any) -> str:
    """Return a value in the spelling of the keys of `EXAMPLES`."""
    return str(value)[:20].lower().replace("_", "")


def _literals(detail: ErrorDetails) -> list[str]:
    return [part.strip(" '") for part in str(detail.get("ctx", {}).get("expected", "")).replace(" or ", ",").split(",")]


def _sections(job: type[BaseModel]) -> list[str]:
    return [name for name in job.model_fields if hasattr(_type_at([name], job), "model_fields")]


def _keys_at(path: list[str], model: type[BaseModel]) -> list[str]:
    return list(_type_at(path, model).model_fields)


def _type_at(path: list[str], model: type[BaseModel]) -> type[BaseModel]:
    for part in path:
        if part.isdigit():
            # An element of a list.
            continue
        kind: Any = model.model_fields[part].annotation
        model = next(iter(get_args(kind)), kind)
    return model
