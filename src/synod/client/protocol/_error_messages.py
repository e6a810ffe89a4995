"""Turns the error codes of responses into exceptions.

Each message says what happened, whether the request was applied, and what to do next.
"""

from typing import Final

from synod.base import NoAuth, SynodError, TooOld, error_for_code, printable, shortened
from synod.wire import (
    ERR_AUTH_FAILED,
    ERR_BAD_ARGUMENTS,
    ERR_BAD_VERSION,
    ERR_INVALID_ACL,
    ERR_MARSHALLING,
    ERR_NO_AUTH,
    ERR_NO_CHILDREN_FOR_EPHEMERALS,
    ERR_NO_NODE,
    ERR_NO_WATCHER,
    ERR_NODE_EXISTS,
    ERR_NOT_EMPTY,
    ERR_NOT_READ_ONLY,
    ERR_QUOTA_EXCEEDED,
    ERR_RUNTIME_INCONSISTENCY,
    ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH,
    ERR_SESSION_EXPIRED,
    ERR_SESSION_MOVED,
    ERR_THROTTLED_OP,
    ERR_TOO_OLD,
    ERR_UNIMPLEMENTED,
    OP_AUTH,
    OP_CHECK,
    OP_CREATE,
    OP_CREATE2,
    OP_CREATE_CONTAINER,
    OP_CREATE_TTL,
    OP_DELETE,
    OP_EXISTS,
    OP_GET_ACL,
    OP_GET_CHILDREN,
    OP_GET_CHILDREN2,
    OP_GET_DATA,
    OP_MULTI,
    OP_MULTI_READ,
    OP_SET_ACL,
    OP_SET_DATA,
    OP_SYNC,
    OP_WHO_AM_I,
    VALUE_BYTES_MAX,
)

READ_ONLY_CURE: Final = (
    "Use a client that was created without read_only=True. At an edge site, where `app.cell` only reads, open "
    "`synod.connect()` in the handler, or move this code into a keyed route or function, which runs in the cell."
)

_NAMES: Final = {
    OP_AUTH: "add_auth",
    OP_CHECK: "check",
    OP_WHO_AM_I: "who_am_i",
    OP_CREATE: "create",
    OP_CREATE2: "create",
    OP_CREATE_CONTAINER: "create",
    OP_CREATE_TTL: "create",
    OP_DELETE: "delete",
    OP_EXISTS: "exists",
    OP_GET_ACL: "get_acl",
    OP_GET_CHILDREN: "children",
    OP_GET_CHILDREN2: "children",
    OP_GET_DATA: "get",
    OP_MULTI: "multi",
    OP_MULTI_READ: "get",
    OP_SET_ACL: "set_acl",
    OP_SET_DATA: "set",
    OP_SYNC: "sync",
}

_CREATES: Final = (OP_CREATE, OP_CREATE2, OP_CREATE_CONTAINER, OP_CREATE_TTL)

_KEEP_ELSEWHERE: Final = (
    f"A value can have at most {VALUE_BYTES_MAX} bytes. Store large data elsewhere, and keep only a reference in the "
    "znode."
)

_SENTENCES: Final = {
    ERR_RUNTIME_INCONSISTENCY: "skipped, because an earlier operation of the same transaction was rejected",
    ERR_MARSHALLING: "the replica could not parse the request. Nothing was changed. Please report this as a bug.",
    ERR_UNIMPLEMENTED: (
        "this server does not support the operation. Nothing was changed. Use another operation, or upgrade the server."
    ),
    ERR_BAD_ARGUMENTS: "the cell rejected the arguments. Nothing was changed. Check the path, flags and value.",
    ERR_NO_NODE: "there is no such znode. Nothing was changed. Check the path, or create the znode first.",
    ERR_NO_AUTH: "the ACL does not permit this operation. Nothing was changed. Log in as a user that the ACL allows.",
    ERR_BAD_VERSION: "the znode does not have the expected version. Nothing was changed. Read the znode again before you retry.",
    ERR_NO_CHILDREN_FOR_EPHEMERALS: "an ephemeral znode cannot have children. Nothing was changed. Choose another parent.",
    ERR_NODE_EXISTS: "the znode already exists. Nothing was changed. Update it with set, or choose another path.",
    ERR_NOT_EMPTY: "the znode has children. Nothing was changed. Delete the children first, or delete recursively.",
    ERR_SESSION_EXPIRED: (
        "the session has expired, and its ephemeral znodes are gone. The request was not applied. Retry in the new "
        "session."
    ),
    ERR_INVALID_ACL: "the ACL is empty, too long, or contains no valid identity. Nothing was changed. Correct the ACL.",
    ERR_AUTH_FAILED: (
        "the credentials were rejected. Nothing was changed. Check the scheme and the credentials. If the token was "
        "revoked, ask an operator for a new client.toml."
    ),
    ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH: (
        "the cell requires a login. Nothing was changed. Set SYNOD_CONFIG to your client.toml, or ask an operator to "
        "run `synod user add`."
    ),
    ERR_SESSION_MOVED: (
        "the session has moved to another connection. The request was not applied. Only one process may use a "
        "session at a time."
    ),
    ERR_NOT_READ_ONLY: "the replica is read-only at the moment. Nothing was changed. Retry later.",
    ERR_TOO_OLD: (
        "the replica's data is older than `max_age` allows, because the replica has no contact with a leader or is "
        "far behind. Increase `max_age`, or retry when the replica has caught up."
    ),
    ERR_THROTTLED_OP: "the server is overloaded and rejected the request. Nothing was changed. Retry later.",
    ERR_NO_WATCHER: "there is no such watch on this connection",
    ERR_QUOTA_EXCEEDED: (
        "the request would exceed a quota or limit of the cell. Nothing was changed. Store less data, or raise the "
        "quota."
    ),
}


