"""The 4xx responses to a retry that can never succeed. Clients would retry a 5xx with the same `Idempotency-Key`.

A refused call raises `OutcomeUnknown` in the handler, and every framework turns that into a 500, which `RequestCalls.serve`
replaces. A handler that catches the error and chooses another status keeps its response.
"""

from collections.abc import Mapping
from typing import Final

from synod.framework.http.asgi import APPLIED_HEADER, Problem

ADVICE: Final = "Check what was applied, and send a new request with a new Idempotency-Key."

UNDONE: Final = (
    "an earlier attempt of this request changed a key and then changed it again, perhaps to undo the first change, so "
    f"this retry cannot succeed. {ADVICE}"
)


def refusal_in(status: int, headers: Mapping[bytes, bytes]) -> Problem | None:
    """Return the response to a request whose call got this response, if every retry would get it too.

    It has `"applied": "perhaps"`, because an earlier attempt has made the call. Another body cannot be told from a refreshed
    token there. Other causes of a 409 are a busy key, which has `Retry-After`, and a deadlock, which was not applied.
    """
    if status == 422:
        detail = (
            "this Idempotency-Key was already used with other content, credentials or headers. If this is a retry, send "
            "it again with the first attempt's headers and body. Otherwise check what was applied before you send a "
            "new request with a new Idempotency-Key."
        )
    elif status == 409 and b"retry-after" not in headers and headers.get(APPLIED_HEADER) != b"no":
        detail = f"an earlier attempt of this request has made changes from which a retry cannot continue. {ADVICE}"
    else:
        return None
    return Problem(status, detail, applied=True)
