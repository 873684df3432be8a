"""Converts the arguments of `train` to a job. Models, data and settings can be Python objects."""

from __future__ import annotations

import inspect
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from numbers import Real
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Self

import numpy as np

from paramserver.models.built_in import BUILT_IN
from paramserver.models.data_profile import DataProfile
from paramserver.models.examples import Examples
from paramserver.models.files.saved_files import write_theta
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading import session_objects
from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import with_versions
from paramserver.tabular.readers.data_profile import count_row_values
from paramserver.tabular.readers.formats import column_choice
from paramserver.tabular.readers.memory import open_table, write_table
from paramserver.tabular.saved_model import SavedModel, read_theta
from paramserver.tabular.source import Source
from paramserver.tabular.warm_start import START_FILE
from paramserver.training.directory.files import DATA_FOLDER
from paramserver.training.results.result import Result
from paramserver.training.results.trained_model import TrainedModel, write_saved
from paramserver.training.settings.custom_code import name_for_remote_workers
from paramserver.training.settings.defaults import fill_in, fill_in_for_all_modes, profile_of
from paramserver.training.settings.digests import examples_digest, object_digest, table_digest
from paramserver.training.settings.framework_names import FAMILIAR_NAMES
from paramserver.training.settings.given_shards import is_list_of_shards, join_shards, keys_for
from paramserver.training.settings.held_out import hold_out, rows_of
from paramserver.training.settings.private_calls import check_separate
from paramserver.wire.errors import DataError, JobError, ModelError, RequestError
from paramserver.wire.job.file_names import with_slashes
from paramserver.wire.job.keywords import KEYWORDS, Sections, add_keywords, to_job_value
from paramserver.wire.job.methods import METHODS
from paramserver.wire.job.optimizer_section import OptimizerSection, without_other_schedules
from paramserver.wire.job.schema import KEYS, LENGTH_KEYS, SECTIONS, Job, Key, named_arrays
from paramserver.wire.job.setting import LENGTH, MODEL
from paramserver.wire.tensors.layout import theta_sha256

