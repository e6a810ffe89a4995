"""Gives each call of a keyed function an idempotency key that is the same in every attempt of the calling request.

    Idempotency-Key    synod-call-HASH-FUNCTION.POSITION   the request and the key; the function; the position among such calls
    Call-Fingerprint   ARGUMENTS.SENDER                    two hashes, with which the owner checks a stored result
    Call-Headers       HASH                                of the request's headers, if its idempotency key is short
    Call-Order         NUMBER or NUMBER!                   see `CallOrder`
    Call-Kept          SECONDS or SECONDS!                 see `Lifetime`
    Call-Reads         JSON                                see `_read_results`

Arguments and credentials are not part of the idempotency key, because a timestamp or a refreshed token would then apply the
call again. Start with `CallIds.take`. `_stored_result` is the owner's side.
"""

import hashlib
import json
import logging
import sys
import threading
from collections.abc import Mapping
from functools import cache
from typing import Final, NamedTuple

from synod.base import OutcomeUnknown
from synod.framework.http.asgi import Problem
from synod.framework.http.peers import FUNCTIONS_PREFIX, Headers
from synod.framework.runs import GENERATED_KEY_PREFIX, run_if_any
from synod.framework.service.kinds import Write
from synod.framework.service.retries import (
    CURRENT_CALLS,
    HEADERS_HASH,
    Lifetime,
    RequestCalls,
    caller_of,
    fingerprint_of,
)

from ._read_results import KEYS, READ_BYTES_MAX, READS, ReadResult, UnstoredReads
from ._refusal import UNDONE, refusal_in

_log = logging.getLogger("synod.state")

CHANGED: Final = (b"call-changed", b"true")
"""Marks the response to a call that has changed something, in this attempt or in an earlier one."""

LATER: Final = b"call-later"
"""Accompanies a stored result: the idempotency keys of the calls with which the request went on to change the same key."""

_FINGERPRINT: Final = b"call-fingerprint"
_mutex: Final = threading.Lock()  # a request's threads may call too


class CallOrder(NamedTuple):
    """When a request made a call. It is stored with the result.

    Attributes:
        number: higher than that of every result that the request had received; 0 after it has reported success.
        is_cleanup: whether the caller was handling an exception.
    """

    number: int
    is_cleanup: bool

    @classmethod
    def of(cls, headers: Mapping[bytes, bytes]) -> CallOrder:
        """Return the order in the headers of a call or of its result."""
        number, mark, _ = headers.get(b"call-order", b"").partition(b"!")
        return cls(int(number) if number.isdigit() else 0, bool(mark))

    def header(self) -> tuple[bytes, bytes]:
        """Return the header that carries this order."""
        return b"call-order", b"%d%s" % (self.number, b"!" * self.is_cleanup)


class CallId(NamedTuple):
    """Identifies one call.

    Attributes:
        series: stands for all calls that one request makes to one function and key.
        position: in the series, from 0.
        arguments: a hash of the arguments, and of the number of earlier calls in the series that had them too.
        sender: a hash of the credentials of the HTTP request that has caused the call.
    """

    series: str
    position: int
    arguments: str
    sender: str

    @classmethod
    def of(cls, write: Write) -> CallId | None:
        """Return the id in the headers of a call, if there is one."""
        headers = dict(write.headers)
        series, _, position = headers.get(b"idempotency-key", b"").decode("latin-1").rpartition(".")
        arguments, _, sender = headers.get(_FINGERPRINT, b"").decode("latin-1").partition(".")
        return cls(series, int(position), arguments, sender) if sender and position.isdecimal() else None

    @property
    def fingerprint(self) -> str:
        """Both hashes, as they are sent and stored."""
        return f"{self.arguments}.{self.sender}"

    def key_at(self, position: int) -> str:
        """Return the idempotency key of a call of the same series."""
        return f"{self.series}.{position}"

    def series_of(self, function: str) -> str:
        """Return the series of the same request and key for a function."""
        return f"{self.series.rpartition('-')[0]}-{_hash(function)[:12]}"

    def headers(self) -> list[tuple[bytes, bytes]]:
        """Return the headers that carry this id."""
        return [(b"idempotency-key", self.key_at(self.position).encode()), (_FINGERPRINT, self.fingerprint.encode())]


