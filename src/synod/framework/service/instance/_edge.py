"""An instance at an edge site: the checks at its start, and its link to the cell, which `steps._edge_write` uses.

An instance at a site is a client of its service, on a read-only session of the site's observer. It has two more clients:

    client      session                                     purpose
    ----------  ------------------------------------------  ---------------------------------------------------------
    `_syncer`   read-only, so it causes no traffic          `sync`, which would delay the reads of the first client
    `_caller`   regular, and closed after `CALLER_KEPT_S`   the ephemeral znode that allows calls of keyed functions,
                                                            and the commits of functions with `@app.transaction`

A `sync` that succeeds proves two things: the link works, and the observer has every write that was acknowledged before. All
instances of a site read that observer.

The login says that a process is at a site. A variable from `synod run` would not reach scripts and job processes.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Final

from synod.base import SECOND, SynodError, UserError
from synod.client import Cell, Unavailable
from synod.client._internal import silence_of
from synod.framework.directory import Directory, KeyRules
from synod.framework.http.asgi import Effects, Message, Problem, Send
from synod.framework.http.peers import Links, NotSent, prove_write_access
from synod.framework.state import unsaved
from synod.framework.state.location import StateOptions

_log = logging.getLogger("synod.service")

CONNECT_S: Final = 2.0
"""Maximum time for a connection to an owner. A link takes three round trips."""

SYNC_S: Final = 3.0
"""Time without a successful `sync` after which the site is offline. It allows for an election, or for several lost packets."""

PROBE_S: Final = 1.0
"""Pause between the checks of the link while a write is in flight. So a write notices a cut within `PROBE_S + SYNC_S`."""

HEARD_S: Final = 2.0
"""An owner that was heard this recently is reachable, because it answers a ping every second."""

CALLER_KEPT_S: Final = 30.0
"""Time without a call after which the regular session ends, because its pings cross the link."""

WARN_S: Final = 60.0
"""Minimum time between two warnings about the cell's ports."""

_RETRY_S: Final = 0.1


def check_state(service: str, state: StateOptions | None) -> None:
    """Raise `UserError` unless a site has a copy of a service's state."""
    if state is not None and state.url is not None:
        raise UserError(
            f"{service} cannot run at an edge site, because a site has no copy of data in PostgreSQL. Keep the data "
            "in the cell (state=True), or send the site's requests to the service's regular instances."
        )


def check_service(directory: Directory, rules: KeyRules) -> None:
    """Raise `UserError` if the cell does not have a service, and warn if its release has other keys."""
    if directory.settings is None:
        raise UserError(f"the cell has no service {directory.service}. Start it on the cell's machines first.")
    if directory.rules.conflict_with(rules) is not None:
        _log.warning(
            "%s: this edge site and its cell run releases with different keys for the same request. Writes use the "
            "cell's keys, so reads at the site may miss them. Run the cell's release here.",
            directory.service,
        )