def name_of(op: int) -> str:
    """Return the name of the client's method that sends this operation."""
    return _NAMES.get(op, f"operation {op}")


def describe(op: int, path: str) -> str:
    """Return a request's name for messages: the client's method and the path."""
    name = name_of(op)
    return f"{name} {shortened(path)}" if path else name


def revoked(what: str) -> str:
    """Return the message for a call that fails because the cell has rejected credentials that it once accepted."""
    return (
        f"{what}: the cell no longer accepts this client's credentials, because its token was revoked or its user was "
        "removed. Nothing was changed. Give the program a valid file from `synod user`."
    )


def too_large(op: int, path: str, size: int) -> str:
    """Return the message for a request that is larger than any server accepts."""
    what = "Split the transaction into smaller ones." if op == OP_MULTI else _KEEP_ELSEWHERE
    return f"{describe(op, path)}: the request is too large ({size} bytes). Nothing was sent. {what}"


def too_old(op: int, path: str, age_ms: int) -> TooOld:
    """Return the error for a read that demands a younger state; the age is -1 if it is unknown."""
    is_known = age_ms >= 0
    state = (
        f"the replica's data is {age_ms / 1000:.0f} s old" if is_known else "the age of the replica's data is unknown"
    )
    error = TooOld(
        f"{describe(op, path)}: {state}, because the replica has no contact with a leader or is far behind. Increase "
        "`max_age`, or retry later."
    )
    error.age = age_ms / 1000 if is_known else None
    return error


def beyond_rights(op: int, path: str, reason: str) -> NoAuth:
    """Return the error for a request of a limited user, with the reason that the replica has sent."""
    error = NoAuth(f"{describe(op, path)}: {printable(reason)}")
    error.beyond_rights = True
    return error


def refused(op: int, path: str, code: int, *, watching: bool = False, size: int = 0, user: str = "") -> SynodError:
    """Return the error for a reply's error code.

    Args:
        op: the operation.
        path: the path of the request.
        code: the error code.
        watching: whether the request sets a watch.
        size: of the request, in bytes.
        user: the name with which the client has logged in, if any.
    """
    sentence = _SENTENCES.get(code, f"the server returned error {code}")
    if code == ERR_QUOTA_EXCEEDED and watching:
        sentence = "this client has reached the replica's limit of watches. Nothing was changed. Watch fewer znodes."
    elif code == ERR_BAD_ARGUMENTS and size > VALUE_BYTES_MAX:
        sentence = f"the request is too large ({size} bytes). Nothing was changed. {_KEEP_ELSEWHERE}"
    elif code == ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH and user:
        sentence = (
            f"the cell requires a login, and has no user {printable(user)}. Nothing was changed. Ask an operator to "
            "run `synod user add`, and use the new client.toml."
        )
    elif code == ERR_NO_NODE and op == OP_DELETE:
        sentence = "there is no such znode. Nothing was changed. It may have been deleted already."
    elif code == ERR_NO_NODE and op in _CREATES and path.count("/") > 1:
        parent = shortened(path.rpartition("/")[0])
        sentence = (
            f"the parent {parent} does not exist. Nothing was changed. Create the parent first, or use makepath=True."
        )
    return error_for_code(code, f"{describe(op, path)}: {sentence}")
