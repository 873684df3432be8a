"""Completes the file with the θ that a loop has trained, and loads it into a module without a server."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch

from paramserver.models.files.saved_files import THETA_FILE, write_theta
from paramserver.system.mapped_files import content_of
from paramserver.torch.adapter.constants import DIGEST_NAME, constants_of, digest_of, is_storable, zero_rows_name
from paramserver.torch.adapter.embeddings.tables import check_own_weights
from paramserver.torch.model.embeddings.export import with_whole_weights
from paramserver.torch.model.embeddings.weights import check_meta_tensors, sparse_weights
from paramserver.torch.model.layers import without_compiler
from paramserver.torch.model.objective import as_numpy
from paramserver.torch.model.state import trained_copy
from paramserver.training.directory.files import PROGRAMS_FOLDER
from paramserver.training.directory.program_versions import ProgramVersion, latest_version
from paramserver.wire.errors import ModelError, RequestError
from paramserver.wire.security.printable import printable
from paramserver.wire.tensors.embeddings import load_tensors, read_initial_rows_metadata, tensor_names, without_tables
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.overwrites import unchanged
from paramserver.wire.tensors.tensor_file import view_tensors

log = logging.getLogger(__name__)


def theta_file(path: Path) -> Path | None:
    """Return the file with a program's θ, given that file or the run directory of `launch`; None for anything else.

    For a run directory, also log why its result may be poor.
    """
    if (path / PROGRAMS_FOLDER).is_dir():
        _warn_of_result(latest_version(path))
        return path / THETA_FILE
    return path if path.suffix == ".safetensors" or path.is_file() else None


def _warn_of_result(version: ProgramVersion) -> None:
    if version.status not in ("", "done"):
        log.warning(
            "the run in %s was %s, so this is the model from that point", version.run, printable(version.status)
        )
    for warning in version.warnings:
        log.warning("the run in %s: %s", version.run, printable(warning.text))


def add_constants(file: Path, model: torch.nn.Module, tables: Collection[str]) -> None:
    """Add the tensors of a model that a file with its θ lacks. Those that it cannot hold keep only their digest."""
    theta, metadata = view_tensors(content_of(file))
    constants = constants_of(model, {*theta, *tables})
    if constants:
        stored = {name: as_numpy(tensor) for name, tensor in constants.items() if is_storable(tensor)}
        others = {name: tensor for name, tensor in constants.items() if name not in stored}
        write_theta(file, theta | stored, metadata | {DIGEST_NAME: str(digest_of(others))})


def load_result(file: Path, model: Any) -> torch.nn.Module:
    """Load θ from a file into a copy of a module, or a new instance of a class. Large tables stay in the file.

    Raises:
        RequestError: if the file cannot be read, or does not fit the module.
    """
    if file.suffix != ".safetensors":
        raise RequestError(f"{file} is not a .safetensors file. If it has a state_dict, use load_state_dict instead")
    module = model() if isinstance(model, type) else model
    if not isinstance(module, torch.nn.Module):
        raise RequestError(f"{file} has only parameters: pass the module too, as in load(PATH, Recommender())")
    module = without_compiler(module)
    check_own_weights(module)
    check_meta_tensors(module)
    try:
        content = content_of(file)
        theta = load_tensors(content)
        metadata = view_tensors(content)[1]
        seed, scales = read_initial_rows_metadata(metadata)
    except (OSError, ValueError) as error:
        raise RequestError(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from None
    tensors = _tensors(module)
    with unchanged(theta.values()):
        for name in scales.keys() & tensors.keys():
            keys, rows = (theta[each] for each in tensor_names(name))
            has_no_gaps = keys.size and keys[0] == 0 and keys[-1] == keys.size - 1
            if has_no_gaps and not scales[name] and zero_rows_name(name) not in metadata:
                # The table was an ordinary embedding, so it has no initial rows of its own.
                del scales[name]
                if not tensors[name].is_meta:
                    theta = without_tables(theta, [name]) | {name: _with_new_rows(name, rows, tensors[name])}
        theta = with_whole_weights(module, theta, scales, seed)
        _check_fit(module, theta, metadata, file)
        for name, weight in sparse_weights(module).items():
            if weight.is_whole and name not in theta:
                # It was frozen in training.
                theta[name] = as_numpy(weight.parameter)
        # Counters are averaged as floats.
        theta |= {
            name: np.rint(theta[name])
            for name in theta.keys() & tensors.keys()
            if not tensors[name].is_floating_point() and theta[name].dtype.kind == "f"
        }
        return trained_copy(module, theta, seed, scales).eval()


def _with_new_rows(name: str, rows: Array, weight: torch.Tensor) -> Array:
    """Return the trained rows, followed by those that only the module's weight has."""
    if len(rows) > len(weight):
        raise ModelError(
            f"{name} was trained with {len(rows)} rows, but this embedding has {len(weight)}: give it at least as many"
        )
    if len(rows) == len(weight) or rows.shape[1:] != weight.shape[1:]:
        return rows
    return np.concatenate([rows, as_numpy(weight[len(rows) :])])


def _tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    # θ uses these names. Those in `state_dict` can differ, for example under `checkpoint_wrapper`.
    return dict(module.named_parameters()) | dict(module.named_buffers())


def _check_fit(module: torch.nn.Module, theta: dict[str, Array], metadata: Mapping[str, str], file: Path) -> None:
    tensors = _tensors(module)
    on_meta = [name for name, weight in sparse_weights(module).items() if not weight.is_whole]
    shapes = {name: values.shape for name, values in without_tables(theta, on_meta).items()}
    for name in on_meta:
        if (rows := theta.get(tensor_names(name)[1])) is not None:
            shapes[name] = (len(tensors[name]), rows.shape[1])
    missing = constants_of(module, shapes)
    # A layer that was frozen in training need not be frozen here.
    is_same = (
        DIGEST_NAME in metadata and not missing.keys() & on_meta and metadata[DIGEST_NAME] == str(digest_of(missing))
    )
    faults = [f"it has no {name}" for name in sorted(shapes.keys() - tensors.keys())]
    for name, tensor in tensors.items():
        if name in shapes and shapes[name] != tensor.shape:
            faults.append(f"its {name} has the shape {tuple(tensor.shape)} instead of {shapes[name]}")
        elif name not in shapes and tensor.requires_grad and not is_same:
            faults.append(f"its {name} was not trained")
    if faults:
        raise ModelError(f"{type(module).__name__} does not fit {file}, because {faults[0]}. Create it as in training")
    names = f"{', '.join(missing) or 'none':.200}"
    if DIGEST_NAME in metadata and not is_same:
        raise ModelError(
            f"{file} lacks frozen parameters or buffers, and those of this {type(module).__name__} ({names}) differ "
            "from those in training. Create it as in training, with the same seed, dtype and pretrained weights. Or "
            "call run.save(FILE) in the loop, and load that file, which has all dense tensors"
        )
    if missing and not is_same:
        log.warning("%s lacks %s, which must have the same values in the module as in training", file, names)
