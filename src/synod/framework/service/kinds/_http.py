"""The HTTP requests as which writes travel between instances. Instances of all versions must agree on them.

    kind          request                                      headers of the kind
    ------------  -------------------------------------------  -----------------------------------
    request       as the client has sent it
    call          POST /.synod/functions/pay/o-17
    stored call   POST /.synod/functions/.sent/pay/o-17        stored-call, stored-call-retry
    loan          POST /.synod/functions/.lend                 loan

Only this module reads a kind from a path.
"""

import json
from typing import Final

from synod.formats.state import StoredCall
from synod.framework.http.asgi import Problem, Receive, Scope, Upload
from synod.framework.http.peers import FORWARD_HEADER, FUNCTIONS_PREFIX, RESENT, chain_of
from synod.framework.state.commit import Delivery

from ._write import Kind, LoanRequest, Write

SENT_PREFIX: Final = FUNCTIONS_PREFIX + ".sent/"
"""Begins the path of a stored call."""

LEND_PATH: Final = FUNCTIONS_PREFIX + ".lend"
"""The path of a request for a loan."""

LOAN_HEADER: Final = b"loan"

_DELIVERY_HEADER: Final = b"stored-call"
_HAS_FAILED: Final = (b"stored-call-retry", b"yes")
_JSON: Final = (b"content-type", b"application/json")


def is_request(path: str) -> bool:
    """Return whether a path belongs to the application."""
    return not path.startswith(FUNCTIONS_PREFIX)


def received(scope: Scope, receive: Receive) -> Write:
    """Return the write that has arrived at the internal port. Only a loan has its key yet.

    Raises:
        Problem: the request lacks a header of its kind.
    """
    path, headers = scope["path"], dict(scope["headers"])
    write = Write(_kind_of(path), path, scope["headers"], Upload(receive), scope)
    write.is_internal, write.chain = True, chain_of(scope)
    write.may_forward, write.is_resent = FORWARD_HEADER in headers, RESENT[0] in headers
    if write.kind == "loan":
        write.loan = _loan_in(headers)
        write.key, write.keyed = write.loan.key, write.loan.keyed
    elif write.kind == "stored call":
        write.function = path.removeprefix(SENT_PREFIX).partition("/")[0]
        write.delivery, write.has_failed_before = _delivery_in(headers), _HAS_FAILED[0] in headers
    elif write.kind == "call":
        write.function = path.removeprefix(FUNCTIONS_PREFIX).partition("/")[0]
    return write


def scope_for_owner(write: Write) -> Scope:
    """Return the request that takes a write to the owner of its key."""
    if not write.is_local:
        scope = write.scope
        return scope if scope["headers"] is write.headers else {**scope, "headers": write.headers}
    if write.loan is not None:
        headers = [(LOAN_HEADER, json.dumps(write.loan).encode())]
    elif write.delivery is not None:
        delivery = _DELIVERY_HEADER, "{} {}".format(*write.delivery).encode()
        headers = [_JSON, delivery, *write.headers, *[_HAS_FAILED] * write.has_failed_before]
    else:
        headers = [_JSON, *write.headers]
    return {"method": "POST", "scheme": "http", "path": write.path, "root_path": "", "headers": headers}


def _kind_of(path: str) -> Kind:
    if is_request(path):
        return "request"
    return "loan" if path == LEND_PATH else "stored call" if path.startswith(SENT_PREFIX) else "call"


def _loan_in(headers: dict[bytes, bytes]) -> LoanRequest:
    """Later versions may append fields."""
    try:
        return LoanRequest(*json.loads(headers[LOAN_HEADER])[: len(LoanRequest._fields)])
    except KeyError, TypeError, ValueError:
        raise Problem(400, "the request does not name a key to borrow") from None


def _delivery_in(headers: dict[bytes, bytes]) -> Delivery:
    name, _, size = headers.get(_DELIVERY_HEADER, b"").decode("latin-1").partition(" ")
    if not (StoredCall.is_name(name) and size.isdecimal()):
        raise Problem(400, "the request does not name a stored call")
    return Delivery(name, int(size))
