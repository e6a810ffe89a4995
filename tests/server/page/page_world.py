"""A cell of one replica in this process, with its HTTP port, for tests of the live page."""

import asyncio
import json
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from bench.peers import format_replica

from _cells import SETTINGS, config_document, write_config
from _waiting import PATIENCE_S, wait_until
from synod.server import Server, load_config


class Replica:
    """One running replica, as a browser and as clients see it."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.hosts = str(server.config.client)
        self._url = f"http://{server.config.http}"

    async def page(self, what: str) -> Any:
        """Return a document of the page."""
        return await asyncio.to_thread(_asked, f"{self._url}/page/{what}", None)

    async def operate(self, action: str, /, **asked: object) -> Any:
        """Do an operator's action, as the page does it; an error is the answer, too."""
        return await asyncio.to_thread(_asked, f"{self._url}/operator/{action}", asked)

    async def until[T](self, what: str, condition: Callable[[Any], T]) -> T:
        """Ask for a document of the page until a condition is true of it; return what the condition returns."""

        async def check() -> T:
            return condition(await self.page(what))

        return await wait_until(check, f"a change of /page/{what}", every_s=0.02)


def _asked(url: str, document: object) -> Any:
    data = None if document is None else json.dumps(document).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
    try:
        with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
            return json.load(answer)
    except urllib.error.HTTPError as refused:
        with refused:
            return json.load(refused)


@asynccontextmanager
async def replica(directory: Path, **more: Any) -> AsyncIterator[Replica]:
    """Start a replica that is the whole cell."""
    document = {**config_document(directory), "session": {"timeout_ms_min": SETTINGS["session.timeout_ms_min"]}}
    path = write_config(directory / "1.toml", document)
    format_replica(path)
    server = Server(load_config(path), owns_process=False, **more)
    await server.start()
    try:
        yield Replica(server)
    finally:
        await server.stop(hand_over=False)
