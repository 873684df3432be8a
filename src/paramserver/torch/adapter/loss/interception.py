"""Shows a rank its loop's calls of a function of PyTorch that has no hook."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from paramserver.torch.model.embeddings.stand_in import uncompiled


class Interception:
    """Replaces an attribute of a module or a class while any thread handles its calls. Ranks can be threads."""

    def __init__(self, owner: Any, name: str) -> None:
        self._owner = owner
        self._name = name
        self._local = threading.local()
        #: Guards `_users` and the attribute.
        self._lock = threading.Lock()
        self._users = 0

    @contextmanager
    def handled_by(self, handler: Callable[..., Any]) -> Iterator[None]:
        """Turn this thread's calls into `handler(original, *arguments)`."""
        with self._lock:
            if not self._users:
                self._original = getattr(self._owner, self._name)
                setattr(self._owner, self._name, self._replacement(self._original))
            self._users += 1
        outer, self._local.handler = getattr(self._local, "handler", None), handler
        try:
            yield
        finally:
            self._local.handler = outer
            with self._lock:
                self._users -= 1
                if not self._users:
                    setattr(self._owner, self._name, self._original)

    def _replacement(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def replacement(*arguments: Any, **options: Any) -> Any:
            return uncompiled(_dispatch)(self._local, original, arguments, options)

        return replacement


def _dispatch(local: threading.local, original: Callable[..., Any], arguments: Any, options: Any) -> Any:
    if (handler := getattr(local, "handler", None)) is None:
        return original(*arguments, **options)
    # Calls within the call are not the loop's. Reentrant checkpointing makes such calls of `backward`.
    local.handler = None
    try:
        return handler(original, *arguments, **options)
    finally:
        local.handler = handler
