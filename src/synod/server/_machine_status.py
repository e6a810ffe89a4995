"""What a replica knows about its machine with `--join`: whether it could create a second cell, its backups, and its application."""

import contextlib
import json
import os
import time
from pathlib import Path
from typing import Final

from synod.admin import MachineStatus
from synod.base._internal import MACHINE_VARIABLE, is_edge_address
from synod.core.replica import Hello
from synod.formats.services import APPLICATION_VARIABLE, ApplicationState

CALLER_S: Final = 10.0
"""How long a caller is reported. A replica that still runs calls about twice a second."""
CALLERS_MAX: Final = 16


def machine_status() -> MachineStatus | None:
    """Return what this machine would do with an empty disk; None if no supervisor has started the replica."""
    if MACHINE_VARIABLE not in os.environ:
        return None
    told = json.loads(os.environ[MACHINE_VARIABLE])
    listed = told["list"] if time.time() < told["deadline"] else []
    status: MachineStatus = {"creates_with": listed, "restores": bool(listed) and told["restores"]}
    with contextlib.suppress(OSError):  # the file exists only while backups fail
        status["backup_failure"] = Path(told["backup_failure"]).read_text("utf-8", "replace")
    return status


def application_state() -> ApplicationState | None:
    """Return what `synod run` reports about this machine's application; None if the machine runs no instances."""
    run, _, path = os.environ.get(APPLICATION_VARIABLE, "").partition(":")
    if not path:
        return None
    with contextlib.suppress(OSError, ValueError):  # the replica starts before the first report
        state = ApplicationState.decode(Path(path).read_bytes())
        if state.run == run:
            return state
    return ApplicationState()


def new_secret() -> str:
    """Return the fingerprint of the secret to which this machine is rotating; empty outside a rotation."""
    return str(json.loads(os.environ.get(MACHINE_VARIABLE, "{}")).get("new_secret", ""))


class UnknownCallers:
    """The client addresses of the replicas that recently called, and were rejected or are no known members."""

    def __init__(self, cell_id: str) -> None:
        self._cell_id = bytes.fromhex(cell_id)
        self._called_at: dict[str, float] = {}

    def note(self, hello: Hello | None) -> None:
        """Record a hello, unless it is of another cell id, such as the one before a recovery, or of an edge site."""
        if hello is not None and hello.cell_id == self._cell_id and hello.client and not is_edge_address(hello.client):
            self.add(hello.client)

    def add(self, client_address: str) -> None:
        """Record a caller."""
        self._called_at[client_address] = time.monotonic()
        if len(self._called_at) > CALLERS_MAX:
            del self._called_at[min(self._called_at, key=self._called_at.__getitem__)]

    def recent(self) -> list[str]:
        """Return the addresses, sorted."""
        return sorted(address for address, at in self._called_at.items() if time.monotonic() < at + CALLER_S)
