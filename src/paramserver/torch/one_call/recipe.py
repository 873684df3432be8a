"""Everything that the loop of `paramserver.torch.train` needs, and the arguments that it refuses."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from paramserver.torch.loop.run import Run
from paramserver.torch.model.embeddings import sparse_weights
from paramserver.torch.model.layers import without_compiler
from paramserver.torch.model.objective import Objective
from paramserver.torch.one_call.loaders import Loader
from paramserver.torch.one_call.optimizers import Scheduled, optimizer_class, options_of
from paramserver.training.settings.framework_names import with_canonical_names
from paramserver.training.settings.keywords import Settings
from paramserver.wire.errors import RequestError, did_you_mean
from paramserver.wire.job.watched import Watched

DEFAULT_EPOCHS = 10

_CUSTOM_LOOP = "write the loop yourself with paramserver.torch.join, see docs/pytorch.md"
#: What to do instead, for arguments that have one of these words in their name.
_INSTEAD = {
    ("accumulation", "accumulate"): "multiply batch_size and shards by this number. The shards of a batch are computed "
    "one after the other, so they need no more memory",
    ("ema", "swa", "average", "averaging"): f"for a moving average of the weights (EMA), {_CUSTOM_LOOP}",
    ("groups",): "give the optimizer its groups, as in optimizer=torch.optim.AdamW([{'params': …, 'lr': …}, …])",
    ("start", "resume"): "training starts from the module's parameters, and run=… continues an interrupted call",
    ("scheduler", "final", "gamma"): "pass a scheduler of PyTorch as scheduler=…",
    ("clip", "norm"): "use clip_norm",
    ("bf16", "fp16", "precision"): "use amp=True",
    ("callbacks", "verbose"): "use progress, True or a function that is called after every step",
    ("patience",): "use early_stopping, the number of epochs without a better validation score",
    ("shuffle", "sampler", "collate", "last"): "give it to a DataLoader, and pass that as the data",
}
#: The names that `torch.optim` has for settings of a job.
_OF_PYTORCH = {"learning_rate": "lr", "epsilon": "eps", "snapshot_every_s": "save_every_s"}


class Length(NamedTuple):
    """How long a training is. The last epoch may be cut short."""

    epochs: int
    steps: int
    per_epoch: int

    @classmethod
    def of(cls, epochs: float | None, steps: int | None, per_epoch: int) -> Length:
        """Return the length for the arguments `epochs` and `steps`.

        Raises:
            RequestError: if both are given, or one is not above 0.
        """
        if epochs is not None and steps is not None:
            raise RequestError(f"epochs = {epochs} and steps = {steps} are both set; give one of them")
        name, given = ("epochs", DEFAULT_EPOCHS if epochs is None else epochs) if steps is None else ("steps", steps)
        if not 0 < given < math.inf:
            raise RequestError(f"{name} is {given}; a number above 0 is expected")
        total = math.ceil(round(given * per_epoch, 6) if steps is None else steps)
        return cls(-(-total // per_epoch), total, per_epoch)

    @property
    def rest(self) -> int:
        """The steps of the last epoch if it is cut short, else 0."""
        return self.steps % self.per_epoch


@dataclass(frozen=True)
class Recipe:
    """The objects and settings of a training. Every process has its own copy."""

    module: torch.nn.Module
    objective: Objective
    #: `training`, and perhaps `validation` and `test`.
    loaders: Mapping[str, Loader]
    optimizers: list[Any]
    schedulers: list[Scheduled]
    length: Length
    #: The size of a batch.
    rows: int
    shards: int
    seed: int
    clip_norm: float
    device: str
    watch: Watched
    early_stopping: int
    #: `paramserver.torch.join`, and its other arguments.
    join: Callable[..., Run]
    join_options: Mapping[str, Any]

    def __post_init__(self) -> None:
        for name, least in {"shards": 1, "clip_norm": 0, "early_stopping": 0}.items():
            if not getattr(self, name) >= least:
                raise RequestError(f"{name} is {getattr(self, name)}; {least} or more is expected")
        if not self.trained:
            raise RequestError("no parameter of the optimizer requires a gradient, so there is nothing to train")
        needs = {
            "early_stopping": self.early_stopping,
            "watch": self.watch.name != "loss",
            "ReduceLROnPlateau": any(each.needs_score for each in self.schedulers),
        }
        if "validation" not in self.loaders and (needing := [name for name, is_set in needs.items() if is_set]):
            raise RequestError(f"{needing[0]} needs validation data: pass them, or hold out rows with validation=0.1")

    @property
    def local_steps(self) -> int:
        """The most steps between two exchanges."""
        given = self.join_options.get("local_steps", 1)
        return int(getattr(given, "steps", given))

    @property
    def modules(self) -> list[torch.nn.Module]:
        """The module, and the loss if that is one too."""
        return _modules_of(self.module, self.objective.loss)

    @property
    def trained(self) -> list[torch.nn.Parameter]:
        """The parameters that the optimizers change."""
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        return [*dict.fromkeys(each for group in groups for each in group["params"] if each.requires_grad)]


def _modules_of(module: torch.nn.Module, loss: Any) -> list[torch.nn.Module]:
    return [module, loss] if isinstance(loss, torch.nn.Module) else [module]


def parameters_of(module: torch.nn.Module, loss: Any) -> list[torch.nn.Parameter]:
    """Return the parameters to train: those of the module, and any that the loss has.

    Raises:
        RequestError: if there are none.
    """
    parameters = [each for part in _modules_of(module, loss) for each in part.parameters() if each.requires_grad]
    if not parameters:
        raise RequestError("the module has no parameters to train: none has requires_grad")
    return [*dict.fromkeys(parameters)]


def watched_score(watch: str) -> Watched:
    """Return the score that the argument `watch` names.

    Raises:
        RequestError: if it does not tell whether higher or lower is better.
    """
    try:
        return Watched.parse(watch)
    except ValueError as error:
        raise RequestError(f"watch: {error}") from None


def divide_settings(
    settings: Mapping[str, Any],
    module: torch.nn.Module,
    optimizer: Any,
    train: Callable[..., Any],
    join: Callable[..., Any],
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return those of the other keyword arguments of `train` that belong to the optimizer, and those of `join`.

    Raises:
        RequestError: if one belongs to neither, or if the training needs the optimizer on the server.
    """
    # It refuses the settings of tables, and one setting under two names.
    with_canonical_names(settings)
    given = {key: value for key, value in settings.items() if (key, value) not in (("mode", "sync"), ("privacy", None))}
    if tables := sparse_weights(without_compiler(module)):
        raise _on_server(f"{min(tables)} has sparse=True. Such an embedding table", given, " Or set sparse=False.")
    for key in ("mode", "privacy"):
        if key in given:
            raise _on_server(f"{key}={given[key]!r}", given)
    kind = optimizer_class(optimizer)
    own, of_join = options_of(kind), _keywords(join)
    renamed = {_OF_PYTORCH.get(key, key): value for key, value in given.items()}
    if "betas" in own and renamed.keys() & {"beta1", "beta2"}:
        first, second = inspect.signature(kind).parameters["betas"].default  # type: ignore[arg-type]
        renamed["betas"] = renamed.pop("beta1", first), renamed.pop("beta2", second)
    for key in renamed:
        if key not in own and key not in of_join:
            raise _unknown(key, given, kind, [*_keywords(train), *own, *of_join])
    return {key: renamed[key] for key in renamed if key in own}, {
        key: renamed[key] for key in renamed if key not in own
    }


