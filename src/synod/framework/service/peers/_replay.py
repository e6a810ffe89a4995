"""Records a streamed request body, so that the request can be forwarded again.

A forwarding instance may be wrong about the owner. The body can be read only once, so it is recorded, up to a size
limit, while it is forwarded:

    body = Replay(receive)
    while True:
        try:
            return await forward(exchange, owner_of(key), scope, body.receive, send)
        except (Misdirected, NotSent):  # the request was not applied, and nothing was sent to the caller
            if not body.rewind():
                return await refuse(send)
"""

from __future__ import annotations

from typing import Final

from synod.framework.service.asgi import Message, Receive

REPLAY_BYTES_MAX: Final = 1 << 20
"""Maximum size of a body that can be sent again. A larger one is forwarded as well, but only once."""


class Replay:
    """A request body that can be read again after `rewind`.

    Args:
        receive: the server's `receive` function.
        bytes_max: maximum size that is kept.
    """

    def __init__(self, receive: Receive, *, bytes_max: int = REPLAY_BYTES_MAX) -> None:
        self._receive = receive
        self._kept: list[Message] = []
        self._next = 0
        self._left = bytes_max

    async def receive(self) -> Message:
        """The `receive` function to forward with."""
        if self._next < len(self._kept):
            self._next += 1
            return self._kept[self._next - 1]
        message = await self._receive()
        if message["type"] == "http.request" and self._left >= 0:
            self._left -= len(message.get("body", b""))
            self._kept.append(message)
            self._next += 1
            if self._left < 0:
                self._kept.clear()
        return message

    def rewind(self) -> bool:
        """Start again from the beginning; False if the body was too large to be kept."""
        self._next = 0
        return self._left >= 0
