"""Trains PyTorch modules on several processes or machines.

from paramserver.torch import train

result = train(module, torch.nn.CrossEntropyLoss(), (X, y), epochs=5, workers=4)
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import ValidationError

from paramserver.client.connection.client import Client
from paramserver.client.privacy import check_separate
from paramserver.client.results.result import Result
from paramserver.client.results.trained_model import load as load_trained
from paramserver.client.settings.defaults import ADAMW_DECAY, RATES
from paramserver.client.settings.torch_optimizers import translated
from paramserver.client.training.train_call import train as _train
from paramserver.data.user.access import Access, restricted
from paramserver.wire.errors import JobError, ModelError, RequestError
from paramserver.wire.job import Job
from paramserver.wire.job_faults import explain
from paramserver.wire.optimizer_section import OptimizerSection, TensorGroup
from paramserver.wire.transport.address import Server
from paramserver.worker.models.frameworks.torch_examples import has_repeats

try:
    import torch
except ImportError:
    raise RequestError("paramserver.torch needs PyTorch, which is missing: see https://pytorch.org") from None

from torch.utils.data import DataLoader

from paramserver.worker.file_versions import check_code
from paramserver.worker.models import load_model
from paramserver.worker.models.frameworks.torch_examples import TorchExamples, examples_of
from paramserver.worker.models.frameworks.torch_module import TorchModule, seeded, set_state, without_compiler
from paramserver.worker.models.saved_model import read_saved

__all__ = ["Model", "load", "train"]

#: The servers' optimizer with local steps, as in DiLoCo.
_OUTER = {"name": "sgd", "learning_rate": 0.7, "momentum": 0.9, "nesterov": True}


class Model(TorchModule):
    """A module and its loss, for job files and for workers on other machines.

    In a job file, `task.use` names a function that returns a `Model`; see docs/pytorch.md.

    Args:
        build: a class or a function that returns the module. It is called with a fixed seed, so the random initial
            parameters are the same in every process. For different ones, call `torch.manual_seed` in the function.
        loss: a function of the output and the target; None if the module returns its own loss.
        device: such as "cuda:1"; by default a GPU if there is one.
        amp: whether to compute in bfloat16 where PyTorch considers it safe, as `torch.autocast` does.

    Raises:
        ModelError: if `build` is a module.
    """

    def __init__(
        self,
        build: Callable[[], torch.nn.Module],
        loss: Callable[[Any, Any], Any] | None,
        device: str = "",
        amp: bool = False,
    ) -> None:
        if isinstance(build, torch.nn.Module):
            raise ModelError(
                "Model() got a module, which would begin with other random parameters in every process: give the class "
                "or a function that makes it"
            )
        with seeded(0):
            module = build()
        super().__init__(module, loss, device=device, amp=amp)


def train(
    module: torch.nn.Module,
    loss: Callable[[Any, Any], Any] | None,
    data: Any,
    *,
    validation: Any = None,
    test: Any = None,
    groups: Sequence[Mapping[str, Any]] = (),
    device: str = "",
    amp: bool = False,
    local_steps: int = 1,
    metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None,
    **settings: Any,
) -> Result:
    """Train a module, and return the result. Afterwards, the module has the trained parameters.

    Training starts from the current parameters of the module. Parameters without `requires_grad` stay as they are, and
    are not sent over the network. The running statistics of batch normalisation are averaged over the shards in every
    step.

    With `server`, the workers of a running server train the module. They need a copy of your working directory, in
    which they run this script up to this call.

    Args:
        module: the module. Worker processes get a copy of it.
        loss: a function of the output and the target; None if the module returns its own loss, as Hugging Face models
            do.
        data: tensors or arrays (X, y), a `Dataset` or a `DataLoader`. The target is the last element of each example,
            or `labels` in a dict. Several inputs are passed to `forward` as positional arguments, and a dict as keyword
            arguments. For the loss, strings in y become the class numbers 0, 1, 2, … in alphabetical order.
            `result.predict` returns the strings.
        validation: data of the same kind, on which the module is scored during training. Or the share of the rows of
            `data` to hold out for this, such as 0.2.
        test: like `validation`, but scored at the end of training.
        groups: settings for some of the parameters, such as `{"tensors": ["*.bias"], "weight_decay": 0.0}`. `tensors`
            lists names in the `state_dict`, in which `*` matches any characters. The other keys are `learning_rate` and
            `weight_decay`.
        device: such as "cuda:1". By default, every worker uses a GPU if there is one.
        amp: whether to compute in bfloat16 where PyTorch considers it safe, as `torch.autocast` does.
        local_steps: the number of batches between two exchanges with the server, such as 100 for a slow network. In
            between, a worker trains a copy of the parameters for each shard, with AdamW. The server then applies the
            mean change with Nesterov momentum. `result.bytes_saved` is the number of bytes that this saved. The
            method is DiLoCo (Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models",
            2023), except that every exchange resets the moments of AdamW.
        metrics: your own scores on the validation and test data, as in `{"f1": f1}`: functions of the outputs for all
            examples and their targets. `watch="max f1"` then keeps the parameters with the best one.
        settings: all other arguments of `paramserver.train`. The default optimizer is `adam`. `optimizer` can also be
            a PyTorch optimizer that has not taken a step, as in `torch.optim.SGD(module.parameters(), lr=0.1)`, its
            class, or its name, as in `optimizer="SGD", lr=0.1`. The defaults are then those of PyTorch.

    Raises:
        RequestError: if the module or the data cannot be trained on.
        JobFailed: if training failed.
    """
    _check(module, loss)
    if loss is None and hasattr(module, "training_step"):
        raise RequestError(
            "loss is None, and the training_step of Lightning is not called here: give the loss as a function of the "
            "output and the target, such as torch.nn.CrossEntropyLoss()"
        )
    settings, groups = translated(settings, groups, module)
    if any(parameter.dtype == torch.float64 for parameter in module.parameters()):
        settings.setdefault("dtype", "float64")
    if (start := settings.get("start")) is not None:
        earlier = read_saved(Path(start)) if isinstance(start, str | Path) else start
        _take_untrained(module, earlier.theta)
    check_separate(settings.get("privacy"), data, validation=validation, test=test)
    model = TorchModule(module, loss, device, amp, metrics=metrics)
    examples = model.examples(data)
    if settings.get("privacy") is not None and has_repeats(data):
        raise RequestError(
            "a Subset with repeated indices cannot be combined with privacy: ε holds for rows that occur once"
        )
    others: dict[str, Any] = {
        # A number is the share of the rows that `train` holds out.
        name: each if each is None or isinstance(each, Real) else examples_of(each, names=examples.names)
        for name, each in {"validation": validation, "test": test}.items()
    }
    for what, each in {"training": examples, **others}.items():
        if isinstance(each, TorchExamples):
            if not len(each):
                raise RequestError(f"the {what} data have no examples")
            # Fail early if an example has no target.
            _ = each.label_type
    if isinstance(data, DataLoader):
        _take_batch_size(data, settings)
    if local_steps > 1:
        if tables := model.tables():
            raise RequestError(
                f"local_steps cannot be combined with sparse=True, which {min(tables)} has: the optimizer of the local "
                "steps needs all rows. Set sparse=False"
            )
        model = TorchModule(module, loss, device, amp, *_local(settings, groups), metrics=metrics)
        settings |= {"local_steps": local_steps, "local_update": "difference", "optimizer": _OUTER}
        groups = ()
    if groups:
        settings["groups"] = [*map(dict, groups)]
    threads = torch.get_num_threads()
    try:
        result = _train(model, examples, **others, **settings)
    finally:
        # A training in this process sets the number of threads to 1.
        torch.set_num_threads(threads)
        model.release()
    if result.theta:
        set_state(module, result.theta)
    model.keep_copy()
    return result


def _check(module: Any, loss: Any) -> None:
    """Refuse modules and losses that would not train as in a plain PyTorch loop.

    Raises:
        RequestError: if the module or the loss cannot be used here.
    """
    if not isinstance(module, torch.nn.Module):
        raise RequestError(f"module is {module!r}; an object of a class such as torch.nn.Sequential is expected")
    for name, parameter in module.named_parameters():
        if isinstance(parameter, torch.nn.UninitializedParameter):
            raise RequestError(f"{name} has no shape yet: call the module once with a batch, before you train it")
        if parameter.requires_grad and parameter.dtype not in (torch.float32, torch.float64):
            raise RequestError(
                f"{name} is {parameter.dtype}, in which small updates would be lost: train module.float(), with "
                "amp=True to compute in bfloat16"
            )
    if not isinstance(loss, torch.nn.Module):
        return
    own = {*module.parameters()}
    for name, parameter in loss.named_parameters():
        if parameter.requires_grad and parameter not in own:
            raise RequestError(
                f"the loss has the parameter {name!r}, which would not be trained: compute the loss in forward(), and "
                "give loss=None"
            )
    if getattr(loss, "reduction", "mean") == "sum":
        raise RequestError(
            "the loss has reduction='sum', so the length of a step would depend on the number of shards: use 'mean', "
            "with the learning rate multiplied by the number of examples in a batch"
        )


def _take_untrained(module: torch.nn.Module, theta: Mapping[str, Any]) -> None:
    """Copy frozen parameters and buffers from an earlier result. The trained parameters are loaded through `start`."""
    plain = without_compiler(module)
    frozen = {name: each for name, each in plain.named_parameters() if not each.requires_grad}
    with torch.no_grad():
        for name, tensor in {**frozen, **dict(plain.named_buffers())}.items():
            if name in theta and theta[name].shape == tensor.shape:
                tensor.copy_(torch.from_numpy(np.array(theta[name])))


def _local(settings: dict[str, Any], groups: Sequence[Mapping[str, Any]]) -> tuple[float, list[TensorGroup]]:
    """Redirect the optimizer settings to the local steps, and return the weight decay and the groups."""
    refused = {"optimizer", *OptimizerSection.model_fields} - {"learning_rate", "weight_decay"}
    if found := [key for key in settings if key in refused]:
        raise RequestError(
            f"{found[0]} cannot be combined with local_steps, which use AdamW on the workers and Nesterov momentum "
            "on the servers: leave it out. Allowed: learning_rate, weight_decay and groups"
        )
    settings["local_learning_rate"] = settings.pop("learning_rate", RATES["adamw"]["other"])
    try:
        return settings.pop("weight_decay", ADAMW_DECAY), [TensorGroup(**group) for group in groups]
    except ValidationError as error:
        raise JobError("\n".join(f"groups: {explain(detail, TensorGroup)}" for detail in error.errors())) from None


def _take_batch_size(loader: DataLoader[Any], settings: dict[str, Any]) -> None:
    """Use the batch size of a `DataLoader`.

    Raises:
        RequestError: if a different batch size is given too.
    """
    if settings.setdefault("batch_size", loader.batch_size) != loader.batch_size:
        raise RequestError(
            f"batch_size is {settings['batch_size']}, but that of the DataLoader is {loader.batch_size}: leave out one "
            "of them"
        )


def load(run: str | Path | Result | None = None, *, server: Server | None = None) -> torch.nn.Module:
    """Return a trained module in evaluation mode, with all its layers.

    Args:
        run: a result or a run directory.
        server: the address of a running server, instead of `run`. The module gets the parameters with the best
            validation score so far, or the current ones if there was no validation yet. Call this in the folder from
            which you started the job: to create the module, the script runs again up to its call of `train`.

    Raises:
        RequestError: if there is no trained model, or it is not a PyTorch module.
        NotReady: if the server has no parameters yet.
    """
    if server is not None:
        return _on_server(server)
    trained = run.model if isinstance(run, Result) else load_trained(run or "")
    if trained is None or not isinstance(trained.model, TorchModule):
        found = "no trained model" if trained is None else f"a {type(trained.model).__name__}"
        raise RequestError(f"the run has {found}, and not a module of PyTorch")
    return trained.model.trained(trained.theta)


def _on_server(server: Server) -> torch.nn.Module:
    """Return the module of the job that a server has."""
    with Client(server) as client:
        status = client.status()
        theta, _ = client.pull(best=True)
    job, folder = Job.from_json(status.job_json), Path.cwd()
    # The job names the code that is loaded here, and somebody else may have submitted it.
    with restricted(Access(folder)):
        check_code(job, job.task.use, folder)
        model = load_model(job.task.use, job.task.options, folder)
    if not isinstance(model, TorchModule):
        raise RequestError(f"the server trains a {type(model).__name__}, and not a module of PyTorch")
    return model.trained(theta, min(status.clock))
