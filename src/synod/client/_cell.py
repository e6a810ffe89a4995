"""The asyncio client of a cell: `connect`, and the life of a client, `Cell`.

A client connects, keeps its session, tells listeners and leases what happens to it, and closes. Read `Cell.start`,
`close`, then `_heard`. Its other methods are in `_operations`, and `_requests` sends what they ask for. The session is
in `_session`, its connections are in `_driver`.
"""

# ruff: noqa: ASYNC109 - the deadline belongs to the request, and also holds while that waits for a connection
from __future__ import annotations

import asyncio
import contextlib
import random
import ssl
from collections.abc import Callable, Generator, Iterable, Sequence
from datetime import datetime
from types import TracebackType
from typing import Any, Final, Literal, NamedTuple, Self

from synod.base import (
    MILLISECOND,
    SECOND,
    Clock,
    ConfigError,
    Micros,
    NoNode,
    SessionExpired,
    SynodError,
    UserError,
    find_telemetry,
    measure,
)
from synod.wire import (
    Exists,
    Stat,
    take_stat,
)

from . import _fork, _in_process
from ._arguments import credential_pairs, demand_writer, milliseconds, seconds, seconds_or_none
from ._callbacks import Callbacks
from ._claim import Claim, claim, tick_of
from ._clock import clock_here, is_simulated, rng_here
from ._credentials import Credentials, find_credentials
from ._directory import Leavings
from ._driver import CLOSED, Connect, Context, Driver
from ._errors import Unavailable
from ._hosts import LOCAL, is_local, parse_hosts, split_chroot
from ._lease import Lease
from ._limit import Limit, WithoutCell, limit_of
from ._lock import Election, Lock
from ._operations import Operations
from ._pending import Changed, Event, LeaseExpired, State, WatchFired
from ._session import DEFAULT_SESSION_TIMEOUT_MS, DEFAULT_TIMEOUT_S, Session, SessionOptions

Listener = Callable[[State], object]
"""Called on the event loop with each new state of the session."""

APACHE_LACKS: Final = "/zookeeper/synod"
"""A znode of every synod cell, and of no other server."""

_SESSION_TIMEOUT_MS_MAX: Final = (1 << 31) - 1
"""Maximum session timeout that the protocol can request; the cell grants less."""

_ROUND_TRIPS: Final = 3
"""Number of `sync` requests that `detach` sends, one after the other. A contender for a lock needs several round trips
to give up: it lists the contenders again, finds that it must still wait, and deletes its znode."""

_TURNS: Final = 5
"""Turns of the event loop that `detach` leaves to a caller to send its next request after an answer."""


class SessionInfo(NamedTuple):
    """A session as its client knows it. Any client that has `id` and `password` can resume it."""

    id: int
    password: bytes
    timeout_ms: int
    state: State
    address: str
    last_zxid: int


