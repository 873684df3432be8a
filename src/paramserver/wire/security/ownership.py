"""Who may do what with a job. A job belongs to the name of the key that has submitted it."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.wire.security.named_keys import ROOT, Role


class KeyIdentity(NamedTuple):
    """The key with which a peer has connected."""

    name: str
    role: Role

    @property
    def may_list_jobs(self) -> bool:
        """Whether messages may tell this key the names of jobs. A name is enough to read a program's result."""
        return self.role != "worker"

    def controls(self, owner: str) -> bool:
        """Return whether this key may change the jobs of the key `owner`, and read their results."""
        return self.role == "admin" or (self.role == "member" and self.name == owner)

    def computes_for(self, owner: str) -> bool:
        """Return whether this key may take part in a running job of the key `owner`."""
        return self.role == "worker" or self.controls(owner)

    def limited_as(self, owner: str) -> str:
        """Return the key whose limits apply to what this key sends for a job. The server's own key has none."""
        return self.name if owner == ROOT else owner


#: The server's own key.
ADMIN = KeyIdentity(ROOT, "admin")
