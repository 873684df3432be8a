"""The whole state of a loop, and how a late process gets from the top of its epoch to the saved step."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from paramserver.torch.loop.seeds import seed_all, seed_of
from paramserver.torch.loop.state.digest import digest
from paramserver.torch.loop.state.identity import DATA, EPOCHS, written_files
from paramserver.torch.loop.state.objects import Objects, comparable
from paramserver.torch.loop.state.state_file import read, write
from paramserver.torch.loop.state.variables import copied
from paramserver.wire.errors import ParamserverError, RequestError, StateError
from paramserver.wire.job.identity import SHARDS


@dataclass(slots=True)
class Position:
    """Where a run is. All random numbers follow from it."""

    seed: int
    #: The next step, counted in the run and in the current call of `steps`.
    number: int = 0
    index: int = 0
    epoch: int = 0
    #: The calls of `steps` in this epoch that have had a batch.
    calls: int = 0
    #: See `Source.fingerprint`, for the first of these calls; and a digest of it in the first epoch.
    data: dict[str, Any] | None = None
    first_data: str = ""
    #: The results of `broadcast` before the loop, and before the first step of this epoch.
    before_loop: list[Any] = field(default_factory=list)
    before_steps: list[Any] = field(default_factory=list)
    #: The script has left the loop with `break` or `return`.
    has_left: bool = False


class LoopState:
    """Implements `State`. It is saved at the top of a step in the first `steps` of an epoch, and after the loop.

    A late process cannot jump into the middle of a script. It runs the code at the top of the epoch, which may collect
    the epoch's data with the model. So a state also has the objects as they were before that code.
    """

    def __init__(self, objects: Objects, position: Position, shards: int) -> None:
        self.objects, self.position, self.shards = objects, position, shards
        #: The argument of `epochs`.
        self.epochs = 0
        self.last_seed = position.seed
        #: `Step.state` of each part that has one.
        self.parts: dict[int, Any] = {}
        #: Return the digest of the current batch, and the script's variables that a late process would miss.
        self.batch_digest: Callable[[], str] = str
        self.unsaved: Callable[[], list[str]] = list
        #: The checksums of the script's plain tensors and arrays at the start of the loop.
        self.constants: dict[str, int] = {}
        #: The objects at the top of the epoch, without the optimizers' moments, and perhaps without their tensors.
        self._top: dict[str, Any] = {}

    def seed(self, *place: object) -> None:
        """Seed the global generators for a place in the run."""
        self.last_seed = seed_of(self.position.seed, *place)
        seed_all(self.last_seed)

    def note_top(self, has_code: bool) -> None:
        """Copy the objects at the top of an epoch. Their tensors are needed only if the script has code there."""
        self._top, state = {}, self.objects.state()
        for name in self.objects.optimizers:
            if "state" in (own := state["others"][name]):
                state["others"][name] = own | {"state": {}}
        # In the computer's memory, because that of a GPU is scarce.
        values = {name: each.to("cpu", copy=True) if has_code else None for name, each in state["values"].items()}
        self._top = copied(state | {"values": {}, "gradients": {}}) | {"values": values}

    def forget_top(self) -> None:
        """Free the copy at the end of the loop."""
        self._top = {}

    def restore_top(self, saved: dict[str, Any]) -> None:
        """Return to the top of the epoch of a saved state."""
        self._top, later = saved["top"], saved["objects"]["values"]
        top = copied(self._top)
        for name, each in self._top["values"].items():
            if name in later:
                top["values"][name] = later[name] if each is None else top["values"][name].to(later[name].device)
            elif each is None:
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
            "top": self._top if is_in_steps else {},
            "batch": self.batch_digest() if is_in_steps else "",
            "unsaved": self.unsaved(),
            "constants": self.constants,
            "epochs": self.epochs,
        }

    @property
    def _is_in_steps(self) -> bool:
        return bool(self.position.calls) and not self.position.has_left

    def _position_values(self) -> dict[str, Any]:
        return {name: getattr(self.position, name) for name in Position.__dataclass_fields__}

    def comparable(self) -> dict[str, Any]:
        """Return what must be equal in all processes, by the names that a message would use."""
        position = self.position
        own = {"the data": position.data, "the position": [position.seed, position.epoch, position.number]}
        # The main process may have validated alone, which does no harm after the last step.
        return own | comparable(self.objects.state(), has_modes=self._is_in_steps) | {"step.state": self.parts}

    def digests(self) -> dict[str, str]:
        """Return a hash of each entry of `comparable`."""
        return {name: digest(value).hex()[:16] for name, value in self.comparable().items()}

    def digest(self) -> bytes:
        """See `State`."""
        return digest(self.comparable())

    @property
    def origin(self) -> dict[str, str]:
        """See `State`."""
        own = {DATA: self.position.first_data or "unknown", EPOCHS: str(self.epochs), SHARDS: str(self.shards)}
        return own | written_files()

    def save(self) -> tuple[int, Iterator[bytes]]:
        """See `State`."""
        try:
            return write(self.values(), constants=self._top.get("values", {}).values())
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
            # The download has failed.
            raise
        except Exception as error:
            raise StateError(f"the saved state cannot be read: {error}. To begin again, give the run a name") from error

    def load(self, data: Iterable[bytes]) -> str:
        """See `State`."""
        before = self.digests()
        self.restore(self.read(data))
        return next((name for name, each in self.digests().items() if before.get(name) != each), "the state")

    def restore(self, saved: dict[str, Any]) -> None:
        """Take over the result of `read`.

        Raises:
            StateError: if it does not fit.
        """
        if saved["parts"] and saved["shards"] != self.shards:
            raise StateError(f"the saved state has a step.state for each of {saved['shards']} parts: keep that number")
        self._restore_objects(saved["objects"])
        self.position, self.parts = Position(**saved["position"]), saved["parts"]

    def _restore_objects(self, state: dict[str, Any]) -> None:
        try:
            self.objects.restore(state)
        except (RuntimeError, ValueError, KeyError) as error:
            raise StateError(
                f"the saved state does not fit the objects of join: {error}. A restarted process skips the earlier "
                "epochs. Create all modules before join and pass them, or end the loop before such a change and begin "
                "another one after it"
            ) from None
