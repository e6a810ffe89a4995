"""Classifies database errors for a fenced transaction, whichever driver raised them.

PostgreSQL gives each error a code, the SQLSTATE, which each driver exposes in its own way. SQLite gives a name or only a text.
Libraries on top of the drivers wrap their errors: SQLAlchemy keeps the original as `orig`, and Django as `__cause__`.
"""

import enum
from collections.abc import Iterator
from typing import Final

from synod.base import SynodError

from ._sql import COMMIT_TRAP


class Failure(enum.Enum):
    """Why a statement of `synod.fenced` has failed."""

    NO_TABLE = enum.auto()
    NO_RIGHT = enum.auto()
    READ_ONLY = enum.auto()
    OVERTAKEN = enum.auto()
    """Another transaction was faster. This one has to begin again, to see what the other one has written."""
    OLD_READ = enum.auto()
    """The connection has read in this transaction before it began to write, and what it has read is out of date."""
    ENDED = enum.auto()
    """The transaction that has checked the token is over."""
    COMMIT_REFUSED = enum.auto()
    """The body has sent COMMIT, and the database has rolled back instead."""
    ABORTED = enum.auto()
    """A statement has failed, and the transaction can only be rolled back, although the program has caught the error."""
    LOST = enum.auto()
    """The connection is gone, perhaps since the server has ended it, because it got no statement for too long."""


_STATES: Final = {
    "42P01": Failure.NO_TABLE,
    "42501": Failure.NO_RIGHT,
    "3F000": Failure.NO_RIGHT,  # no schema in which it may create tables
    "25006": Failure.READ_ONLY,
    "40001": Failure.OVERTAKEN,
    "40P01": Failure.OVERTAKEN,  # a deadlock
    "25P01": Failure.ENDED,  # no transaction
    "34000": Failure.ENDED,  # no such cursor
    "3B001": Failure.ENDED,  # no such savepoint
    "25P02": Failure.ABORTED,
    "25P03": Failure.LOST,
}

_TEXTS: Final = {
    "no such table: synod_": Failure.NO_TABLE,
    "attempt to write a readonly database": Failure.READ_ONLY,
    "no such savepoint": Failure.ENDED,
    "rolled back due to a previous exception during flush": Failure.ABORTED,  # SQLAlchemy
    "execute queries until the end of the 'atomic' block": Failure.ABORTED,  # Django
    "idle-in-transaction timeout": Failure.LOST,
    "connection is closed": Failure.LOST,
    "closed the connection": Failure.LOST,
}

_UNKNOWN_CLASSES: Final = ("08", "57", "58", "XX")
"""Classes of SQLSTATE that say something about the connection or the server, and nothing about the transaction."""


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Return the error, and those that it wraps."""
    seen: list[BaseException] = []
    following: object = error
    while isinstance(following, BaseException) and following not in seen:
        seen.append(following)
        yield following
        following = getattr(following, "orig", None) or following.__cause__


def _library_of(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]


def _state_of(error: BaseException) -> str | None:
    for link in _chain(error):
        state = getattr(link, "sqlstate", None) or getattr(link, "pgcode", None)  # psycopg2 has the second name
        if state is None and _library_of(link) == "pg8000" and link.args and isinstance(link.args[0], dict):
            state = link.args[0].get("C")
        if isinstance(state, str):
            return state
    return None


def failure_of(error: BaseException) -> Failure | None:
    """Return what the error means, or None if it is none of the known ones."""
    if isinstance(error, SynodError):
        return None
    state = _state_of(error)
    if state == "42704" and COMMIT_TRAP in str(error):
        return Failure.COMMIT_REFUSED
    if getattr(error, "connection_invalidated", False):  # SQLAlchemy
        return Failure.LOST
    if state is not None:
        return Failure.LOST if state.startswith(("08", "57P")) else _STATES.get(state)
    for link in _chain(error):
        if getattr(link, "sqlite_errorname", None) == "SQLITE_BUSY_SNAPSHOT":
            return Failure.OLD_READ
        for text, failure in _TEXTS.items():
            if text in str(link) and not hasattr(
                link, "orig"
            ):  # SQLAlchemy adds the statement's values, such as the key
                return failure
    return None


def is_unanswered(error: BaseException) -> bool:
    """Return whether a driver has failed without a response from the database. asyncpg may raise only an internal error."""
    return not is_refusal(error) and any(
        isinstance(link, OSError) or _library_of(link) in ("asyncpg", "pg8000", "psycopg", "psycopg2")
        for link in _chain(error)
    )


def is_refusal(error: BaseException) -> bool:
    """Return whether the database has said that it did not commit. Otherwise it may have committed."""
    if any(kind.__module__ == "sqlite3" for link in _chain(error) for kind in type(link).__mro__):
        return True  # there is no connection that could break
    state = _state_of(error)
    return state is not None and state != "40003" and not state.startswith(_UNKNOWN_CLASSES)