#: The server repeats the job in every status message, so the arrays of `start` in it must be small.
MAX_START_VALUES = 20_000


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
        for_all_modes: choose the same defaults in every mode.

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
        for_all_modes: bool = False,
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
            self._sections = model.model_dump(exclude_unset=True, exclude={"project"})
            self._forget_options(model.optimizer.name, settings.get("optimizer"))
            if settings.get("learning_rate") is not None and model.optimizer.limit_rate:
                self._section("optimizer")["limit_rate"] = False
            if schedule := settings.get("schedule"):
                self._sections["optimizer"] = without_other_schedules(self._section("optimizer"), schedule)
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
        #: The number of rows of each shard, if the data is a list of shards.
        self._shard_sizes: list[int] = []
        for key, value in data.items():
            if is_list_of_shards(value):
                all_rows, sizes = join_shards(_name_of("data", key, value), value)
                self._set("data", key, all_rows)
                self._shard_sizes = sizes if key == "source" else self._shard_sizes
            elif value is not None and key not in shares:
                self._set("data", key, value)
        for key, value in settings.items():
            self._add_setting(key, value)
        if isinstance(model, str) and model.endswith(".toml"):
            raise JobError(f"{model} is a job file, not a model: read it with ps.Job.from_toml({model!r})")
        if "source" not in self._section("data"):
            raise JobError("train() needs data: arrays such as (X, y), a DataFrame, or the name of a file")
        source = self._objects.get(("data", "source"), ())
        if not isinstance(source, tuple | Examples) and not self._section("data").get("label"):
            raise JobError(
                "the data has no separate labels: name the column that the model learns to predict, as in "
                "label='price', or give (X, y), or a list with one (X, y) for each shard"
            )
        check_separate(self._sections.get("privacy"), **data)
        if shares:
            self._hold_out(shares)
            source = self._objects.get(("data", "source"), ())
        if self._shard_sizes:
            self._section("data").update(keys_for(self._shard_sizes, settings))
        x = source[0] if isinstance(source, tuple) and source else source
        row_values = count_row_values(x, self._section("data"))
        #: What this call has found out about the data.
        self.profile = DataProfile(rows_of(x), is_sparse=hasattr(x, "tocsr"), row_values=row_values)
        if ("data", "source") not in self._objects:
            self.profile = profile_of(self._sections, self.access)
        use = self._objects.get(("task", "use"), self._section("task")["use"])
        start = self._objects.get(("task", "start"))
        earlier = start.job if isinstance(start, SavedModel) else None
        fill = fill_in_for_all_modes if for_all_modes else fill_in
        self._fill_in = partial(fill, model=use, access=self.access, earlier=earlier)
        #: The sections before defaults are filled in.
        self._user_sections = _copy(self._sections)
        #: Says why the model does not train with its default method; empty if it does.
        self.method_note = self._fill_in(self._sections, profile=self.profile)
        #: `epochs` or `steps` as given; empty if the call has neither.
        self.length = _length_in(self._user_sections)
        #: The keys that this call sets itself.
        self.given = [str(key) for key in KEYS if key.name in (self._user_sections.get(key.section) or ())]
        #: The length and the profile that the defaults were chosen for, and the values that have replaced some.
        self._defaults_for: tuple[object, ...] = (self.length, self.profile, ())

    @classmethod
    def of_job(cls, job: Job, base: Path | None = None, **settings: Any) -> Self:
        """Return the arguments of a call that gives only a job, and perhaps some settings."""
        return cls(job, dict.fromkeys(("source", "test", "validation")), None, settings, base)

    def use_defaults_for(
        self, length: Mapping[str, float], profile: DataProfile, earlier: Sequence[tuple[Key, Any]] = ()
    ) -> None:
        """Choose defaults, such as the optimizer, for another length and profile. The call keeps its own length.

        The values in `earlier` replace the defaults of the keys that this call leaves out, if they fit its job.
        """
        if (length, profile, earlier) == self._defaults_for:
            return
        wanted = _length_in(self._filled_in(self.length, profile)[0])
        self._sections, self.method_note = self._filled_in(length, profile)
        _set_length(self._sections, wanted)
        self._defaults_for = (dict(length), profile, earlier)
        if earlier:
            self._keep_values(earlier)

    def _keep_values(self, earlier: Sequence[tuple[Key, Any]]) -> None:
        sets_length = any(key.declared.changes is LENGTH and str(key) in self.given for key in KEYS)
        before = _copy(self._sections)
        job = self.in_this_process()
        for key, value in earlier:
            is_left_out = not sets_length if key.declared.changes is LENGTH else str(key) not in self.given
            if is_left_out and job.value_of(key) != value:
                self._section(key.section)[key.name] = value
        try:
            self.in_this_process()
        except JobError:
            # The call has changed another setting, which is the difference to report.
            self._sections = before

    def _filled_in(self, length: Mapping[str, float], profile: DataProfile) -> tuple[Sections, str]:
        sections = _copy(self._user_sections)
        _set_length(sections, length)
        return sections, self._fill_in(sections, profile=profile)

    def keep_snapshots(self) -> bool:
        """Replace `durability="none"` with the default, and return whether the call had it."""
        has_none = self._section("server").get("durability") == "none"
        if has_none:
            del self._sections["server"]["durability"]
        return has_none

    def digests(self) -> dict[str, str]:
        """Return the digest of each object by its key, such as `data.source`.

        Raises:
            DataError: if the data are malformed.
        """
        by_key = self.code_digests() | {f"data.{key}": table_digest(table) for key, table in self._tables()}
        for (section, key), value in self._objects.items():
            if isinstance(value, Examples):
                by_key[f"{section}.{key}"] = examples_digest(value)
            elif key == "start":
                by_key[f"{section}.{key}"] = object_digest(
                    dict(value.theta) if isinstance(value, SavedModel) else value
                )
        return by_key

    def code_digests(self, without: Collection[tuple[str, str]] = ()) -> dict[str, str]:
        """Return the `digests` of the model and the methods; for `without`, see `object_digest`."""
        by_key = {".".join(job_key): value for job_key, value in self._objects.items()}
        return {key: object_digest(value, without) for key, value in by_key.items() if is_code(key)}

    def _tables(self) -> Iterator[tuple[str, Source]]:
        """Yield the tables among the objects, with the chosen columns only, by their key in the section `data`."""
        # The names do not matter here: only the choice of columns is read from this job.
        data = self._with_names({}).data
        choice = column_choice(data) | {"label": data.label, "allow_missing": True}
        for (section, key), value in self._objects.items():
            if section == "data" and not isinstance(value, Examples):
                table = open_table(_name_of(section, key, value), value, **choice)
                yield key, table
                if key == "source":
                    # Test and validation data must have the columns and the label of the training data.
                    choice |= {"known": table.known}

    @property
    def can_be_sent(self) -> bool:
        """Whether the model and its data can be sent to worker processes."""
        try:
            for (section, key), value in self._objects.items():
                if is_code(f"{section}.{key}") or isinstance(value, Examples):
                    session_objects.pickled(value)
        except ModelError:
            return False
        return True

    @property
    def access(self) -> Access:
        """What the job may use: everything, because the caller has named it, and the objects of this program."""
        objects = {name: self._objects[job_key] for job_key, name in self._session_names().items()}
        return Access.unrestricted(self.base, objects)

    def in_this_process(self) -> Job:
        """Return the job with its objects replaced by names that only `access` knows."""
        return self._with_names(self._session_names())

    def _session_names(self) -> dict[tuple[str, str], str]:
        names: dict[tuple[str, str], str] = {}
        for (section, key), value in self._objects.items():
            name = f"{session_objects.PREFIX}{_name_of(section, key, value)}"
            # Add a suffix if the name is taken, since two classes may have the same name.
            names[section, key] = f"{name}-{len(names)}" if name in names.values() else name
        return names

    def with_model_in_file(self, folder: Path) -> Job:
        """Write the model to a folder if it is an object. Return the job of `in_this_process`, but naming that file.

        Raises:
            ModelError: if the model cannot be written.
        """
        names = self._session_names()
        if ("task", "use") in self._objects:
            names["task", "use"] = _write_object(folder, "task", "use", self._objects["task", "use"])
        return self._with_names(names)

    def in_files(self, folder: Path) -> Job:
        """Write the objects to a folder, replacing those of an earlier call. Return the job that names the files.

        Raises:
            DataError: if the data are malformed.
            ModelError: if the model cannot be written.
        """
        data_folder = folder.resolve() / DATA_FOLDER
        shutil.rmtree(data_folder, ignore_errors=True)
        names = {("data", key): write_table(data_folder / key, table) for key, table in self._tables()}
        for (section, key), value in self._objects.items():
            if isinstance(value, Examples):
                data_folder.mkdir(exist_ok=True)
                names[section, key] = f"{session_objects.write_with_modules(data_folder, key, value)}:{key}"
            elif key == "start" and isinstance(value, dict):
                data_folder.mkdir(exist_ok=True)
                write_theta(data_folder / START_FILE, value)
                names[section, key] = str(data_folder / START_FILE)
            elif key == "start":
                (data_folder / key).mkdir(parents=True)
                write_saved(data_folder / key, value)
                names[section, key] = str(data_folder / key)
            elif section != "data":
                names[section, key] = _write_object(folder, section, key, value)
        return self._with_names(names)

    def for_remote_workers(self) -> Job:
        """Return the job for workers on other machines, which can load code only from files.

        Raises:
            DataError: if the data are in the memory of this program.
            ModelError: if the model is not defined in a file below `base`.
        """
        names: dict[tuple[str, str], Any] = {}
        if any(isinstance(value, Examples) or reads_examples(value) for value in self._objects.values()):
            raise ModelError(
                "the workers of a server cannot get the model and its data from this process. Write one function that "
                "returns the model, in a file that all workers have, and name it together with files or a function for "
                "the data: paramserver.train('net.py:network', 'net.py:data', server=…). See "
                "docs/modules.md#on-a-running-server"
            )
        for (section, key), value in self._objects.items():
            if f"{section}.{key}" in METHODS:
                names[section, key], options = name_for_remote_workers(value, self.base)
                if options:
                    raise JobError(f"a server creates {key} itself, without arguments: give the class, not an object")
            elif section == "data":
                raise DataError(
                    f"the workers of a server cannot read data.{key} from this process: save the data in a file that "
                    "all of them have, and give the name of the file"
                )
            elif key == "start":
                names[section, key] = _start_in_job(value)
            else:
                names[section, key], options = name_for_remote_workers(value, self.base)
                self._section("task").setdefault("options", options)
        return with_versions(self._with_names(names), self.access)

    def _section(self, section: str) -> dict[str, Any]:
        # A job without privacy has None for this section.
        if self._sections.get(section) is None:
            self._sections[section] = {}
        return self._sections[section]

    def _set(self, section: str, key: str, value: Any) -> None:
        """Set a key to a name or to an object of this program."""
        if isinstance(value, str | Path):
            self._section(section)[key] = with_slashes(str(value))
            self._objects.pop((section, key), None)
            return
        self._objects[section, key] = value
        # Set a placeholder, which is replaced with the object's name before the job is used.
        self._section(section)[key] = "?:?"

    def _hold_out(self, shares: Mapping[str, float]) -> None:
        """Move a random share of the rows of the training data to each of the test and validation data."""
        for name, share in shares.items():
            if not 0 < share < 1:
                raise DataError(
                    f"{name} is {share:g}; a share of the rows between 0 and 1 is expected, such as {name}=0.2, or data"
                )
        if ("data", "source") not in self._objects:
            # Pass the shares on in the job. Only sites can hold out rows from files, so other jobs are refused later.
            self._section("data").update(shares)
            return
        seed = self._section("train").get("seed", 0)
        # An invalid seed is refused later, with the other settings.
        seed = seed if isinstance(seed, int) and seed >= 0 else 0
        # Each given shard contributes its share, and keeps its other rows.
        shard_of = np.repeat(np.arange(len(self._shard_sizes)), self._shard_sizes) if self._shard_sizes else None
        left, held_out = hold_out(self._objects["data", "source"], shares, seed, shard_of)
        if shard_of is not None:
            self._shard_sizes = np.bincount(hold_out(shard_of, shares, seed, shard_of)[0]).tolist()
        for name, rows in {"source": left, **held_out}.items():
            self._set("data", name, rows)

    def _forget_options(self, before: str, optimizer: Any) -> None:
        """Forget the learning rate and the options of the job's optimizer if the caller names another one."""
        name = optimizer.get("name", before) if isinstance(optimizer, Mapping) else optimizer or before
        if name != before:
            optimizer_keys = {"name", "learning_rate", "limit_rate", "final_learning_rate", *OptimizerSection.options()}
            remaining = {key: value for key, value in self._section("optimizer").items() if key not in optimizer_keys}
            self._sections["optimizer"] = remaining

    def _add_setting(self, key: str, value: Any) -> None:
        if key == "label" and not isinstance(value, str | int | None):
            raise JobError(
                f"label is of type {type(value).__name__}; the name of a column is expected: give labels as (X, y)"
            )
        if job_key := _job_key_of_method(key, value):
            self._set(*job_key, value)
            return
        if key == "optimizer" and type(value) in (list, tuple):
            raise JobError(
                f"{len(value)} optimizers are given, but the server has one: give its name, such as optimizer='adamw'; "
                "for a GAN, write your own loop with ps.connect, as examples/gan.py does"
            )
        if key == "optimizer" and not isinstance(value, str | Mapping | None):
            raise JobError(
                f"optimizer is of type {type(value).__name__}, whose settings cannot be read: give its name and "
                "settings, such as optimizer='adamw', learning_rate=0.001"
            )
        if key == "start" and not isinstance(value, str | Path | None):
            self._set_start(value)
            return
        if key in self._model_options and key not in SECTIONS:
            self._add_option(key, to_job_value(value))
        elif key in FAMILIAR_NAMES and key not in KEYWORDS:
            raise JobError(f"unknown setting {key!r}: {FAMILIAR_NAMES[key]}")
        else:
            add_keywords(self._sections, {key: value}, MODEL, [*self._model_options, "workers", "validation", "test"])

    def _add_option(self, key: str, value: Any) -> None:
        options = self._section("task").setdefault("options", {})
        if key in options:
            raise JobError(f"{key} is given twice, as an argument and in options: leave out one of them")
        if key in KEYWORDS and ("task", "use") in self._objects:
            raise JobError(
                f"{key} is an option of your model and also a setting of the training: give "
                f"options={{{key!r}: {value!r}}} or {KEYWORDS[key].section}={{{key!r}: {value!r}}}"
            )
        options[key] = value

    def _set_start(self, start: Any) -> None:
        if isinstance(start, Result) and (run := _unchanged_run(start)) is not None:
            # Only the run directory has the optimizer's state.
            name = run.relative_to(self.base) if run.is_relative_to(self.base) else run
            # A leading ~ would be read as the home folder.
            self._set("task", "start", run if str(name).startswith("~") else name)
            return
        model = start.model if isinstance(start, Result) else start
        if isinstance(model, TrainedModel):
            self._set("task", "start", model.saved)
            return
        if not isinstance(start, Mapping):
            raise ModelError(
                f"start is of type {type(start).__name__}; a result, a trained model, the name of a folder, or arrays "
                "by name are expected, such as start={'w': np.zeros(3), 'b': 0}"
            )
        try:
            self._objects["task", "start"] = named_arrays(start)
        except ValueError as error:
            raise ModelError(f"start: {error}") from None
        # Leave the key empty, so that the defaults are chosen as if there were no earlier model.
        self._section("task")["start"] = ""

    def _with_names(self, names: Mapping[tuple[str, str], Any]) -> Job:
        sections = {section: dict(keys) for section, keys in self._sections.items() if keys is not None}
        for (section, key), name in names.items():
            sections[section][key] = name
        return Job.from_dict(sections, origin="train()").with_all_set()


