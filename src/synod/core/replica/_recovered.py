"""What a replica starts from: `storage.Recovered` is one."""

from __future__ import annotations

from typing import Protocol

from synod.base import Ballot, Entry, Slot


class Recovered(Protocol):
    """What the log gave back at the start."""

    @property
    def promised(self) -> Ballot: ...

    @property
    def entries(self) -> tuple[Entry, ...]: ...

    @property
    def chosen_mark(self) -> Slot: ...

    @property
    def log_start(self) -> Slot: ...

    @property
    def unknown(self) -> frozenset[Slot]: ...

    @property
    def snapshot_slot(self) -> Slot: ...

    @property
    def peers(self) -> bytes: ...

    @property
    def lost_upto(self) -> Slot: ...
