"""Loads the θ that a loop has trained into a module, without a server."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import numpy as np
import torch

from paramserver.models.files.saved_files import THETA_FILE
from paramserver.system.mapped_files import content_of
from paramserver.torch.adapter.tables import check_own_weights
from paramserver.torch.model.embeddings.export import with_whole_weights
from paramserver.torch.model.embeddings.weights import check_meta_tensors, sparse_weights
from paramserver.torch.model.layers import without_compiler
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
        seed, scales = read_initial_rows_metadata(view_tensors(content)[1])
    except (OSError, ValueError) as error:
        raise RequestError(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from None
    tensors = _tensors(module)
    with unchanged(theta.values()):
        for name in scales.keys() & tensors.keys():
            keys, rows = (theta[each] for each in tensor_names(name))
            is_complete = keys.size == len(tensors[name]) and keys[0] == 0 and keys[-1] == keys.size - 1
            if is_complete and not tensors[name].is_meta:
                theta = without_tables(theta, [name]) | {name: rows}
        theta = with_whole_weights(module, theta, scales, seed)
        _check_fit(module, theta, file)
        # Counters are averaged as floats.
        theta |= {
            name: np.rint(theta[name])
            for name in theta.keys() & tensors.keys()
            if not tensors[name].is_floating_point()
        }
        return trained_copy(module, theta, seed, scales).eval()


def _tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    # θ uses these names. Those in `state_dict` can differ, for example under `checkpoint_wrapper`.
    return dict(module.named_parameters()) | dict(module.named_buffers())


def _check_fit(module: torch.nn.Module, theta: dict[str, Array], file: Path) -> None:
    tensors = _tensors(module)
    on_meta = [name for name, weight in sparse_weights(module).items() if not weight.is_whole]
    shapes = {name: values.shape for name, values in without_tables(theta, on_meta).items()}
    for name in on_meta:
        if (rows := theta.get(tensor_names(name)[1])) is not None:
            shapes[name] = (len(tensors[name]), rows.shape[1])
    faults = [f"it has no {name}" for name in sorted(shapes.keys() - tensors.keys())]
    for name, tensor in tensors.items():
        if name in shapes and shapes[name] != tensor.shape:
            faults.append(f"its {name} has the shape {tuple(tensor.shape)} instead of {shapes[name]}")
        elif name not in shapes and tensor.requires_grad:
            faults.append(f"its {name} was not trained")
    if faults:
        raise ModelError(f"{type(module).__name__} does not fit {file}, because {faults[0]}. Create it as in training")
    if frozen := [name for name, _ in module.named_parameters() if name not in shapes]:
        log.warning(
            "%s lacks frozen parameters, such as %s, so they keep the values that the module has", file, frozen[0]
        )