def _keywords(function: Callable[..., Any]) -> list[str]:
    return [name for name, each in inspect.signature(function).parameters.items() if each.kind is each.KEYWORD_ONLY]


def _unknown(key: str, given: Mapping[str, Any], kind: type[Any] | None, allowed: list[str]) -> RequestError:
    if key in ("beta1", "beta2", *options_of(torch.optim.Adam), *options_of(torch.optim.SGD)):
        if kind is None:
            return RequestError(f"{key} is a setting of the optimizer, which is an object: set it there")
        return RequestError(f"{kind.__name__} has no option {key!r}: name another one, as in optimizer='SGD'")
    for words, instead in _INSTEAD.items():
        if not {*words}.isdisjoint(key.split("_")):
            return RequestError(f"paramserver.torch.train has no argument {key!r}: {instead}")
    if key in (*Settings.__annotations__, "servers"):
        return _on_server(key, given, f" Or {_CUSTOM_LOOP}.")
    return RequestError(
        f"paramserver.torch.train has no argument {key!r}{did_you_mean(key, allowed) or '.'} For anything that it "
        f"lacks, {_CUSTOM_LOOP}"
    )


def _on_server(what: str, given: Mapping[str, Any], otherwise: str = "") -> RequestError:
    settings = "".join(f", {key}={value!r}" for key, value in given.items())
    return RequestError(
        f"{what} needs the optimizer on the server, but in paramserver.torch.train every process has its own. Call "
        f"paramserver.train(module, data, loss=loss, optimizer='adam'{settings}, …), with the optimizer by name: see "
        f"docs/pytorch-on-the-server.md.{otherwise}".removesuffix(".")
    )