class CallIds:
    """Numbers the calls of one attempt of a request that has an idempotency key. These are its `NumberedCalls`.

    Attributes:
        own: the id of the request, if it is itself a call.
        carried: the results that the call must store before its change.
        has_changed: whether a call has reported a change.
    """

    def __init__(self, request: RequestCalls) -> None:
        write, run = request.write, request.run
        own = self.own = None if write.kind == "request" else CallId.of(write)
        if own and run:
            run.note_is_call()
        self.has_changed = False
        self._request = request
        self._idempotency_key = request.idempotency_key
        self._write = write
        self._counts: dict[object, int] = {}
        self._failed: dict[object, list[CallId]] = {}
        self._order_max = 0
        self._expected: set[str] = set()
        self._made: set[str] = set()
        self._refusal: Problem | None = None
        self._reads: dict[str, UnstoredReads] = {}  # by service
        self.carried: tuple[ReadResult, ...] = ()
        if own and run and (header := dict(write.headers).get(READS)):
            reads = self._reads[run.service] = UnstoredReads(header)  # a nested call may make the first change
            self.carried = tuple(sorted(reads.results))

    def take(self, function: object, path: str, body: bytes) -> CallId:
        """Return the id of the next call, whose path names the function and its key."""
        arguments = _hash(body)
        with _mutex:
            if failed := self._failed.get((function, path, arguments)):
                return failed.pop(0)
            position, repeats = self._count(function, path), self._count(function, path, arguments)
        write, run = self._write, self._request.run
        if self.own:
            sender = self.own.sender
        else:
            caller = caller_of(write, self._idempotency_key)
            sender = fingerprint_of(self._request.body_hash + caller, write.headers)
        if run is None:  # no stored response keeps other users out, so equal arguments must not be enough
            request, arguments = _hash(write.method, write.path, write.query), arguments + sender
        else:
            request = _hash(run.service, run.key, "" if self.own else run.fingerprint)
        prefix = GENERATED_KEY_PREFIX if self._idempotency_key.startswith(GENERATED_KEY_PREFIX) else "synod-"
        name, _, parameters = path.removeprefix(FUNCTIONS_PREFIX).partition("/")
        series = f"{prefix}call-{_hash(self._idempotency_key, request, parameters)}-{_hash(name)[:12]}"
        return CallId(series, position, _hash(arguments, repeats), sender)

    def give_back(self, function: object, path: str, body: bytes, call: CallId) -> None:
        """Keep the id of a failed call for the handler's own retry. In another attempt, the first try may succeed."""
        with _mutex:
            self._failed.setdefault((function, path, _hash(body)), []).append(call)

    def _order(self) -> CallOrder:
        """Return the order of a call that the current task makes now."""
        return CallOrder(0 if self._request.has_responded else self._order_max + 1, sys.exception() is not None)

    def headers_for(self, service: str, call: CallId) -> list[tuple[bytes, bytes]]:
        """Return the headers of a call that the current task makes now."""
        reads = self._reads[service].headers() if service in self._reads else []
        headers = [*call.headers(), self._order().header(), Lifetime.of(self._write).header(), *reads]
        if headers_hash := self._request.headers_hash:
            headers.append((HEADERS_HASH, headers_hash.encode()))
        return headers

    def note_response(
        self, service: str, call: CallId, sent: Headers, status: int, headers: Mapping[bytes, bytes], body: bytes
    ) -> None:
        """Record the response to a call. `sent` are the call's own headers."""
        if is_change := CHANGED in headers.items():
            self._note_change(call, headers)
        with _mutex:
            reads = self._reads.setdefault(service, UnstoredReads())
            if is_change:
                if reads.note_stored(dict(sent).get(READS, b"[]")):
                    _warn_of_large_reads(service)
            elif status == 200 and KEYS in headers and len(body) == int(headers[b"content-length"]):
                key = json.loads(headers[KEYS])[0]
                reads.add(ReadResult(key, call.key_at(call.position), call.fingerprint, body.decode()))
            else:
                self._refusal = self._refusal or refusal_in(status, headers)

    def _note_change(self, call: CallId, headers: Mapping[bytes, bytes]) -> None:
        """Record the response to a call that has changed something."""
        with _mutex:
            self.has_changed = True
            self._order_max = max(self._order_max, CallOrder.of(headers).number)
            self._made.add(call.key_at(call.position))
            self._expected.update(headers.get(LATER, b"").decode().split())

    def obstacle(self) -> OutcomeUnknown | None:
        """Return an error, and log it, if this attempt has used a stored result and skipped a later change of its key."""
        if self._expected <= self._made:
            return None
        _log.error("%s %s: %s", self._write.method, self._write.path, UNDONE)
        self._refusal = Problem(409, UNDONE, applied=True)
        return OutcomeUnknown(UNDONE)

    def refusal_for(self, status: int) -> Problem | None:
        """Return what replaces a response. The success of a request with state is also checked earlier, before it saves."""
        if status >= 400:
            return self._refusal if status == 500 else None
        return self._refusal if self.obstacle() is not None else None

    def result_headers(self) -> list[tuple[bytes, bytes]]:
        """Return what marks a stored result as a change, with the order of its call."""
        return [CHANGED, CallOrder.of(dict(self._write.headers)).header()]

    def _count(self, *what: object) -> int:
        self._counts[what] = self._counts.get(what, -1) + 1
        return self._counts[what]


def current_calls() -> CallIds | None:
    """Return the ids for the calls of the current request, if that request has an idempotency key."""
    calls, run = CURRENT_CALLS.get(), run_if_any()
    if run is not None:
        run = run.root or run  # a function that has joined a transaction calls as a part of its request
    if calls is None or calls.is_over or calls.run is not run:
        return None
    with _mutex:
        if not isinstance(ids := calls.ids, CallIds):
            ids = calls.ids = CallIds(calls)
    return ids


@cache
def _warn_of_large_reads(service: str) -> None:
    _log.warning(
        "%s: a request read more than %d KiB of results from keyed functions before a change. Its retry would read some "
        "of them again, and could see that change. Return less, or pass atomic=True to synod.Service.",
        service,
        READ_BYTES_MAX // 1024,
    )


def _hash(*parts: str | bytes | int | None) -> str:
    """Instances of all versions must compute the same hash."""
    return hashlib.blake2b(ascii(parts).encode(), digest_size=16).hexdigest()
