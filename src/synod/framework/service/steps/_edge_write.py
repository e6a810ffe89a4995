"""Takes a write from an edge site to the cell, where all of it runs, and returns once the site can read it.

    what happens                                                the caller gets
    ----------------------------------------------------------  -------------------------------------------
    the owner responds, and the site's observer catches up      the owner's response
    the site is offline, or goes offline before it has sent     503, not applied
    the site goes offline after it has sent                     502, perhaps applied
    the owner responds, but the observer cannot catch up        502, perhaps applied
    one of the last two, after a stream has begun               an aborted response

The site may run another release than the cell, so its key only chooses the first instance to ask. That instance computes the key
again, and may forward the write once more.

The time limits are those of the site's release. If a firewall drops only the owner's port, a sent write waits for its
`wait_s` and `run_s`.

A write in flight has no fixed time limit for a lost network, because such a limit would cut slow handlers short. The
site gives up when both its `sync` and its pings fail.

Start with `edge_write`.
"""

import asyncio
from typing import Final

from synod.formats.services import Instance
from synod.framework.directory import Directory
from synod.framework.http.asgi import UNAPPLIED, Effects, Message, Problem, Send
from synod.framework.http.peers import Broken
from synod.framework.http.serving import ResponseFinalizer
from synod.framework.service.hosting import RETRY_AFTER_S, SiteCalls, expected
from synod.framework.service.instance import EdgeLink, LocalInstance
from synod.framework.service.kinds import Write

from ._forwarder import Forwarder
from ._steps import Steps

_SHARES_MIN: Final = 16
"""A site's instance takes at most one of this many shares of the space for automatic retries. Nobody counts the sites."""

_OFFLINE: Final = "this edge site cannot reach its cell"


async def edge_write(instance: LocalInstance, loop: asyncio.AbstractEventLoop, write: Write, send: Send) -> None:
    """Forward a write of an instance at an edge site.

    Raises:
        Problem: the write did not run, or its outcome is unknown.
        Broken: the response was cut short.
    """
    assert instance.edge is not None
    effects, response = Effects.current(), _HeldResponse(instance.edge, send)
    steps = Steps(instance, loop, write, response.send)
    effects.note()
    try:
        await _write(steps, write, instance.edge, instance.ownership.directory, response)
    except (Problem, Broken) as failure:
        SiteCalls.current().has_failed = True
        if isinstance(failure, Problem) and not failure.applied:
            effects.retract()
        raise
    if response.is_unapplied:
        effects.retract()


async def _write(steps: Steps, write: Write, link: EdgeLink, directory: Directory, response: _HeldResponse) -> None:
    if not await link.is_online():
        raise _not_sent()
    await steps.read_body()
    if {each.is_atomic for each in directory.instances.values()} == {True}:
        steps.add_automatic_key(max(len(directory.instances), _SHARES_MIN))
    try:
        await _forward_while_online(link, steps.forwarder, directory, write.key)
        await response.finish()
    except (Problem, Broken) as failure:
        finalizer = ResponseFinalizer.of(write.scope)
        finalizer.is_broken_off = response.is_begun
        if response.is_begun:
            raise expected(Broken(str(failure), is_begun=True)) from None
        finalizer.headers = []
        problem = failure if isinstance(failure, Problem) else Problem(502, str(failure), applied=True)
        raise steps.after_attempts(problem) from None
    finally:
        steps.settle_automatic_key()


def _not_sent() -> Problem:
    return Problem(503, f"{_OFFLINE}. The request was not applied.", retry_after_s=RETRY_AFTER_S)


async def _forward_while_online(link: EdgeLink, forwarder: Forwarder, directory: Directory, key: str) -> None:
    async def watch() -> None:
        await link.until_offline(forwarder.silence_s)
        online.reschedule(0.0)

    try:
        async with asyncio.timeout(None) as online:
            watching = asyncio.create_task(watch())
            try:
                while not await forwarder.forward(await _owner_of(key, directory, forwarder), None):
                    await forwarder.pause()
            finally:
                watching.cancel()
    except TimeoutError:
        if not online.expired():
            raise
        if forwarder.sent_on is None:
            raise _not_sent() from None
        what = f"{_OFFLINE} any more. The request was sent before, and may have been applied."
        raise Problem(502, what, applied=True, retry_after_s=RETRY_AFTER_S) from None


async def _owner_of(key: str, directory: Directory, forwarder: Forwarder) -> Instance:
    while (owner := directory.owner_of(key)) is None:
        if not await forwarder.pause():
            what = f"no instance in the cell owns {forwarder.shown_key}. The request was not applied. Check that the service runs there."
            raise Problem(503, what, retry_after_s=1)
    return owner


class _HeldResponse:
    """Keeps a response from its caller until the site's reads include what the handler has saved.

    The end of a response waits for `finish`, because the forwarder would take a wait in `send` for the owner's silence. A stream
    also waits at its start.
    """

    def __init__(self, link: EdgeLink, send: Send) -> None:
        self.is_begun = False
        self._link = link
        self._send = send
        self._held: list[Message] = []
        self._status = 0
        self.is_unapplied = False
        self._is_complete = False
        self._bytes_left: int | None = None

    async def send(self, message: Message) -> None:
        self._held.append(message)
        if message["type"] == "http.response.start":
            self._status, self.is_unapplied = message["status"], UNAPPLIED in message["headers"]
            length = b"0" if self._status in (204, 304) else dict(message["headers"]).get(b"content-length", b"")
            self._bytes_left = int(length) if length.isdigit() else None
            if self._bytes_left is not None:
                return
        else:
            self._is_complete = not message.get("more_body")
            if self._bytes_left is not None:
                self._bytes_left -= len(message.get("body", b""))
            if self._is_complete or self._bytes_left == 0:  # a client takes the last byte for the end
                return
        if not self.is_begun:
            await self._catch_up()
        await self._release()

    async def finish(self) -> None:
        """Send the end of the response, unless the caller has left before it arrived."""
        if self._is_complete:
            await self._catch_up()
            await self._release()

    async def _catch_up(self) -> None:
        if not self.is_unapplied and not await self._link.catch_up():
            what = (
                f"an instance responded with status {self._status}, but {_OFFLINE} any more, so its reads may "
                "not include this write. The request may have been applied."
            )
            raise Problem(502, what, applied=True, retry_after_s=RETRY_AFTER_S)

    async def _release(self) -> None:
        self.is_begun = True
        held, self._held = self._held, []
        for message in held:
            await self._send(message)