def _unchanged_run(result: Result) -> Path | None:
    """Return the run directory of a result; None if it has none, or if their parameters are no longer the same."""
    if result.run is None or result.model is None:
        return None
    run = (result._base / result.run).resolve()
    with suppress(RequestError):
        if theta_sha256(read_theta(run)) == theta_sha256(result.model.theta):
            return run
    return None


def _start_in_job(start: SavedModel | dict[str, Any]) -> dict[str, Any]:
    """Return the arrays of `start` for a job that goes to a server.

    Raises:
        ModelError: if `start` is a model, or has too many values for a job.
    """
    if isinstance(start, SavedModel):
        raise ModelError(
            "the workers of a server cannot read the model of start= from this process: save it in a folder that all "
            "of them have, and give the name of the folder"
        )
    if (size := sum(values.size for values in start.values())) > MAX_START_VALUES:
        raise ModelError(
            f"start has {size:,} values, but a job for a server holds at most {MAX_START_VALUES:,}: save them with "
            "numpy.savez in a file that all workers have, and give the name of the file"
        )
    return start


def _copy(sections: Sections) -> Sections:
    """Copy the dicts that `fill_in` changes. Their values may be objects that cannot be copied."""
    return {name: _copy(each) if isinstance(each, dict) else each for name, each in sections.items()}


