"""Lets `synod run --join` tell the instances that it starts which cell it has joined.

`synod run --join a,b,c` supervises this machine's replica of the cell on the machines a, b and c. It also starts the program's
instances, so it is their *parent*. It gives them a login for the cell, but not the cell's secret.

The program may create a `DistributedSystem` with `join=True`, which normally supervises a replica itself. That requires the secret.
If the system names the parent's machines, the replica is running already, and the system uses a `ParentMachine` in place of its
own `Machine`.

The parent calls `tell_children`, which sets an environment variable, and an instance calls `find`. `SYNOD_CELL` cannot serve as that
variable, because it may name any cell, and does not show that the parent supervises a replica of it.
"""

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
        hosts: the client addresses of the machines in `--join`, such as `a:2181,b:2181,c:2181`, without a chroot.
        own_client: the client address of this machine's replica; None if this machine is not among `hosts`.
    """

    hosts: str
    own_client: str | None

    @classmethod
    def find(cls) -> ParentMachine | None:
        """Return what `tell_children` has left in the environment; None outside of `synod run --join`."""
        text = os.environ.get(_VARIABLE)
        if not text:
            return None
        # Ignore unknown fields: after a reload, the parent may run another version of synod than this process.
        fields = json.loads(text)
        return cls(hosts=fields["hosts"], own_client=fields["own_client"])

    def tell_children(self) -> None:
        """Let the processes that this one starts from now on find the machine."""
        os.environ[_VARIABLE] = json.dumps(asdict(self))

    def listed_among(self, names: Sequence[str]) -> list[str]:
        """Return those of a system's machine names, such as `a` or `a:2181`, that are among the parent's `hosts`.

        One such name proves that the system means the parent's cell, because only one replica can have that address.

        Raises:
            UserError: a name is malformed.
        """
        parents_entries = set(entries_in(self.hosts))
        return [name for name in names if parents_entries.issuperset(entries_in(name))]

    def is_named(self, name: str) -> bool:
        """Whether a name is this machine's in `--join`. A host name does not match its IP address."""
        return self.own_client is not None and entries_in(name) == entries_in(self.own_client)
