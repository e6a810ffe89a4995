"""With `atomic=True`, an instance gives a write an idempotency key when it forwards it, so that it can retry the write itself.

A write that runs where it has arrived gets no key and stores nothing, because nobody would be left to retry it. The owner
hides the header from the application, and otherwise treats the key like one of `Transport`.

These records have no quota in the store, because a full quota would fail writes that never asked for a record. Instead, each
instance counts the responses that pass through it, and gives out no keys while its share of `AUTOMATIC_BYTES_MAX` is used. A
new process starts at zero, so the records of stopped processes count in addition until they expire.
"""

import heapq
import logging
import math
import secrets
from collections.abc import Awaitable, Callable
from typing import Final

from synod.framework.http.asgi import Message, Send
from synod.framework.runs import AUTOMATIC_KEY_PREFIX
from synod.framework.service.kinds import Write
from synod.framework.service.retries import RECORD_BYTES_MAX, request_id
from synod.framework.shards import RunIds

_log = logging.getLogger("synod.state")

AUTOMATIC_BYTES_MAX: Final = 256 << 20
"""For all instances of a service together."""

_ENTRY_BYTES: Final = 1024
"""What a record takes in a replica's memory, apart from its response."""

_RESERVED_BYTES: Final = _ENTRY_BYTES + RECORD_BYTES_MAX
_WARNING_PAUSE_S: Final = 600.0


class AutomaticKeys:
    """Gives out the keys of one instance, and counts the bytes of their records. `now` is a monotonic clock in seconds."""

    def __init__(self, service: str, session_timeout_s: float, now: Callable[[], float]) -> None:
        self._service = service
        self._session_timeout_s = session_timeout_s
        self._now = now
        self._used_bytes = 0
        self._expiring: dict[int, int] = {}  # bytes, by the second in which their records expire
        self._seconds: list[int] = []  # a heap of those seconds
        self._quiet_until = -math.inf

    def take(self, write: Write, send: Send, instances: int) -> AutomaticKey | None:
        """Give a write a key, unless there is no space for its record. Always `settle` the result."""
        if write.keyed.busy not in ("wait", "refuse"):  # with "replace", a retry would cancel a newer request
            return None
        now = self._now()
        while self._seconds and self._seconds[0] <= now:
            self._used_bytes -= self._expiring.pop(heapq.heappop(self._seconds))
        if (self._used_bytes + _RESERVED_BYTES) * instances > AUTOMATIC_BYTES_MAX:
            self._warn(now)
            return None
        self._used_bytes += _RESERVED_BYTES
        key = AutomaticKey(AUTOMATIC_KEY_PREFIX + secrets.token_hex(16), send)
        write.headers = [*write.headers, (b"idempotency-key", key.text.encode())]
        write.ids = RunIds(key.text, None, write.chain)
        return key

    def settle(self, key: AutomaticKey, write: Write) -> None:
        """Replace the reservation of a write that has ended by the size of its record."""
        kept_s = request_id(key.text, write, self._session_timeout_s).retry_window_s
        assert kept_s is not None
        size, second = _ENTRY_BYTES + key.record_bytes, math.ceil(self._now() + kept_s)
        if second not in self._expiring:
            heapq.heappush(self._seconds, second)
        self._expiring[second] = self._expiring.get(second, 0) + size
        self._used_bytes += size - _RESERVED_BYTES

    def _warn(self, now: float) -> None:
        if now >= self._quiet_until:
            self._quiet_until = now + _WARNING_PAUSE_S
            _log.warning(
                "%s: the responses that are stored for automatic retries have reached their limit of %d MiB. Writes "
                "continue, but some would get 502 if the owner of their key failed. Return smaller responses, lower "
                "the run_s of the routes, or have clients retry with an Idempotency-Key.",
                self._service,
                AUTOMATIC_BYTES_MAX >> 20,
            )


class AutomaticKey:
    """The key of one write. Its response must pass through `send`."""

    __slots__ = ("_send", "record_bytes", "text")

    def __init__(self, text: str, send: Send) -> None:
        self.text = text
        self.record_bytes = RECORD_BYTES_MAX
        """The size of the stored response. Until a response begins, the owner may have stored the largest one."""
        self._send = send

    def send(self, message: Message) -> Awaitable[None]:
        """Pass a part of the response on, and count it."""
        if "status" in message:
            size = sum([len(name) + len(value) + 8 for name, value in message.get("headers", ())])  # 8 for the JSON
        else:
            size = self.record_bytes + len(message.get("body", b""))
        self.record_bytes = min(size, RECORD_BYTES_MAX)
        return self._send(message)