class EdgeLink:
    """The link of one instance.

    Args:
        local: the instance's read-only client.
        connect: creates another client of the observer, given the options of `synod.connect`.

    Attributes:
        is_in_use: returns whether a transaction still needs the regular session.
    """

    def __init__(self, local: Cell, connect: Callable[..., Cell]) -> None:
        self.links = Links(CONNECT_S)
        self.is_in_use: Callable[[], bool] = lambda: False
        self._local = local
        self._connect = connect
        self._loop = asyncio.get_running_loop()
        self._syncer = connect(read_only=True)
        self._caller: Cell | None = None
        self._opening = asyncio.Lock()
        self._idle: asyncio.TimerHandle | None = None
        self._closing: set[asyncio.Task[None]] = set()
        self._warn_at = 0.0

    async def start(self) -> None:
        """Connect to the observer. This works offline."""
        await self._syncer.start()

    def why_unserved(self) -> str:
        """Return why the site's replica serves no reads, or an empty string if it does."""
        return "" if self._local.state == "connected" else silence_of(self._local)

    def explaining_outage(self, send: Send) -> Send:
        """Replace the 500 of a read by 503 while the replica serves nothing: a framework turns `Unavailable` into 500."""
        is_replaced = False

        async def send_or_explain(message: Message) -> None:
            nonlocal is_replaced
            if message.get("status") == 500 and (why := self.why_unserved()):
                is_replaced = True
                problem = Problem(503, f"this edge site cannot read, because {why}.", retry_after_s=5)
                await Effects.current().corrected(problem).respond(send)
            elif not is_replaced:
                await send(message)

        return send_or_explain

    def with_age(self, send: Send) -> Send:
        """Add the header `Synod-Age`: the most seconds by which the data of this request can be out of date."""
        age, began = self._local.age, self._local.now()  # before the reads: a later age may be that of newer data

        async def send_with_age(message: Message) -> None:
            if message["type"] == "http.response.start":
                value = b"unknown" if age is None else b"%.1f" % (age + (self._local.now() - began) / SECOND + 0.05)
                message["headers"] = [*message.get("headers", ()), (b"synod-age", value)]
            await send(message)

        return send_with_age

    async def is_online(self) -> bool:
        """Return whether a write is worth sending. An observer that has lost its leader says so immediately."""
        age = self._local.age
        return (age is not None and age < SYNC_S) or await self._sync(SYNC_S)

    async def catch_up(self) -> bool:
        """Wait until the site's reads include every write that was acknowledged before. Return False after `SYNC_S`."""
        until = self._loop.time() + SYNC_S
        while (left_s := until - self._loop.time()) > 0:
            if await self._sync(left_s):
                return True
            await asyncio.sleep(_RETRY_S)
        return False

    async def _sync(self, timeout_s: float) -> bool:
        try:
            await self._syncer.sync(timeout=timeout_s)
        except SynodError:
            return False
        return True

    async def until_offline(self, silence_s: Callable[[], float]) -> None:
        """Return when neither the cell nor the owner of a write responds. `silence_s` tells how long the owner has not.

        One of them is not enough: a handler may block its owner's event loop, and the observer may lag behind a working link.
        """
        while True:
            await asyncio.sleep(PROBE_S)
            if not await self.catch_up() and silence_s() > HEARD_S:
                return

    def warn_of_closed_port(self, address: str, cause: OSError) -> None:
        """Log that a write has failed, although the site is online. Only its caller would learn of that otherwise."""
        if (now := self._loop.time()) >= self._warn_at:
            self._warn_at = now + WARN_S
            _log.warning(
                "writes fail, because this edge site cannot connect to the instance at %s (%s). If this persists, allow "
                "the site through the firewall to the internal ports of the service's machines, by default 7200-7299.",
                address,
                str(cause) or "timed out",
            )

    async def prove_write_access(self, directory: Directory) -> tuple[bytes, bytes]:
        """Return the header for a call of a keyed function, or raise as `peers.prove_write_access` does."""
        try:
            caller = await self._regular_session()
        except SynodError as error:
            raise NotSent(f"this edge site could not open a session in the cell: {error}") from None
        return await prove_write_access(directory, caller)

    async def session_for_commits(self) -> Cell:
        """Return the regular session for a transaction, or raise `Unavailable`."""
        with contextlib.suppress(Unavailable):
            if await self.is_online():
                return await self._regular_session()
        raise unsaved(Unavailable, "this edge site cannot reach its cell", "Try again later.")

    async def _regular_session(self) -> Cell:
        async with self._opening:
            if self._caller is None:
                self._caller = await self._connect(timeout=SYNC_S)
            self._keep_session()
            return self._caller

    def _keep_session(self) -> None:
        if self._idle is not None:
            self._idle.cancel()
        self._idle = self._loop.call_later(CALLER_KEPT_S, self._end_unless_used)

    def _end_unless_used(self) -> None:
        if self.is_in_use():
            self._keep_session()
        else:
            self._end_session()

    def _end_session(self) -> None:
        caller, self._caller = self._caller, None
        if caller is not None:
            self._closing.add(task := self._loop.create_task(_close(caller)))
            task.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        """Close both clients."""
        if self._idle is not None:
            self._idle.cancel()
        self._end_session()
        await asyncio.gather(_close(self._syncer), *self._closing)


async def _close(cell: Cell) -> None:
    with contextlib.suppress(SynodError):
        await cell.close()
