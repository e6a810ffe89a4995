"""An instance at an edge site: it reads the site's observer, owns no keys, and forwards every keyed write.

Its client is read-only, so it works offline. A second, ordinary client is opened by the first write. It registers the caller
of keyed functions, and waits for the observer to catch up, which on the first client would delay the reads behind it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from synod.base import SynodError
from synod.client import Cell
from synod.framework.service.asgi import Message, Problem, Send

OFFLINE_S: Final = 5.0
"""The age from which writes are refused unsent. With a working link, the age is up to two seconds plus a round trip."""


class EdgeLink:
    """What the requests of an edge instance know about the link to the cell."""

    def __init__(self, local: Cell, connect: Callable[[], Cell]) -> None:
        self._local = local
        self._connect = connect
        self._opening = asyncio.Lock()
        self.writer: Cell | None = None

    def with_age(self, send: Send) -> Send:
        """Add the header `Synod-Age`: the most seconds by which the data of this request can be out of date."""
        age = self._local.age
        header = (b"synod-age", b"unknown" if age is None else b"%.1f" % (age + 0.05))

        async def send_with_age(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", ()), header]
            await send(message)

        return send_with_age

    async def for_write(self, send: Send) -> Send:
        """Hold a response back until the site's reads include its write. Raise `Problem` while the site is offline."""
        offline = Problem(503, "this edge site cannot reach its cell. The request was not applied.", retry_after_s=5)
        if (age := self._local.age) is None or age > OFFLINE_S:
            raise offline
        try:
            async with asyncio.timeout(OFFLINE_S), self._opening:
                writer = self.writer = self.writer or await self._connect()
        except (SynodError, TimeoutError):
            raise offline from None

        async def send_when_visible(message: Message) -> None:
            if message["type"] == "http.response.start":
                with contextlib.suppress(SynodError):  # the response is true even if the link has just failed
                    await writer.sync(timeout=OFFLINE_S)
            await send(message)

        return send_when_visible

    async def close(self) -> None:
        """Close the second client."""
        if self.writer is not None:
            with contextlib.suppress(SynodError):
                await self.writer.close()
