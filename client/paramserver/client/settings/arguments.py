"""Converts the arguments of `train` to a job. Models, data and settings can be Python objects."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.client.privacy import check_separate
from paramserver.client.results.result import Result
from paramserver.client.results.run_directory import DATA_FOLDER
from paramserver.client.results.trained_model import TrainedModel, write_saved
from paramserver.client.settings import own_script
from paramserver.client.settings.defaults import ALL_OPTIONS, fill_in, rows_in
from paramserver.client.settings.familiar_names import FAMILIAR_NAMES
from paramserver.client.settings.held_out import hold_out, rows_of
from paramserver.client.settings.own_class import name_for_others
from paramserver.data import open_source
from paramserver.data.examples import Examples
from paramserver.data.memory import write_table
from paramserver.data.user import script, session_objects
from paramserver.wire.errors import DataError, JobError, ModelError, nearest
from paramserver.wire.job import Job
from paramserver.wire.methods import METHODS
from paramserver.wire.renamed import RENAMED
from paramserver.worker.file_versions import with_versions
from paramserver.worker.models.loading import BUILT_IN
from paramserver.worker.shards.shard import column_choice

#: The keys of a job that `train` takes as separate arguments, not as settings.
_ARGUMENTS = frozenset({"use", "options", "source", "test", "validation", "name"})
#: The name of each object that a script passes to `train`, by the job key that refers to it.
_PARTS = {"use": "model", "source": "data", "validation": "validation", "test": "test"}


class Arguments:
    """The arguments of `train` as a job, whose model and data can be Python objects of this program.

    Args:
        model: a job, the name of a model, a class, or an object.
        data: `source`, `test` and `validation` as in the `data` section of a job, or as objects. None: as in the job.
            For `test` and `validation`, a number holds out this share of the rows of `source`.
        options: the options of the model.
        settings: other keys of the job, by name, or whole sections.
        base: the directory that relative paths start from, as for `train`.
        labels: the labels, if `source` has only the features, or the name of their column.

    Raises:
        JobError: if a setting does not exist, or there are no data.
        ModelError: if the model has another type.
    """

    def __init__(
        self,
        model: Any,
        data: Mapping[str, Any],
        options: Mapping[str, Any] | None,
        settings: Mapping[str, Any],
        base: str | Path | None = None,
        labels: Any = None,
    ) -> None:
        if isinstance(labels, str):
            settings = {**settings, "label": labels}
        elif labels is not None:
            data = {**data, "source": (data["source"], labels)}
        self.base = base = Path(base or (model.folder if isinstance(model, Job) else ".")).resolve()
        self._sections: dict[str, dict[str, Any]] = {}
        #: Objects by section and key of the job.
        self._objects: dict[tuple[str, str], Any] = {}
        if isinstance(model, Job):
            self._sections = model.model_dump(exclude_unset=True)
            self._forget_options(model.optimizer.name, settings.get("optimizer"))
        elif isinstance(model, str) or callable(model) or hasattr(model, "init"):
            self._set("task", "use", model)
        else:
            raise ModelError(
                f"the model is of type {type(model).__name__}; the name of a model, a class, or an object with the "
                "methods init and loss is expected"
            )
        if options is not None:
            self._section("task")["options"] = dict(options)
        self._model_options = _options_of(self._section("task").get("use") if isinstance(model, Job) else model)
        shares = {key: float(value) for key, value in data.items() if isinstance(value, Real) and key != "source"}
        for key, value in data.items():
            if value is not None and key not in shares:
                self._set("data", key, value)
        for key, value in settings.items():
            self._add_setting(key, value)
        if "source" not in self._section("data"):
            raise JobError("train() needs data: arrays such as (X, y), a DataFrame, or the name of a file")
        source = self._objects.get(("data", "source"), ())
        if not isinstance(source, tuple | Examples) and not self._section("data").get("label"):
            raise JobError(
                "the data are one table: name the column that the model learns to predict, as in label='price', or "
                "give (X, y)"
            )
        if "patience" in settings and not self._section("stop").get("tolerance"):
            raise JobError(
                "patience belongs to tolerance, which is not set: to stop when the validation loss no longer falls, "
                f"use early_stopping={settings['patience']}"
            )
        check_separate(self._sections.get("privacy"), **data)
        if shares:
            self._hold_out(shares)
            source = self._objects["data", "source"]
        x = source[0] if isinstance(source, tuple) and source else source
        rows = rows_of(x) or rows_in(base / self._section("data")["source"])
        use = self._objects.get(("task", "use"), self._section("task")["use"])
        start = self._objects.get(("task", "start"))
        earlier = None if start is None else start.job
        fill_in(self._sections, use, rows, base, is_sparse=hasattr(x, "tocsr"), earlier=earlier)

    @property
    def can_be_sent(self) -> bool:
        """Whether the model and its data can be sent to worker processes."""
        try:
            for (section, key), value in self._objects.items():
                if _is_code(section, key) or isinstance(value, Examples):
                    session_objects.pickled(value)
        except ModelError:
            return False
        return True

    @contextmanager
    def in_this_process(self) -> Iterator[Job]:
        """Yield the job with its objects replaced by names. The names are valid in this process, within the block."""
        with ExitStack() as stack:
            yield self._with_names(
                {
                    (section, key): stack.enter_context(session_objects.named(_name_of(section, key, value), value))
                    for (section, key), value in self._objects.items()
                }
            )

    def with_code_in_files(self, job: Job, folder: Path) -> Job:
        """Write the model and the methods of this program to a folder, and return the job with the names of the files.

        Raises:
            ModelError: if one cannot be written.
        """
        for (section, key), value in self._objects.items():
            if _is_code(section, key):
                changed = getattr(job, section).model_copy(update={key: _written(folder, section, key, value)})
                job = job.model_copy(update={section: changed})
        return job

    def in_files(self, folder: Path) -> Job:
        """Write the objects to a folder, and return the job for worker processes on this machine.

        Raises:
            DataError: if the data are malformed.
            ModelError: if the model cannot be written.
        """
        # The names do not matter here: only the choice of columns is read from this job.
        data = self._with_names({}).data
        choice = column_choice(data) | {"label": data.label}
        names = {}
        for (section, key), value in self._objects.items():
            if isinstance(value, Examples):
                data_folder = folder.resolve() / DATA_FOLDER
                data_folder.mkdir(exist_ok=True)
                names[section, key] = f"{session_objects.write_with_modules(data_folder, key, value)}:{key}"
            elif section == "data":
                names[section, key] = write_table(folder.resolve() / DATA_FOLDER, key, value, **choice)
                if key == "source":
                    # Test and validation data must have the columns and the label of the training data.
                    written = open_source(names[section, key], allow_missing=data.missing != "error")
                    choice |= {"known": written.known}
            elif key == "start":
                path = folder.resolve() / DATA_FOLDER / key
                path.mkdir(parents=True)
                write_saved(path, value)
                names[section, key] = str(path)
            else:
                names[section, key] = _written(folder, section, key, value)
        return self._with_names(names)

    @contextmanager
    def for_others(self) -> Iterator[Job]:
        """Yield the job for workers on other machines, which can load code only from files.

        Within the block, the job's names for the script's arguments to `train` resolve to the objects in this program.

        Raises:
            DataError: if the data are tables in the memory of this program.
            ModelError: if the model is not defined in a file below `base`, or the workers cannot run this script.
        """
        names: dict[tuple[str, str], str] = {}
        runs_script = any(isinstance(value, Examples) for value in self._objects.values())
        if runs_script:
            program, self._section("task")["options"] = own_script.program_for_others(self.by_part(), self.base)
        for (section, key), value in self._objects.items():
            if f"{section}.{key}" in METHODS:
                names[section, key], options = name_for_others(value, self.base)
                if options:
                    raise JobError(f"a server creates {key} itself, without arguments: give the class, not an object")
            elif runs_script and key != "start":
                names[section, key] = script.name_of(program, _PARTS[key])
            elif section == "data":
                raise DataError(
                    f"the workers of a server cannot read data.{key} from this program: save the data in a file that "
                    "all of them have, and give the name of the file"
                )
            elif key == "start":
                raise ModelError(
                    "the workers of a server cannot read the model of start= from this program: save it in a folder "
                    "that all of them have, and give the name of the folder"
                )
            else:
                names[section, key], options = name_for_others(value, self.base)
                self._section("task").setdefault("options", options)
        job = with_versions(self._with_names(names), self.base)
        with ExitStack() as stack:
            for place, name in names.items() if runs_script else ():
                stack.enter_context(session_objects.known_as(name, self._objects[place]))
            yield job

    def by_part(self) -> dict[str, Any]:
        """Return the objects, keyed by the part names that `script.name_of` takes."""
        return {_PARTS[key]: value for (_, key), value in self._objects.items() if key in _PARTS}

    def _section(self, section: str) -> dict[str, Any]:
        # A job without privacy has None for this section.
        if self._sections.get(section) is None:
            self._sections[section] = {}
        return self._sections[section]

    def _set(self, section: str, key: str, value: Any) -> None:
        """Set a key to a name or to an object of this program."""
        if isinstance(value, str | Path):
            self._section(section)[key] = str(value)
            self._objects.pop((section, key), None)
            return
        self._objects[section, key] = value
        # Replaced by a name before the job is used.
        self._section(section)[key] = "?:?"

    def _hold_out(self, shares: Mapping[str, float]) -> None:
        """Move a random share of the rows of the training data to each of the test and validation data."""
        for name, share in shares.items():
            if not 0 < share < 1:
                raise DataError(
                    f"{name} is {share:g}; a share of the rows between 0 and 1 is expected, such as {name}=0.2, or data"
                )
        asked = " and ".join(f"{name}={share:g}" for name, share in shares.items())
        if ("data", "source") not in self._objects:
            raise DataError(
                f"{asked} holds out rows of data in memory, but the data is {self._section('data')['source']!r}: "
                "read it first, for example with pandas.read_csv, or give the name of other data"
            )
        seed = self._section("train").get("seed", 0)
        # An invalid seed is refused later, with the other settings.
        seed = seed if isinstance(seed, int) and seed >= 0 else 0
        left, held_out = hold_out(self._objects["data", "source"], shares, seed)
        for name, rows in {"source": left, **held_out}.items():
            self._set("data", name, rows)

    def _forget_options(self, before: str, optimizer: Any) -> None:
        """Forget the learning rate and the options of the job's optimizer if the caller names another one."""
        name = optimizer.get("name", before) if isinstance(optimizer, Mapping) else optimizer or before
        if name != before:
            own = {"name", "learning_rate", "final_learning_rate", *ALL_OPTIONS}
            kept = {key: value for key, value in self._section("optimizer").items() if key not in own}
            self._sections["optimizer"] = kept

    def _add_setting(self, key: str, value: Any) -> None:
        if key == "privacy" and value is None:
            return
        if key == "label" and not isinstance(value, str | int):
            raise JobError(
                f"label is of type {type(value).__name__}; the name of a column is expected: give labels as (X, y)"
            )
        if place := _place_of_method(key, value):
            self._set(*place, value)
            return
        if key == "optimizer" and type(value) in (list, tuple):
            raise JobError(
                f"{len(value)} optimizers are given, but train() has one loss and one optimizer: for a GAN, write your "
                "own loop with ps.Worker, as in examples/gan.py"
            )
        if key == "optimizer" and not isinstance(value, str | Mapping):
            raise JobError(
                f"optimizer is of type {type(value).__name__}, whose settings cannot be read: give its name and "
                "settings, such as optimizer='adamw', learning_rate=0.001"
            )
        value = _plain(value)
        if key == "start" and not isinstance(value, str):
            model = value.model if isinstance(value, Result) else value
            if not isinstance(model, TrainedModel):
                raise ModelError(
                    f"start is of type {type(value).__name__}; a result, a trained model or the name of a folder is "
                    "expected"
                )
            self._set("task", "start", model.saved)
            return
        if key in RENAMED:
            key, value = "train", {key: value}
        if key in Job.model_fields:
            # The optimizer is usually given by its name.
            keys = {"name": value} if key == "optimizer" and isinstance(value, str) else value
            if not isinstance(keys, Mapping):
                raise JobError(f"{key} is {value!r}; a dict of keys of this section is expected")
            self._section(key).update(keys)
            return
        allowed = {
            name: section
            for section, field in reversed(Job.model_fields.items())
            for name in getattr(field.annotation, "model_fields", ())
            if name not in _ARGUMENTS
        }
        if key in self._model_options:
            options = self._section("task").setdefault("options", {})
            if key in options:
                raise JobError(f"{key} is given twice, as an argument and in options: leave out one of them")
            if key in allowed and ("task", "use") in self._objects:
                raise JobError(
                    f"{key} is an option of your model and also a setting of the training: give "
                    f"options={{{key!r}: {value!r}}} or {allowed[key]}={{{key!r}: {value!r}}}"
                )
            options[key] = value
            return
        if key not in allowed and key in FAMILIAR_NAMES:
            raise JobError(f"train() has no argument {key!r}: {FAMILIAR_NAMES[key]}")
        if key not in allowed:
            raise JobError(
                f"train() has no argument {key!r}{nearest(key, [*self._model_options, *allowed]) or '.'} Besides its "
                "own arguments, it takes the options of the model, and the keys of a job file, such as epochs, "
                "batch_size and learning_rate"
            )
        fields = Job.model_fields[allowed[key]].annotation.model_fields  # type: ignore[union-attr]
        # Column names can be numbers.
        if fields[key].annotation is str and isinstance(value, int):
            value = str(value)
        elif fields[key].annotation == list[str] and isinstance(value, list):
            value = [*map(str, value)]
        self._section(allowed[key])[key] = value

    def _with_names(self, names: Mapping[tuple[str, str], str]) -> Job:
        sections = {section: dict(keys) for section, keys in self._sections.items() if keys is not None}
        for (section, key), name in names.items():
            sections[section][key] = name
        return Job.from_dict(sections, origin="train()").with_all_set()


