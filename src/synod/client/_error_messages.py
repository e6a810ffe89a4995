"""Turns the error codes of responses into exceptions.

Each message says what happened, whether the request was applied, and what to do next.
"""

from __future__ import annotations

from typing import Final

from synod.base import SynodError, TooOld, error_for_code, printable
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
    OP_SET_ACL,
    OP_SET_DATA,
    OP_SYNC,
    OP_WHO_AM_I,
    VALUE_BYTES_MAX,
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
    OP_SET_ACL: "set_acl",
    OP_SET_DATA: "set",
    OP_SYNC: "sync",
}

_CREATES: Final = (OP_CREATE, OP_CREATE2, OP_CREATE_CONTAINER, OP_CREATE_TTL)

_KEEP_ELSEWHERE: Final = (
    f"a value has at most {VALUE_BYTES_MAX} bytes, so keep large things elsewhere and their address here"
)

_SENTENCES: Final = {
    ERR_RUNTIME_INCONSISTENCY: "not tried, because an earlier operation of the same multi was refused",
    ERR_MARSHALLING: "the replica could not parse the request; nothing was changed: report this as a bug",
    ERR_UNIMPLEMENTED: "this server does not know the operation; nothing was changed: use another, or a newer server",
    ERR_BAD_ARGUMENTS: "the cell refused the arguments; nothing was changed: correct the path, flags or value",
    ERR_NO_NODE: "there is no such znode; nothing was changed: create it first",
    ERR_NO_AUTH: "the ACL does not permit it; nothing was changed: add_auth with an identity that may",
    ERR_BAD_VERSION: "the znode has another version by now; nothing was changed: read it again, then decide",
    ERR_NO_CHILDREN_FOR_EPHEMERALS: "an ephemeral znode cannot have children; nothing was changed: choose another parent",
    ERR_NODE_EXISTS: "there is such a znode already; nothing was changed: set it, or choose another path",
    ERR_NOT_EMPTY: "the znode has children; nothing was changed: delete them first, or delete recursively",
    ERR_SESSION_EXPIRED: "the session is over and its ephemerals are gone; this was not done: begin again in a new one",
    ERR_INVALID_ACL: "the ACL is empty, names no identity or is too long; nothing was changed: correct the ACL",
    ERR_AUTH_FAILED: "the credentials were refused; nothing was changed: correct scheme and credentials, or ask an "
    "operator for a new client.toml",
    ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH: "the cell requires a login; nothing was changed: set SYNOD_CONFIG to your "
    "client.toml, or ask an operator to run `synod user add`",
    ERR_SESSION_MOVED: "the session is attached elsewhere now; this was not done: one process may use a session",
    ERR_NOT_READ_ONLY: "the replica can only read at the moment; nothing was changed: try again later",
    ERR_TOO_OLD: "the state here is older than `max_age` allows, and this replica hears no leader or is far behind; "
    "nothing was read: allow more, or try again when the replica is connected",
    ERR_THROTTLED_OP: "the server is overloaded and refused the request; nothing was changed: try again later",
    ERR_NO_WATCHER: "there is no such watch on this connection",
    ERR_QUOTA_EXCEEDED: "a limit of the cell would be exceeded; nothing was changed: store less, or raise the limit",
}


def name_of(op: int) -> str:
    """Return the name of the client's method that sends this operation."""
    return _NAMES.get(op, f"operation {op}")


def describe(op: int, path: str) -> str:
    """Return a request's name for messages: the client's method and the path."""
    name = name_of(op)
    return f"{name} {path}" if path else name


def too_large(op: int, path: str, size: int) -> str:
    """Return the message for a request that is larger than any server accepts."""
    what = "send fewer changes at once" if op == OP_MULTI else _KEEP_ELSEWHERE
    return f"{describe(op, path)}: {size} bytes are too many for one request; nothing was sent: {what}"


def too_old(op: int, path: str, age_ms: int) -> TooOld:
    """Return the error for a read that demands a younger state; the age is -1 if it is unknown."""
    is_known = age_ms >= 0
    state = f"the state here is {age_ms / 1000:.0f} s old" if is_known else "the age of the state here is unknown"
    error = TooOld(
        f"{describe(op, path)}: {state}, and this replica hears no leader or is far behind; nothing was read"
    )
    error.age = age_ms / 1000 if is_known else None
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
    sentence = _SENTENCES.get(code, f"the server answered with error {code}")
    if code == ERR_QUOTA_EXCEEDED and watching:
        sentence = "the replica takes no more watches of one client; nothing was changed: watch fewer znodes"
    elif code == ERR_BAD_ARGUMENTS and size > VALUE_BYTES_MAX:
        sentence = f"the cell refused {size} bytes; nothing was changed: {_KEEP_ELSEWHERE}"
    elif code == ERR_SESSION_CLOSED_REQUIRES_SASL_AUTH and user:
        sentence = (
            f"the cell requires a login, and has no user {printable(user)}; nothing was changed: ask an operator to run "
            f"`synod user add`, and take the new client.toml"
        )
    elif code == ERR_NO_NODE and op == OP_DELETE:
        sentence = "there is no such znode; nothing was changed: perhaps it was deleted already"
    elif code == ERR_NO_NODE and op in _CREATES and path.count("/") > 1:
        parent = path.rpartition("/")[0]
        sentence = f"the parent {parent} does not exist; nothing was changed: create that first, or use makepath=True"
    return error_for_code(code, f"{describe(op, path)}: {sentence}")