def _length_in(sections: Sections) -> dict[str, float]:
    train = sections.get("train") or {}
    return {key: train[key] for key in LENGTH_KEYS if train.get(key) is not None}


def _set_length(sections: Sections, length: Mapping[str, float]) -> None:
    others = {key: value for key, value in (sections.get("train") or {}).items() if key not in LENGTH_KEYS}
    sections["train"] = others | dict(length)


def _options_of(model: Any) -> Collection[str]:
    """Return the names of the options of a built-in model, a class or a function; empty for an object or a file."""
    factory = resolve_name(BUILT_IN[model]) if isinstance(model, str) and model in BUILT_IN else model
    if not inspect.isclass(factory) and not inspect.isroutine(factory):
        return ()
    try:
        parameters = inspect.signature(factory).parameters.values()
    except ValueError:
        # Some classes that are written in C have no signature.
        return ()
    return [each.name for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)]


def _job_key_of_method(argument: str, value: Any) -> tuple[str, str] | None:
    """Return section and key of a method that is given as a class or an object; None if the value is something else."""
    for key, needed in METHODS.items():
        section, _, name = key.partition(".")
        # Exclude dicts and optax optimizers (which are tuples), even though they have an `update` method too.
        if argument == (section if name == "name" else name) and not isinstance(value, dict | tuple):
            return (section, name) if all(callable(getattr(value, each, None)) for each in needed) else None
    return None


def is_code(key: str) -> bool:
    """Return whether a key of the job, such as `task.use`, names the model or a method."""
    return key in ("task.use", *METHODS)


def _write_object(folder: Path, section: str, key: str, value: Any) -> str:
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
