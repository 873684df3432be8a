"""The whole state of a loop, and how a late process gets from the top of its epoch to the saved step."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from paramserver.torch.loop.data.digests import exact
from paramserver.torch.loop.seeds import seed_all, seed_of
from paramserver.torch.loop.state.digest import digest
from paramserver.torch.loop.state.identity import DATA, EPOCHS, hashed_data, written_files
from paramserver.torch.loop.state.objects import Objects, comparable
from paramserver.torch.loop.state.state_file import read, write
from paramserver.torch.loop.state.variables import copied
from paramserver.wire.errors import ParamserverError, RequestError, StateError
from paramserver.wire.job.identity import SHARDS_KEY


@dataclass(slots=True)
class Position:
    """Where a run is. All random numbers follow from it."""

    seed: int
    #: The next step, counted in the run and in the current call of `steps`.
    number: int = 0
    index: int = 0
    #: The number of finished epochs.
    epoch: int = 0
    #: The calls of `steps` in this epoch that have had a batch.
    calls: int = 0
    #: The fingerprint of the data in this epoch's first call of `steps`.
    data: dict[str, Any] | None = None
    #: The fingerprint in the first epoch.
    first_data: dict[str, Any] | None = None
    #: The results of `broadcast` before the loop, and before the first step of this epoch.
    before_loop: list[Any] = field(default_factory=list)
    before_steps: list[Any] = field(default_factory=list)
    #: The script has left the loop with `break` or `return`.
    has_left: bool = False


class LoopState:
    """Implements `SavableState`. It is saved before a step in the first `steps` of an epoch, and after the loop.

    A late process cannot jump into the middle of a script. It runs the code at the top of the epoch, which may collect
    the epoch's data with the model. So a state also has the objects as they were before that code.
    """

    def __init__(self, objects: Objects, position: Position, shards: int) -> None:
        self.objects = objects
        self.position = position
        self.shards = shards
        #: The arguments of `run.epochs`.
        self.epochs = range(0)
        self.last_seed = position.seed
        #: `Step.state` of each part that has one.
        self.parts: dict[int, Any] = {}
        #: Return the digest of the current batch, and the script's variables that a late process would miss.
        self.batch_digest: Callable[[], str] = str
        self.unsaved: Callable[[], list[str]] = list
        #: The checksums of the script's plain tensors and arrays at the start of the loop.
        self.constants: dict[str, int] = {}
        #: The objects at the top of the epoch, without the optimizers' moments, and perhaps without their tensors.
        self._epoch_start: dict[str, Any] = {}

    @property
    def epoch(self) -> int:
        """The number that the script has for the current epoch."""
        return self.epochs.start + self.position.epoch

    def seed(self, *place: object) -> None:
        """Seed the global generators for a place in the run."""
        self.last_seed = seed_of(self.position.seed, *place)
        seed_all(self.last_seed)

    def record_epoch_start(self, has_code: bool) -> None:
        """Copy the objects at the top of an epoch. Their tensors are needed only if the script has code there."""
        self._epoch_start = {}
        state = self.objects.state()
        for name in self.objects.optimizers:
            optimizer_state = state["others"][name]
            if "state" in optimizer_state:
                state["others"][name] = optimizer_state | {"state": {}}
        # The copy is kept in host memory, because GPU memory is scarce.
        values = {name: each.to("cpu", copy=True) if has_code else None for name, each in state["values"].items()}
        self._epoch_start = copied(state | {"values": {}, "gradients": {}}) | {"values": values}

    def forget_epoch_start(self) -> None:
        """Free the copy at the end of the loop."""
        self._epoch_start = {}

    def restore_epoch_start(self, saved: dict[str, Any]) -> None:
        """Return to the top of the epoch of a saved state."""
        self._epoch_start = saved["top"]
        later = saved["objects"]["values"]
        top = copied(self._epoch_start)
        for name, tensor in self._epoch_start["values"].items():
            if name in later:
                top["values"][name] = later[name] if tensor is None else top["values"][name].to(later[name].device)
            elif tensor is None:
                del top["values"][name]
        self._restore_objects(top)

    def values(self) -> dict[str, Any]:
        """Return everything that is saved."""
        is_in_steps = self._is_in_steps
        return {
            "objects": self.objects.state(),
            "position": self._position_values(),
            "shards": self.shards,
            "parts": self.parts,
            "top": self._epoch_start if is_in_steps else {},
            "batch": self.batch_digest() if is_in_steps else "",
            "unsaved": self.unsaved(),
            "constants": self.constants,
            "epochs": [self.epochs.start, self.epochs.stop],
        }

    @property
    def _is_in_steps(self) -> bool:
        return bool(self.position.calls) and not self.position.has_left

    def _position_values(self) -> dict[str, Any]:
        return {name: getattr(self.position, name) for name in Position.__dataclass_fields__}

    def comparable(self) -> dict[str, Any]:
        """Return what must be equal in all processes, by the names that a message would use."""
        position = self.position
        data = [*map(exact, (position.data or {}).values())]
        entries = {"the data": data, "the position": [position.seed, position.epoch, position.number]}
        # Ignore train and eval modes after the last step, where the main process may have run a validation alone.
        return entries | comparable(self.objects.state(), has_modes=self._is_in_steps) | {"step.state": self.parts}

    def digests(self) -> dict[str, str]:
        """Return a hash of each entry of `comparable`."""
        return {name: digest(value).hex()[:16] for name, value in self.comparable().items()}

    def digest(self) -> bytes:
        """Return a hash of everything that must be equal in all processes."""
        return digest(self.comparable())

    @property
    def origin(self) -> dict[str, str]:
        """The facts that a later start must share with this one, and that are known only inside the loop."""
        first_data = self.position.first_data
        entries = {DATA: hashed_data(first_data) if first_data else "unknown", SHARDS_KEY: str(self.shards)}
        entries |= {EPOCHS: str(len(self.epochs))}
        return entries | written_files()

    def save(self) -> tuple[int, Iterator[bytes]]:
        """Copy the state, and return its length and its bytes."""
        try:
            return write(self.values(), constants=self._epoch_start.get("values", {}).values())
        except TypeError as error:
            raise RequestError(
                f"one of the objects of join holds a {error}. Only tensors, arrays, numbers, text, lists and dicts can "
                "be saved"
            ) from None

    def read(self, data: Iterable[bytes]) -> dict[str, Any]:
        """Return the values that `save` has written.

        Raises:
            StateError: if they are damaged.
        """
        try:
            return {**read(data, self.objects.device)}
        except ParamserverError:
            # Pass download errors through, since they do not mean that the state is damaged.
            raise
        except Exception as error:
            raise StateError(f"the saved state cannot be read: {error}. To begin again, give the run a name") from error

    def load(self, data: Iterable[bytes]) -> str:
        """Replace the state with a saved one, and return the name of the first value that changes."""
        before = self.digests()
        self.restore(self.read(data))
        return next((name for name, each in self.digests().items() if before.get(name) != each), "the state")

    def restore(self, saved: dict[str, Any]) -> None:
        """Restore the result of `read`.

        Raises:
            StateError: if it does not fit.
        """
        if saved["parts"] and saved["shards"] != self.shards:
            raise StateError(f"the saved state has a step.state for each of {saved['shards']} parts: keep that number")
        self._restore_objects(saved["objects"])
        self.position = Position(**saved["position"])
        self.parts = saved["parts"]

    def _restore_objects(self, state: dict[str, Any]) -> None:
        try:
            self.objects.restore(state)
        except (RuntimeError, ValueError, KeyError) as error:
            raise StateError(
                f"the saved state does not fit the objects of join: {error}. A restarted process skips the earlier "
                "epochs. Create all modules before join and pass them, or end the loop before such a change and begin "
                "another one after it"
            ) from None
