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

from typing import ClassVar, Final


class SynodError(Exception):
    """The base class of synod's exceptions.

    Most exceptions derive from either `NotApplied` or `OutcomeUnknown`, which tell you whether a retry is safe.

    Example:
        ```python
        try:
            await cell.set("/config", b"v2")
        except synod.NotApplied as error:
            print("nothing was changed:", error)
        except synod.OutcomeUnknown:
            print("read /config to find out whether the write was applied")
        ```
    """

    def __reduce__(self) -> tuple[object, ...]:
        """Let pickle and copy restore the error without calling `__init__`, which may take more than the message."""
        return _restored, (type(self), self.args), self.__dict__


def _restored(kind: type[SynodError], args: tuple[object, ...]) -> SynodError:
    return kind.__new__(kind, *args)


class NotApplied(SynodError):
    """The operation was not applied, and never will be. It is safe to retry once the cause is fixed."""

    code: ClassVar[int] = -1


class OutcomeUnknown(SynodError):
    """The operation may have been applied, or may still be applied.

    Retry only if the operation is idempotent, such as a write that is conditional on a version.
    """

    code: ClassVar[int] = -4


class UserError(NotApplied):
    """The call, the configuration or an address is wrong. Nothing was changed, and the message says what to correct.

    This includes a call on a closed client, or on a client that belongs to another event loop or process.
    """


class ConfigError(UserError):
    """No cell is configured, or a configuration file, variable or option cannot be used."""


class DataDirError(UserError):
    """A replica cannot use its data directory, for example because another process is using it."""


class StorageError(SynodError):
    """A disk or a file failed.

    Clients never see this error. It appears in a replica's log.
    """


class Corruption(StorageError):
    """Data that was synced to disk is corrupted or missing."""


class NoSpace(StorageError):
    """There is no disk space for the next log segment. Acknowledged writes are safe."""


class ProtocolError(SynodError):
    """The base class of `LocalProtocolError` and `RemoteProtocolError`."""


class LocalProtocolError(ProtocolError):
    """Your code used an object in the wrong order, or passed a value that the protocol cannot encode.

    Examples are reading the fencing token of a lock that you do not hold, and committing a transaction twice. This is
    neither `NotApplied` nor `OutcomeUnknown`: fix the code instead of retrying.
    """


class RemoteProtocolError(ProtocolError):
    """The other side of a connection violated the protocol, so the connection must be closed."""


class InvariantViolation(AssertionError):
    """An internal consistency check failed. The replica stops, because its state cannot be trusted.

    This is a bug in synod. The rest of the cell keeps running.
    """


class SystemFailure(NotApplied):
    """The server failed for a reason that has no specific error code.

    Report this as a bug.
    """

    code = -1


class RuntimeInconsistency(NotApplied):
    """This operation was skipped, because an earlier operation of the same transaction failed."""

    code = -2


class MarshallingError(NotApplied):
    """The server could not parse the request.

    Report this as a bug.
    """

    code = -5


class Unimplemented(NotApplied):
    """The server does not support this operation.

    Use another operation, or upgrade the server.
    """

    code = -6


class BadArguments(NotApplied):
    """A path, value or other argument is invalid."""

    code = -8


class NoNode(NotApplied):
    """The znode does not exist, or its parent is missing when you create it.

    Create it. `makepath=True` creates missing parents.
    """

    code = -101


class NoAuth(NotApplied):
    """The znode's ACL, or a limit on the user's rights, does not allow this client to perform the operation.

    The message says which. Log in as another user, or run `synod acl set` or `synod user set`.

    Attributes:
        beyond_rights: True if the user's rights are the reason, and False if an ACL is.
    """

    code = -102
    beyond_rights = False


class BadVersion(NotApplied):
    """The znode does not have the expected version, so it has changed since you read it.

    Read it again before you retry.
    """

    code = -103


class NoChildrenForEphemerals(NotApplied):
    """An ephemeral znode cannot have children."""

    code = -108


class NodeExists(NotApplied):
    """The znode already exists.

    Update it with `set`, or choose another path.
    """

    code = -110


class NotEmpty(NotApplied):
    """The znode cannot be deleted, because it has children.

    Use `delete(..., recursive=True)`.
    """

    code = -111


class SessionExpired(NotApplied):
    """The session has expired, so its locks and ephemeral znodes are gone. The request was not applied.

    The client opens a new session automatically.
    """

    code = -112


class InvalidACL(NotApplied):
    """The ACL is empty, is too long, or has an unknown scheme."""

    code = -114


class AuthFailed(NotApplied):
    """The cell rejected the credentials.

    Ask the operator for new credentials.
    """

    code = -115


class SessionMoved(NotApplied):
    """The session has moved to another connection.

    Retry. The client reconnects automatically.
    """

    code = -118


class NotReadOnly(NotApplied):
    """The replica is read-only at the moment, because of full disks or a network partition, and rejected a write.

    Retry later. An operator must free disk space or restore the link.
    """

    code = -119


class NoWatcher(NotApplied):
    """There is no such watch on this connection.

    No action is needed.
    """

    code = -121


class LoginRequired(NotApplied):
    """The cell requires a login, and this client has no credentials, or its user was removed.

    Set `SYNOD_CONFIG` or `SYNOD_SECRET`.
    """

    code = -124


class QuotaExceeded(NotApplied):
    """The request would exceed a quota or a limit of the cell.

    Send or store less.

    Attributes:
        passes: whether the same request may succeed later, when the load is lower.
    """

    code = -125
    passes = True


class ThrottledOp(NotApplied):
    """The server is overloaded and did not start the operation. Retry later. Only Apache ZooKeeper sends this."""

    code = -127


class TooOld(NotApplied):
    """The replica's data is older than `max_age` allows. Nothing was read.

    The replica has no contact with a leader, or is far behind.

    Increase `max_age`, or retry when the link is back.

    Attributes:
        age: an upper bound on the data's staleness in seconds, or None if it is unknown.
    """

    code = -900
    age: float | None = None


class LockNotAcquired(NotApplied):
    """The lock was not acquired within the timeout. You do not hold it.

    Retry, or leave the work to the current holder.
    """


class ConnectionLoss(OutcomeUnknown):
    """The connection was lost while the request was in flight. The write may or may not have been applied.

    Read the znode first, or retry only if the write is idempotent.
    """

    code = -4


class OperationTimeout(OutcomeUnknown):
    """The response did not arrive in time. The write may have been applied, or may still be applied.

    Read the znode first, or retry only if the write is idempotent.
    """

    code = -7


class LockLost(OutcomeUnknown):
    """The lock was lost while you held it, and another client may hold it now.

    This normally means that the client could not renew its lease in time. Stop the work that the lock protects. A
    database that checks fencing tokens rejects your late writes once a later holder has written.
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
