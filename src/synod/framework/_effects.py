"""Keeps a restart from repeating a write that no rollback undoes, such as a commit in another database.

    when the write begins, the attempt          the write    and the attempt
    ------------------------------------------  -----------  --------------------------------------------------
    has used a table, and has not saved yet     is refused   must not rely on it
    has not used a table, or has saved already  goes ahead   never restarts. A conflict says that the write stays

A transaction function that was sent is retried after a conflict in any case, so the first row applies to it from its start.
From a block of `synod.fenced` on, the second row applies, because a retry can recognize such a write.

The refusal does not wait for a conflict, so it shows at the first run. `DistributedSystem` imports neither services nor tables, so
both sides use this module. Start with `before_effect`.
"""

import weakref
from typing import Final, Protocol

from synod.framework.runs import run_if_any

FENCED_BLOCK: Final = "a block of synod.fenced"


class Restartable(Protocol):
    """An open attempt of a transaction on tables."""

    def check_effect(self, what: str) -> None:
        """Raise `UserError` if the write is refused."""

    def note_effect(self, what: str) -> None:
        """Never restart."""


class Attempts(Protocol):
    """The tables of one service."""

    def open_attempt(self) -> Restartable | None:
        """Return the attempt that the calling code belongs to."""


_services: Final[list[weakref.ref[Attempts]]] = []
"""A function of one service can run in an attempt of another, so each is asked."""


def guard_attempts(service: Attempts) -> None:
    """Apply the rules to the attempts of a service, for as long as it exists."""
    _services.append(weakref.ref(service, _services.remove))


def open_attempts() -> list[Restartable]:
    """Return the attempts that the calling code belongs to."""
    services = [service for reference in _services[:] if (service := reference()) is not None]
    return [attempt for service in services if (attempt := service.open_attempt()) is not None]


def before_effect(what: str) -> None:
    """Refuse a write, or note it. Call this in the writer's context. `what` is a text such as "a commit of SQLAlchemy"."""
    attempts = open_attempts() if _services else []
    for attempt in attempts:
        attempt.check_effect(what)
    for attempt in attempts:
        attempt.note_effect(what)
    if (run := run_if_any()) is not None:
        run.note_sent_write()


def before_fenced_block() -> None:
    """Note a block of `synod.fenced`. A request notes by itself whether the block was committed."""
    for attempt in open_attempts():
        attempt.note_effect(FENCED_BLOCK)
