"""What a client does from the revocation of its token until its file has a valid one.

A client cannot tell a revoked token from a removed user. In both cases its session ends, with its locks, and the client stays
`connecting` with a `refusal`. Everything that recovers from an expired session then recovers from a revocation too.

    meanwhile                                  what happens
    -----------------------------------------  -----------------------------------------------------------
    a request, or a new wait with a timeout    fails after `REFUSED_CALL_S`, and names the credentials
    an earlier wait with a timeout             fails too: at once for a lock, and otherwise at its timeout
    a wait without a timeout                   continues, as in an outage. A rate limit's `take` fails
    work that may continue during an outage    stops, because the user may have been removed

A client that can never get another token is closed instead: see `Credentials.replaceable_token_file`.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Protocol

from synod.base import ConfigError
from synod.client._errors import Unavailable
from synod.client.protocol._error_messages import revoked
lazy from synod.client.protocol._pending import State
lazy from synod.client.protocol._session import Session

_log = logging.getLogger("synod.client")

POLL_S: Final = 1.0
"""Pause between two reads of the token's file."""

REFUSED_CALL_S: Final = 0.1
"""Time after which a call fails. Without any delay, a retry loop could block the event loop that must read the file."""


class Revocable(Protocol):
    """A client whose token may be revoked."""

    @property
    def refusal(self) -> str:
        """Why the cell rejects the client, or an empty string."""

    def add_listener(self, listener: Callable[[State], object]) -> None:
        """Call a function whenever the session's state changes."""

    def remove_listener(self, listener: Callable[[State], object]) -> None:
        """Stop calling that function."""


async def follow_token_file(session: Session, path: Path, reload: Callable[[], bool]) -> None:
    """Read a token's file until the cell accepts the login again, and log why a new version of the file does not help.

    Args:
        session: whose token was rejected.
        path: of the file, for the log.
        reload: gives the session the file's token, and returns whether that is a new one. It may raise `ConfigError`.
    """
    has_new_token, logged = False, ""
    while session.refusal:
        if session.awaits_token:  # otherwise a login is under way, whose rejection would count against the new token
            if has_new_token:
                _log.error("the cell rejects the new token in %s too. Replace the file with a valid one.", path)
            try:
                has_new_token, logged = reload(), ""
            except ConfigError as problem:
                if str(problem) != logged:
                    _log.error("the client still waits for a valid token: %s", problem)
                has_new_token, logged = False, str(problem)
        await asyncio.sleep(POLL_S)


def check_accepted(cell: Revocable, what: str) -> None:
    """Raise `Unavailable` while the cell rejects the client's credentials. `what` names the call that fails."""
    if cell.refusal:
        raise Unavailable(revoked(what))


async def require_accepted(cell: Revocable, what: str) -> None:
    """Do as `check_accepted`, at the start of a call, which must take `REFUSED_CALL_S` to fail."""
    if cell.refusal:
        await asyncio.sleep(REFUSED_CALL_S)
        check_accepted(cell, what)


@contextlib.contextmanager
def expiring_at_refusal(cell: Revocable, limit: asyncio.Timeout) -> Iterator[None]:
    """Let a wait's timeout, if it has one, expire when the token is revoked. A migration would otherwise wait for an hour."""

    def on_state(_state: object) -> None:
        if cell.refusal and limit.when() is not None and not limit.expired():
            limit.reschedule(asyncio.get_running_loop().time())

    cell.add_listener(on_state)
    try:
        yield
    finally:
        cell.remove_listener(on_state)