class Cell(Operations):
    """A client of a cell, or of an Apache ZooKeeper ensemble, that reconnects automatically.

    When its replica fails, the client connects to another one. Reads in flight are repeated; a write in flight raises
    `OutcomeUnknown`, as it may or may not have been applied. When the session expires, the client opens a new one. The
    ephemerals, locks and watches of the old session end with a clear error or a `gap`, never silently.

    Not thread-safe: a client belongs to the event loop and the process that started it, and refuses calls from others.
    A closed client cannot be started again: create a new one.

    Args:
        hosts: `host:port,host:port`. A host name may resolve to several replicas. A path after the last address, as
            in `a:2181,b:2181/team`, is a chroot: the client sees that znode as `/`, and creates it if it is missing.
            `local` is a cell inside this process, for development. None uses the cell that `SYNOD_CELL` or the user's
            `client.toml` names.
        timeout: seconds that a request waits for its answer, unless the call gives another timeout.
        session_timeout_ms: how long the cell keeps the session when it receives nothing from this client. The cell may
            grant another value.
        auth: (scheme, credentials) pairs, sent before any request; without any, the login of `client.toml`.
        tls: the TLS settings. None uses those of `client.toml`, or plain text if it has none. False uses plain text,
            and no login.
        session: a `SessionInfo`: resume this session instead of opening a new one.
        read_only: only read, from the replica that the client reaches, and go on while that is cut off from its cell.
            The cell does not know such a client. What it reads may be old: see `age`.

    Attributes:
        hosts: the addresses of the replicas.
        is_in_process: whether the cell is `local`, which no other process shares.

    `start` raises AuthFailed when the credentials are refused, and SessionExpired when the session to resume has
    expired.
    """

    def __init__(
        self,
        hosts: str | None = None,
        *,
        timeout: float = DEFAULT_TIMEOUT_S,
        session_timeout_ms: int = DEFAULT_SESSION_TIMEOUT_MS,
        auth: Iterable[tuple[str, str | bytes]] = (),
        tls: ssl.SSLContext | Literal[False] | None = None,
        session: SessionInfo | None = None,
        read_only: bool = False,
        clock: Clock | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self._auth = credential_pairs(auth)
        self._login: Credentials | None = None
        self._has_token = False  # `_auth` is that of the login
        self._tls: Context = tls or None
        if tls is not False and not is_simulated():
            self._login = login = find_credentials(hosts)
            hosts = login.named
            if tls is None and login.has_tls:
                self._tls = login.tls
            if not self._auth:
                self._auth = credential_pairs(login.auth(has_tls=self._tls is not None))
                self._has_token = bool(self._auth)
        if hosts is None:
            raise ConfigError(
                "no cell is named: give its addresses, as in connect('127.0.0.1:2181'), or set SYNOD_CELL or SYNOD_CONFIG; "
                "for development in one process, set SYNOD_CELL=local"
            )
        self.is_in_process = is_local(hosts)
        if self.is_in_process:
            self._login, self._tls = None, None
        if read_only and session is not None:
            raise UserError(
                "a client that only reads cannot resume a session; nothing was sent: leave one of the two out"
            )
        self.hosts = parse_hosts(hosts)
        _, chroot = split_chroot(hosts)
        timeout = seconds(timeout)
        clock = clock or clock_here()
        self._rng = rng or rng_here()
        super().__init__(
            Session(
                self.hosts,
                options=SessionOptions(
                    session_timeout_ms=min(
                        milliseconds(session_timeout_ms, "a session's timeout"), _SESSION_TIMEOUT_MS_MAX
                    ),
                    last_zxid_seen=session.last_zxid if session else 0,
                    read_only=read_only,
                    chroot=chroot,
                    start_timeout=int(max(0, min(timeout * SECOND, _SESSION_TIMEOUT_MS_MAX * MILLISECOND))),
                ),
                rng=self._rng,
                now=clock.monotonic(),
                session_id=session.id if session else 0,
                password=session.password if session else b"",
            ),
            clock,
            timeout,
        )
        self._session.is_gone = _is_gone
        self._callbacks = Callbacks(f"a listener of the cell {self._addresses}")
        self._listeners: list[Listener] = []
        self._state_waiters: dict[asyncio.Future[None], None] = {}
        self._leases: list[Lease] = []
        self._connect: Connect | None = None
        self._resumes = session.id if session else 0
        self._ending: asyncio.Task[None] | None = None
        self._user: _in_process.User | None = None
        self._keeps_in_process_cell = True

    # -- opening and closing --------------------------------------------------------------------------

    async def start(self) -> None:
        """Connect, and wait until a replica serves the session; `async with` and `await` do this.

        Raises:
            Unavailable: no replica did within the client's timeout, or the client was closed; nothing was done.
            AuthFailed: the credentials were refused.
            SessionExpired: the session to resume has expired.
            ConfigError: the chroot znode is missing, and this client cannot create it.
        """
        if (self._ending is not None or self.is_closed) and not self._is_forked_child:
            raise self._closed()
        if self._driver is not None:
            self.check_owner()
            await self.wait_connected(timeout=self.timeout)
            return
        if not is_simulated():
            find_telemetry()
        loop = asyncio.get_running_loop()
        if self.is_in_process:
            self._join_in_process_cell(loop)
        self._loop = self._callbacks.loop = loop
        self._driver = Driver(
            self._session, self._clock, self._tls, self._heard, on_dial=self._renew_login, connect=self._connect
        )
        _fork.started(self)
        proofs: list[asyncio.Future[None]] = []
        self._driver.start()
        try:
            for scheme, credentials in self._auth:
                proofs.append(loop.create_future())
                proofs[-1].add_done_callback(_hear)  # nothing waits for it when the connection fails
                self._session.add_auth(scheme, credentials, sink=proofs[-1])
            await self._wait_served(proofs)
            await self._ensure_chroot(None)
        except BaseException:
            if self._resumes and self.session_id == self._resumes:
                self._abandon()  # another client may still resume it, with its locks and ephemerals
            else:
                await self.close()
            raise
        self._learn_server()

    def _join_in_process_cell(self, loop: asyncio.AbstractEventLoop) -> None:
        session = self._session
        self._user = _in_process.User(
            session_id=lambda: session.session_id,
            is_abandoned=lambda: loop.is_closed() or session.state == "closed",
            end_lease=session.end_lease,
            grace_s=session.options.session_timeout_ms / 1_000,
        )
        self.hosts = parse_hosts(_in_process.join(self._user, keep=self._keeps_in_process_cell))
        session.hosts.replace(self.hosts)

    async def _wait_served(self, proofs: Sequence[asyncio.Future[None]]) -> None:
        until = self._deadline(None)
        await self.wait_connected(timeout=self._left(until))
        if proofs:
            done, waiting = await asyncio.wait(proofs, timeout=self._left(until), return_when=asyncio.FIRST_EXCEPTION)
            for proof in done:
                proof.result()
            if waiting:
                raise Unavailable(
                    f"the cell {self._addresses} did not answer to the credentials in time: try again later"
                )
        if self._resumes and self.session_id != self._resumes:
            raise SessionExpired(
                f"session {self._resumes:#x} cannot be resumed: it has expired and its ephemerals are gone; connect "
                "without `session` to begin a new one"
            )

    def _renew_login(self) -> None:
        """Use the present token and addresses of the user's login, whose file may have been renewed."""
        if self._login is None:
            return
        self._login.renew()
        if self._login.hosts is not None and (hosts := parse_hosts(self._login.hosts)) != self.hosts:
            self.hosts = hosts
            self._session.hosts.replace(hosts)
        if self._has_token:
            renewed = credential_pairs(self._login.auth(has_tls=self._tls is not None))
            for (scheme, before), (_, now) in zip(self._auth, renewed, strict=True):
                self._session.renew_auth(scheme, before, now)
            self._auth = renewed

    def _learn_server(self) -> None:
        """Find out in the background whether the server's answers to pings renew the lease."""
        with contextlib.suppress(SynodError):  # the client was closed
            self.submit(
                Exists(APACHE_LACKS), APACHE_LACKS, take_stat, forever=True, repeatable=True, in_chroot=False
            ).add_done_callback(self._server_learnt)

    def _server_learnt(self, found: asyncio.Future[Stat]) -> None:
        if not found.cancelled() and isinstance(found.exception(), NoNode):
            self._session.answers_for_itself()

    def __await__(self) -> Generator[Any, Any, Self]:
        """Connect."""
        yield from self.start().__await__()
        return self

    async def __aenter__(self) -> Self:
        """Connect."""
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """End the session."""
        try:
            await self.close()
        except SynodError:
            if kind is None:
                raise  # an error of the body matters more than this one

    async def close(self) -> None:
        """End the session at the cell, which deletes its ephemerals and releases its locks at once.

        May be called again. If the caller is cancelled, closing goes on in the background. In a child process of the
        one that started the client, this does nothing.
        """
        if self._is_forked_child:
            return
        if self._driver is None or self._loop is None or self._loop.is_closed():
            self._session.abandon()
            self._leave_leases("its client was closed after the event loop had ended")
            return
        self.check_owner()
        if self._ending is None:
            self._ending = self._loop.create_task(self._end(self._driver, self._loop))
        if not self._ending.done():
            await asyncio.shield(self._ending)

    async def _end(self, driver: Driver, loop: asyncio.AbstractEventLoop) -> None:
        try:
            await self._stop_background()
            await Leavings.of(self).end()
            future: asyncio.Future[None] = loop.create_future()
            self._session.close(future, self.now())
            driver.touched()
            await future
        finally:
            driver.shut()
            if self._user is not None:
                _in_process.leave(self._user)

    async def detach(self) -> SessionInfo:
        """Close the client without ending the session, and return what another client needs to resume it.

        The other client must do so within the session timeout. The session keeps its ephemerals, and so its
        locks and claimed queue items: release these first, as the other client does not take them over. Callers that
        wait for a lock or an event get the error that the client was closed. Locks and items that are being released
        are released first, within a third of the session timeout.
        """
        if self._driver is not None:
            self.check_owner()
            if not self.is_closed:
                await self._leave()
        info = self.session
        self._abandon()
        return info

    def _abandon(self) -> None:
        self._session.abandon()
        if self._driver is not None:
            self._driver.start()
            self._driver.shut()

    async def _leave(self) -> None:
        """Let all work end that cannot go on in the next client, and refuse to begin new work."""
        assert self._driver is not None
        self._leaving = True
        self._session.tell_leaving()
        self._driver.touched()
        try:
            with contextlib.suppress(TimeoutError, SynodError):
                async with asyncio.timeout(self.session_timeout_ms / 3_000):
                    for _ in range(_ROUND_TRIPS):
                        # Its answer comes after those to all earlier requests, whose callers then go on or clean up.
                        await self.sync()
                        for _ in range(_TURNS):
                            await asyncio.sleep(0)
                        while self._background:
                            await asyncio.wait(self._background)
            await self._stop_background()
        except BaseException:
            self._leaving = False
            raise

    def left_to_parent(self) -> None:
        """Disable this copy of the client in a child process: the connection and the session belong to the parent."""
        self._is_forked_child = True
        self._leave_leases("it was acquired before a fork, and belongs to the parent process")
        self._session.left_to_parent()
        if self._driver is not None:
            self._driver.left_to_parent()

    def _leave_leases(self, reason: str) -> None:
        for lease in self._leases:
            lease.leave(reason)
        self._leases.clear()

    # -- the session ----------------------------------------------------------------------------------

    @property
    def session(self) -> SessionInfo:
        """The session as it is now."""
        s = self._session
        address = str(s.address) if s.address and s.state == "connected" else ""
        return SessionInfo(s.session_id, s.password, s.timeout // MILLISECOND, s.state, address, s.last_zxid)

    @property
    def session_timeout_ms(self) -> int:
        """The session timeout that the cell granted; the requested one until then."""
        if self.is_in_process:  # it applies there only to a client that was abandoned
            return self._session.options.session_timeout_ms
        return self._session.timeout // MILLISECOND

    @property
    def refusal(self) -> str:
        """Why the cell has ended this client, as when its user was removed; empty if it has not."""
        return self._session.refusal

    @property
    def read_only(self) -> bool:
        """Whether this client only reads."""
        return self._session.options.read_only

    @property
    def age(self) -> float | None:
        """How many seconds the state that this client reads is old at most; None if that is unknown.

        Only a client with `read_only=True` learns it, once a second. The others read the present state, unless their
        cell is configured otherwise.
        """
        age = self._session.age(self.now())
        return None if age is None else age / SECOND

    @property
    def lease_deadline(self) -> Micros:
        """Until when the session is safe if the cell does not answer any more; in microseconds, as `now`."""
        return self._session.lease_deadline

    def draw_name(self) -> str:
        """Return a unique random name of 32 hexadecimal digits."""
        return f"{self._rng.getrandbits(128):032x}"

    def lease(self, what: str, *, session_id: int | None = None) -> Lease:
        """Return a lease that ends before the session can expire, for something that depends on the session.

        Args:
            what: what depends on it, for error messages, such as "the lock /a".
            session_id: the session that is meant; if it has expired already, the lease has ended.

        Apache ZooKeeper's servers answer pings without asking their leader. There the lease is half as long, and counts
        from the last answered write of a session that has ephemerals.

        Raises:
            UserError: the call comes from another event loop or process than the client's, or the client only reads.
        """
        self.check_owner()
        demand_writer(self, what)
        lease = Lease(self, what, self.session_id if session_id is None else session_id)
        self._leases.append(lease)
        self._guard(1)
        lease.begin()
        return lease

    def let_go(self, lease: Lease) -> None:
        """Stop watching over this lease; for `Lease` itself."""
        if lease in self._leases:
            self._leases.remove(lease)
            self._guard(-1)

    def _guard(self, change: int) -> None:
        if self._driver is not None:
            self._driver.guard(change)

    def add_listener(self, listener: Listener) -> None:
        """Call this with every new state of the session. A coroutine function is run as a task."""
        self._listeners.append(listener)

    def remove_listener(self, listener: Listener) -> None:
        """Stop calling this listener; it may be unknown."""
        if listener in self._listeners:
            self._listeners.remove(listener)

    async def wait_connected(self, *, timeout: float | None = None) -> None:
        """Wait until a replica serves the session.

        Args:
            timeout: in seconds; None waits without limit.

        Raises:
            Unavailable: no replica did in time, or the client is closed.
            UserError: the client was not started, or belongs to another event loop or process.
        """
        self._started()
        timeout = seconds_or_none(timeout)
        try:
            async with asyncio.timeout(timeout):
                while self.state not in ("connected", "closed"):
                    waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                    self._state_waiters[waiter] = None
                    try:
                        await waiter
                    finally:
                        self._state_waiters.pop(waiter, None)
        except TimeoutError:
            why = self._session.failure or f"{self._session.target} has not answered yet"
            hint = " Does it use TLS? Then set SYNOD_CONFIG to your client.toml." if self._is_hung_up_on(why) else ""
            raise Unavailable(
                f"no replica of {self._addresses} serves us ({why}); nothing was sent: is the cell running, and has it a "
                f"majority?{hint}"
            ) from None
        if self.state == "closed":
            raise self._closed()

    def _closed(self) -> Unavailable:
        return Unavailable(
            f"this client of {self._addresses} was closed, or could not be started; nothing was sent: make another one "
            "with synod.connect"
        )

    def _is_hung_up_on(self, why: str) -> bool:
        """Whether the replica closed a plain-text connection, as one does that accepts only TLS."""
        return self._tls is None and why.endswith((CLOSED, "Connection reset by peer"))

    @property
    def _addresses(self) -> str:
        return ",".join(str(address) for address in self.hosts)

    # -- locks ----------------------------------------------------------------------------------------

    def lock(self, path: str, *, identifier: str = "", timeout: float | None = None) -> Lock:
        """A fenced lock: `async with cell.lock(path) as lock: lock.fencing_token`; see `Lock`."""
        return Lock(self, path, identifier=identifier, timeout=timeout)

    def elect(self, path: str, *, identifier: str = "", timeout: float | None = None) -> Election:
        """An election: `async with cell.elect(path) as leadership:`; see `Election`."""
        return Election(self, path, identifier=identifier, timeout=timeout)

    def limit(
        self, path: str, *, rate: float, burst: float | None = None, without_cell: WithoutCell = "share"
    ) -> Limit:
        """A limit over all copies of a program: `await cell.limit(path, rate=50).take()`; see `Limit`.

        Call it again with another rate or burst to change the limit; while instances differ, the lowest values apply.
        The znode is removed once the limit is unused and full again.

        Args:
            path: of the limit's znode.
            rate: permits a second, for all copies together.
            burst: permits that all copies together can take at once after a quiet time; None is those of one second.
            without_cell: what a copy does when the cell has not answered for longer than its share lasts, ten seconds:
                "share" goes on with the last share, "refuse" raises Unavailable, "allow" goes on without a limit.
        """
        demand_writer(self, "a limit")
        return limit_of(self, path, rate=rate, burst=burst, without_cell=without_cell)

    async def claim(
        self,
        path: str,
        *,
        due: datetime | float | None = None,
        apart: float = 0.0,
        by: str = "",
        schedule: str | None = None,
        again: bool = False,
        revision: str | None = None,
        timeout: float | None = None,
    ) -> Claim | None:
        """Claim one tick of a job, so that only this client runs it: `async with run:` is the run; see `Claim`.

        Of all clients that claim the same tick, one gets it, whatever their clocks show.

        Args:
            path: the znode of the job's record; it is created if it is missing, and stays.
            due: the time at which the job is due, which names the tick: a datetime with a time zone, or seconds since
                1970. None is now.
            apart: refuse a tick that is less than this number of seconds after the last one.
            by: a text that names this process for others; host and process id without it.
            schedule: a text for the record that tells when the job is due; None keeps the present one.
            again: also claim the last tick once more if its run was interrupted, unless 3 processes have died in it.
            revision: claim the work for this revision instead of a tick: it is given out until one run is `done`.
            timeout: in seconds; None uses the client's timeout.

        Returns:
            None if the tick or a later one was claimed already, comes too soon after the last one, or the job runs at
            this moment.

        Raises:
            BadArguments: an argument has a wrong type or value.
            Unavailable: the cell did not answer in time; nothing has begun.
        """
        demand_writer(self, "a claim")
        tick = tick_of(due, apart=apart, again=again, by=by, schedule=schedule, revision=revision)
        return await claim(self, path, tick, limit=seconds_or_none(timeout))

    # -- events ---------------------------------------------------------------------------------------

    def _heard(self, event: Event) -> None:
        if isinstance(event, WatchFired):
            for watcher in event.watchers:
                self._callbacks.call(watcher, event.event)
        elif isinstance(event, Changed | LeaseExpired):
            # Leases first: the work that depends on them must stop before another client begins its own.
            for lease in tuple(self._leases):
                lease.heard(event)
            if isinstance(event, Changed):
                self._changed(event.state)

    def _changed(self, state: State) -> None:
        if state == "expired":
            measure("client.sessions.expired")
        for listener in tuple(self._listeners):
            self._callbacks.call(listener, state)
        waiters, self._state_waiters = self._state_waiters, {}
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def tell(self, callback: Callable[[], object]) -> None:
        """Call this, and report what it raises to the loop's exception handler. For `Lease`."""
        self._callbacks.call(callback)

    def finish(self, result: object, what: str) -> None:
        """Run the result of a callback as a task if it is a coroutine; else do nothing.

        Args:
            result: of the callback.
            what: names the callback in a report to the loop's exception handler.
        """
        self._callbacks.finish(result, what)


class InnerCell(Cell):
    """A client of a replica in this process.

    Args:
        connect: connects a protocol to the replica; the login is its concern.
    """

    def __init__(self, connect: Connect) -> None:
        super().__init__("127.0.0.1", tls=False)  # the address is only a name here
        self._connect = connect


def connect(
    hosts: str | None = None,
    *,
    timeout: float = DEFAULT_TIMEOUT_S,
    session_timeout_ms: int = DEFAULT_SESSION_TIMEOUT_MS,
    auth: Iterable[tuple[str, str | bytes]] = (),
    tls: ssl.SSLContext | Literal[False] | None = None,
    session: SessionInfo | None = None,
    read_only: bool = False,
) -> Cell:
    """Create a client of a cell; `async with` or `await` starts it.

    See `Cell` for the arguments. It works with Apache ZooKeeper as well.

    Raises:
        ConfigError: `hosts` is malformed, or the user's login cannot be used.
    """
    return Cell(
        hosts,
        timeout=timeout,
        session_timeout_ms=session_timeout_ms,
        auth=auth,
        tls=tls,
        session=session,
        read_only=read_only,
    )


def connect_or_local(hosts: str | None = None, **options: Any) -> Cell:  # noqa: ANN401 -- those of `connect`
    """Create a client like `connect`, but use the in-process cell if no cell is named.

    This is for objects with a lifespan, such as a service. Unlike with `connect`, the in-process cell stops when its
    last client is closed.

    Args:
        hosts: as for `connect`.
        options: as for `connect`.

    Returns:
        A client that is not started yet.

    Raises:
        ConfigError: `hosts` is malformed, or the user's login cannot be used.
    """
    cell = connect(hosts if is_cell_named(hosts) else LOCAL, **options)
    cell._keeps_in_process_cell = False  # noqa: SLF001 -- made here
    return cell


def is_cell_named(hosts: str | None = None) -> bool:
    """Return whether this argument, `SYNOD_CELL` or the user's `client.toml` names a cell; `local` counts as a name.

    Raises:
        ConfigError: the user's login cannot be used.
    """
    return hosts is not None or find_credentials().named is not None


def is_hosted_here(cell: Cell) -> bool:
    """Return whether a client's cell lives in this process's memory, as that of `local` or of a test's fixture does."""
    return cell.is_in_process or all(str(address) in _in_process.hosted_here for address in cell.hosts)


def _hear(future: asyncio.Future[None]) -> None:
    """Retrieve the error of a future, so that asyncio does not log it as never retrieved."""
    if not future.cancelled():
        future.exception()


def _is_gone(future: asyncio.Future[Any] | None) -> bool:
    return future is not None and future.done()
