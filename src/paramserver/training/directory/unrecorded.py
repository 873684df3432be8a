"""A run without a directory."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager
from pathlib import Path

from paramserver.client.connection.client import Point, Validation, new_job_id
from paramserver.system.temporary import TemporaryFolder
from paramserver.tabular.training_data import TrainingData
from paramserver.training.directory.files import STATE
from paramserver.wire.job.schema import Job


class Unrecorded(AbstractContextManager["Unrecorded"]):
    """Takes the place of a `RunDirectory` if a run leaves no files. Processes get a temporary directory."""

    path = None
    logs = None
    is_new = True
    was_submitted = has_trained = is_on_server = False

    def __init__(self) -> None:
        self.job_id = new_job_id()
        self._temporary: TemporaryFolder | None = None

    def __exit__(self, *_: object) -> None:
        self.discard()

    @property
    def files(self) -> Path:
        """Directory for the model and the data of the user's program."""
        if self._temporary is None:
            self._temporary = TemporaryFolder()
        return self._temporary.path

    @property
    def state(self) -> Path:
        """State directory of the server, with which it continues after a crash."""
        return self.files / STATE

    def claim(self, base: Path, workers: int | None) -> None: ...

    def begin(self, job: Job, base: Path, workers: int | None) -> None: ...

    def write_data(self, data: TrainingData) -> None: ...

    def note_submission(self) -> None:
        """Do nothing."""

    def clear_history(self) -> None: ...

    def append(self, points: Iterable[Point], validations: Iterable[Validation] = ()) -> None: ...

    def delete_data(self) -> None: ...

    def finish(self, *_: object) -> None:
        """Remove the temporary directory."""
        self.discard()

    def discard(self) -> None:
        """Remove the temporary directory."""
        if self._temporary is not None:
            self._temporary.remove()
