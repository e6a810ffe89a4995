"""Lets an application's handlers use `asyncio.create_subprocess_exec` on a loop that lacks it.

The real transport lives on a proactor loop in another thread. Its events are relayed to the application's protocol, and the
application's commands are relayed back.
"""

import asyncio
import contextlib
import functools
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final

from .libraries import PYTHON, require_fields

assert sys.platform == "win32"

_COMMANDS: Final = ("abort", "close", "pause_reading", "resume_reading", "write_eof")
"""The methods without a result that must run on the transport's loop. Getters and signals work from any thread."""


@functools.cache
def subprocess_loop() -> asyncio.AbstractEventLoop:
    """Return the loop that owns all subprocesses, and start it if necessary."""
    loop = asyncio.ProactorEventLoop()
    threading.Thread(target=loop.run_forever, name="synod-subprocesses", daemon=True).start()
    return loop


class _Transport:
    """Stands in for the transport of a subprocess, or of one of its pipes."""

    def __init__(self, real: Any, exited: asyncio.Event) -> None:  # noqa: ANN401 -- either kind of transport
        self._real = real
        self._exited = exited

    def __getattr__(self, name: str) -> object:
        method = getattr(self._real, name)
        return functools.partial(subprocess_loop().call_soon_threadsafe, method) if name in _COMMANDS else method

    def write(self, data: bytes | bytearray | memoryview) -> None:
        subprocess_loop().call_soon_threadsafe(self._real.write, bytes(data))  # the caller may reuse its buffer

    def writelines(self, lines: list[bytes]) -> None:
        self.write(b"".join(lines))

    def get_pipe_transport(self, fd: int) -> _Transport | None:
        pipe = self._real.get_pipe_transport(fd)
        return None if pipe is None else _Transport(pipe, self._exited)

    async def _wait(self) -> int:
        """`asyncio.subprocess.Process.wait` expects this method in the transport of every event loop."""
        await self._exited.wait()
        return int(self._real.get_returncode())


class _Protocol:
    """Passes each event to the application's protocol, on the application's loop."""

    def __init__(self, real: Any) -> None:  # noqa: ANN401 -- it gets a stand-in for its transport
        self._real = real
        self._loop = asyncio.get_running_loop()
        self._exited = asyncio.Event()

    def __getattr__(self, name: str) -> Callable[..., None]:
        return functools.partial(self._relay, getattr(self._real, name))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = _Transport(transport, self._exited)
        self._relay(self._real.connection_made, self.transport)

    def process_exited(self) -> None:
        self._relay(self._real.process_exited)
        self._relay(self._exited.set)

    def _relay(self, method: Callable[..., object], *arguments: object) -> None:
        with contextlib.suppress(RuntimeError):  # the application's loop is closed
            self._loop.call_soon_threadsafe(method, *arguments)


async def start_subprocess(
    start: Callable[..., Coroutine[Any, Any, object]],
    protocol_factory: Callable[[], asyncio.BaseProtocol],
    *arguments: object,
    **options: object,
) -> tuple[object, asyncio.BaseProtocol]:
    """Call a method of `subprocess_loop()`, and return a transport and a protocol for the running loop."""
    require_fields(PYTHON, asyncio.subprocess.Process, "_wait")
    protocol = protocol_factory()
    relay = _Protocol(protocol)
    starting = start(lambda: relay, *arguments, **options)
    await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(starting, subprocess_loop()))
    return relay.transport, protocol
