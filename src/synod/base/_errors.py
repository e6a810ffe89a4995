"""The exceptions that synod raises, grouped by what they say about the outcome of the operation.

    SynodError
    |-- NotApplied                 definite: the operation did not happen and never will
    |   |-- NoNode  NodeExists  BadVersion  NotEmpty  NoAuth  BadArguments  ...   (rejected)
    |   |-- SessionExpired         rejected because the session has expired
    |   |-- LockNotAcquired        the caller did not get the lock in time
    |   `-- UserError              the caller's configuration, address or arguments (exit code 2)
    |       |-- ConfigError
    |       `-- DataDirError
    |-- OutcomeUnknown             indefinite: it may or may not have happened
    |   |-- ConnectionLoss
    |   |-- OperationTimeout
    |   `-- LockLost               the lock's lease was not renewed; another client may hold the lock
    |-- StorageError               a disk or a file failed; the replica exits or stops voting
    |   |-- Corruption             synced data is corrupted or missing
    |   `-- NoSpace                no disk space for the next log segment
    `-- ProtocolError
        |-- LocalProtocolError     this side broke the protocol
        `-- RemoteProtocolError    the other side did

    InvariantViolation             not a SynodError: an internal check failed; the replica stops

Each error answers three questions: was the operation applied, what caused the error, and what should the caller do next?
The error numbers are ZooKeeper's, so that every client of that protocol understands them.

The first line of a numbered error's docstring is its default message (see `error_for_code`), so users see a change to it.
"""

from __future__ import annotations

from typing import ClassVar, Final


class SynodError(Exception):
    """Base class of all errors that synod raises on purpose."""

    def __reduce__(self) -> tuple[object, ...]:
        """Let pickle and copy restore the error without calling `__init__`, which may take more than the message."""
        return _restored, (type(self), self.args), self.__dict__


def _restored(kind: type[SynodError], args: tuple[object, ...]) -> SynodError:
    return kind.__new__(kind, *args)


class NotApplied(SynodError):
    """The operation was not applied and never will be."""

    code: ClassVar[int] = -1


class OutcomeUnknown(SynodError):
    """The operation may have been applied, or may still be applied."""

    code: ClassVar[int] = -4


class UserError(NotApplied):
    """The caller made a mistake, and nothing was changed. The message says what to correct."""


class ConfigError(UserError):
    """A configuration file or option that cannot be used."""


class DataDirError(UserError):
    """A data directory that this replica must not or cannot use."""


class StorageError(SynodError):
    """A disk or a file failed."""


class Corruption(StorageError):
    """Data that was synced to disk is corrupted or missing."""


class NoSpace(StorageError):
    """There is no disk space for the next log segment. Acknowledged writes are safe."""


class ProtocolError(SynodError):
    """Base class: one side of a connection broke the protocol."""


class LocalProtocolError(ProtocolError):
    """This side broke the protocol: nothing was sent."""


class RemoteProtocolError(ProtocolError):
    """The other side broke the protocol: the caller must close the connection."""


class InvariantViolation(AssertionError):
    """An internal consistency check failed. The replica stops, because its state cannot be trusted."""


class SystemFailure(NotApplied):
    """The server failed in a way that it has no better number for."""

    code = -1


class RuntimeInconsistency(NotApplied):
    """Inside a failed multi: an operation after the one that failed; it was not tried."""

    code = -2


class MarshallingError(NotApplied):
    """The server could not parse the request."""

    code = -5


class Unimplemented(NotApplied):
    """The server does not know this operation."""

    code = -6


class BadArguments(NotApplied):
    """A path, flag or value that the server does not accept."""

    code = -8


class NoNode(NotApplied):
    """There is no znode at that path."""

    code = -101


class NoAuth(NotApplied):
    """The znode's ACL does not permit this to the session."""

    code = -102


class BadVersion(NotApplied):
    """The znode's version is not the one that the request demands."""

    code = -103


class NoChildrenForEphemerals(NotApplied):
    """An ephemeral znode cannot have children."""

    code = -108


class NodeExists(NotApplied):
    """There is a znode at that path already."""

    code = -110


class NotEmpty(NotApplied):
    """The znode has children."""

    code = -111


class SessionExpired(NotApplied):
    """The session is over: its ephemerals and locks are gone. Definite for the refused request."""

    code = -112


class InvalidACL(NotApplied):
    """The ACL is empty or names an unknown scheme."""

    code = -114


class AuthFailed(NotApplied):
    """The credentials were refused."""

    code = -115


class SessionMoved(NotApplied):
    """The session is attached elsewhere now."""

    code = -118


class NotReadOnly(NotApplied):
    """A write was sent to a replica that can only read at the moment."""

    code = -119


class NoWatcher(NotApplied):
    """There is no such watch on this connection."""

    code = -121


class LoginRequired(NotApplied):
    """The cell wants a login, and this client has none."""

    code = -124


class QuotaExceeded(NotApplied):
    """A limit of the cell would be crossed.

    Attributes:
        passes: whether the same request may succeed later, when less is asked for at the same time.
    """

    code = -125
    passes = True


class ThrottledOp(NotApplied):
    """The server has too much to do, and did not begin with the operation: try again a little later."""

    code = -127


class TooOld(NotApplied):
    """A read demanded a younger state than the replica has, which hears no leader or is far behind. Nothing was read.

    Attributes:
        age: seconds that the state may be old at most; None if that is unknown.
    """

    code = -900
    age: float | None = None


class LockNotAcquired(NotApplied):
    """The caller did not get the lock in time, and does not hold it."""


class ConnectionLoss(OutcomeUnknown):
    """The connection went while the request was under way."""

    code = -4


class OperationTimeout(OutcomeUnknown):
    """No answer came in time."""

    code = -7


class LockLost(OutcomeUnknown):
    """The lease was not renewed in time: another client may hold the lock now.

    A resource that checks fencing tokens refuses late writes under this lock.
    """


def _leaves(root: type[NotApplied | OutcomeUnknown]) -> dict[int, type[SynodError]]:
    found: dict[int, type[SynodError]] = {}
    for leaf in root.__subclasses__():
        if "code" in leaf.__dict__:
            found[leaf.code] = leaf
    return found


_BY_CODE: Final = {**_leaves(NotApplied), **_leaves(OutcomeUnknown)}


def error_for_code(code: int, detail: str = "") -> SynodError:
    """Make the exception for an error number of the protocol.

    An unknown number gives an `OutcomeUnknown`, since the operation may have been applied.
    """
    kind = _BY_CODE.get(code)
    if kind is None:
        return OutcomeUnknown(f"the server returned the unknown error {code}: {detail}")
    return kind(detail or (kind.__doc__ or "").partition("\n")[0])


def refuse_without_checks() -> None:
    """Check that assertions are on. Called before a real or simulated replica starts, which needs them.

    Raises:
        UserError: Python runs without assertions (`-O`).
    """
    if not __debug__:
        raise UserError(
            "python -O disables the assertions that keep a replica safe. Nothing was started. Run Python without -O."
        )
