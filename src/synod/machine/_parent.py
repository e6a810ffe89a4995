"""What the instances of `synod run --join` know about the machine that their parent process supervises.

An instance has a login for the cell, but not the secret. So a `DistributedSystem` with `join=True` cannot supervise a replica
there, and need not. It must still tell that cell from any other that `SYNOD_CELL` may name, so the list has its own variable.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Final

from ._list import entries_in

_VARIABLE: Final = "SYNOD_SUPERVISOR_MACHINE"


@dataclass(frozen=True, slots=True, kw_only=True)
class ParentMachine:
    """The machine of the `synod run --join` that has started this process.

    Args:
        hosts: the client addresses of the listed machines, without a chroot.
        own_client: the client address of this machine's replica; None if the machine is not listed.
    """

    hosts: str
    own_client: str | None

    @classmethod
    def find(cls) -> ParentMachine | None:
        """Return what `tell_children` has left in the environment; None outside of `synod run --join`."""
        told = os.environ.get(_VARIABLE)
        if not told:
            return None
        fields = json.loads(told)  # after a reload, the parent may have another version, which tells more
        return cls(hosts=fields["hosts"], own_client=fields["own_client"])

    def tell_children(self) -> None:
        """Let the processes that this one starts from now on find the machine."""
        os.environ[_VARIABLE] = json.dumps(asdict(self))

    def listed_among(self, names: Sequence[str]) -> list[str]:
        """Return the names that are in the parent's list. One is enough to identify the cell: an address has one replica.

        Raises:
            UserError: a name is malformed.
        """
        listed = set(entries_in(self.hosts))
        return [name for name in names if listed.issuperset(entries_in(name))]

    def is_named(self, name: str) -> bool:
        """Whether an entry of the list, spelled as it was given, is this machine."""
        return self.own_client is not None and entries_in(name) == entries_in(self.own_client)