def _options_of(model: Any) -> Collection[str]:
    """Return the names of the options of a built-in model, a class or a function; empty for an object or a file."""
    factory = BUILT_IN.get(model) if isinstance(model, str) else model
    if not inspect.isclass(factory) and not inspect.isroutine(factory):
        return ()
    try:
        parameters = inspect.signature(factory).parameters.values()
    except ValueError:
        # Some classes that are written in C have no signature.
        return ()
    return [each.name for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)]


def _place_of_method(argument: str, value: Any) -> tuple[str, str] | None:
    """Return section and key of a method that is given as a class or an object; None if the value is something else."""
    for key, needed in METHODS.items():
        section, _, name = key.partition(".")
        # Dicts and optax optimizers, which are tuples, also have an `update` function.
        if argument == (section if name == "name" else name) and not isinstance(value, dict | tuple):
            return (section, name) if all(callable(getattr(value, each, None)) for each in needed) else None
    return None


def _is_code(section: str, key: str) -> bool:
    """Return whether a key of the job names the model or a method."""
    return f"{section}.{key}" in ("task.use", *METHODS)


def _written(folder: Path, section: str, key: str, value: Any) -> str:
    """Write a model or a method to a folder, and return its name for a job."""
    stem = "model" if section == "task" else key
    return f"{session_objects.write_with_modules(folder.resolve(), stem, value)}:{_name_of(section, key, value)}"


def _name_of(section: str, key: str, value: Any) -> str:
    """Return a readable name for an object: the name of its class, or of the argument."""
    if section == "data":
        return "data" if key == "source" else key
    if key == "start":
        return key
    named = value if inspect.isclass(value) or inspect.isroutine(value) else type(value)
    return str(getattr(named, "__name__", "model"))


def _plain(value: Any) -> Any:
    """Convert numpy numbers, tuples and paths to the types of a job file."""
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, tuple | np.ndarray):
        return [_plain(item) for item in value]
    return str(value) if isinstance(value, Path) else value
