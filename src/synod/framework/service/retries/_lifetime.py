"""Decides how long a response or a result is stored: for at least as long as synod itself may retry its request.

    record                                  kept for a failover, and for                          with the default options
    --------------------------------------  ----------------------------------------------------  ------------------------
    the response to a request               the rest of its run, and the retry's wait             120 s
    the result of a call                    all attempts of the request that has caused the call  360 s
    the same, if that is a stored call      also the longest backoff; each retry renews it        960 s
    the record of a resent write or call    the late arrival of the lost attempt                  at least 600 s

An `Idempotency-Key` that a client has chosen gets at least `RESPONSE_KEPT_S`. A stored call is retried without end, so no
fixed time would be enough. Its results still expire if no attempt reaches them in time, as while the service is stopped.

A sender resets the connection of a lost attempt, but that cannot recall the bytes in a proxy, at a frozen receiver, or in the
kernel of a killed sender. The attempt that stores a record decides its lifetime. So if the first attempt was applied and a
retry is the one that is late, the record has only its usual lifetime.
"""

import math
from typing import Final, NamedTuple

from synod.formats.state import BACKOFF_S_MAX
from synod.framework._limits import ATTEMPTS_MAX
from synod.framework.runs import GENERATED_KEY_PREFIX
from synod.framework.service.kinds import Write
from synod.framework.shards import EXTENSION_S, DefaultWait
from synod.framework.state import RequestId
from synod.framework.state.commit import RESPONSE_KEPT_S

RETRY_S: Final = 30.0
"""How long after a failed instance's session has expired a retry may still arrive."""

RESENT_KEPT_S: Final = 600
"""How late a lost attempt may arrive. Few writes are resent, so their records can stay as long as those of a client's key."""

_ATTEMPT_S_MAX: Final = 86_400
"""Bounds the records of a route that has practically no time limit."""

_HEADER: Final = b"call-kept"


class Lifetime(NamedTuple):
    """How long a request needs the results of its calls, and whether each of its retries starts that time again."""

    seconds: int
    is_renewed: bool

    @classmethod
    def of(cls, write: Write) -> Lifetime:
        """Return the lifetime for a request. A call passes on that of its caller, unless its own is longer."""
        own_s = ATTEMPTS_MAX * _attempt_s(write)
        headers = dict(write.headers) if write.kind == "call" else {}
        if write.kind == "stored call":
            return cls(own_s + BACKOFF_S_MAX, is_renewed=True)
        seconds, mark, _ = headers.get(_HEADER, b"").partition(b"!")
        return cls(max(own_s, int(seconds) if seconds.isdigit() else 0), bool(mark))

    def header(self) -> tuple[bytes, bytes]:
        """Return the header with which a call carries this lifetime."""
        return _HEADER, b"%d%s" % (self.seconds, b"!" * self.is_renewed)


def request_id(idempotency_key: str, write: Write, session_timeout_s: float, *, is_call: bool = False) -> RequestId:
    """Return the name and the lifetime of a request's record."""
    if write.path.endswith("/") and not is_call:
        idempotency_key += "\n/"  # routers redirect to add or remove a slash, and a retry must get that, not 422
    kept_s = session_timeout_s + RETRY_S + (Lifetime.of(write).seconds if is_call else _attempt_s(write))
    if idempotency_key.startswith(GENERATED_KEY_PREFIX):
        if write.is_resent:
            kept_s = max(kept_s, RESENT_KEPT_S)
        return RequestId(idempotency_key, kept_s, is_call)
    return RequestId(idempotency_key, None, is_call, kept_s if kept_s > RESPONSE_KEPT_S else None)


def _attempt_s(write: Write) -> int:
    """Return how long one attempt may wait and run. synod does not retry a write without a key."""
    if not write.has_key:
        return 0
    keyed = write.keyed
    extension_s = EXTENSION_S if type(keyed.wait_s) is DefaultWait else 0.0
    return math.ceil(min(keyed.wait_s + extension_s + keyed.run_s, _ATTEMPT_S_MAX))
