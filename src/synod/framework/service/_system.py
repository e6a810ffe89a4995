"""DistributedSystem and its asyncio twin: locks on keys, and requests that are balanced over nodes.

Both use the same nodes, sender and locks. Start with `AsyncDistributedSystem.process_request`. The blocking class does the
same: it runs handlers in the calling thread, and everything else on an event loop in the background.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial
from types import FrameType, ModuleType, TracebackType
from typing import Any, Final, Self

from synod.base import NotApplied, OutcomeUnknown, SynodError, UserError
from synod.client import BlockingCell, Cell, arguments, connect_or_local, is_cell_named, threads, waiting
from synod.framework.balance import Lease, NoEndpoint, Outcome
from synod.framework.shards import Run, run_if_any

from ._discovery import Discovery
from ._fork import Home
from ._http import ATTEMPTS_MAX, CONNECT_S, CONNECT_SOON_S, needs_short_connect_timeout, outcome_of_status
from ._keys import NAMESPACE_DEFAULT, key_bytes
from ._locks import KeyLock, Locks
from ._loop_thread import LoopThread
from ._nodes import Handler, NodeChoice, Nodes, check_request
from ._router import PolicyChoice, now_micros
from ._sender import REQUEST_TIMEOUT_S, HttpSender, NodeError, NodeLost, NodeUnreachable
from ._transport import Transport

_log = logging.getLogger("synod.service._system")

LOCK_TIMEOUT_S: Final = 10.0

FOREVER_S: Final = 1e9  # maximum timeout: a huge int would overflow a float

_token: ContextVar[tuple[int | None, Run | None]] = ContextVar("synod_fencing_token", default=(None, None))
"""The token of a system's handler, and the run that has called that system."""


def fencing_token() -> int | None:
    """Inside a handler, the token of the lock or run that this write runs under; None in a read.

    Pass it to every store that the handler writes to. The store must refuse a token lower than the highest it has seen.
    """
    run = run_if_any()
    token, outer_run = _token.get()
    return token if run is None or run is outer_run else run.token  # the innermost of the two counts


@dataclass(frozen=True, slots=True)
class Request:
    """A request for a DistributedSystem. Any other object with `type` and `key` can be used, too.

    Args:
        type: "write" or "read".
        key: the key that the request reads or writes.
        value: any value for the handler. It is sent to a URL if there is no `body`.
        body: the body for a URL: bytes, or a value that JSON can represent.
        method: the HTTP method; None is PUT for a write and GET for a read.
        path: the path below the URL; None is "/" and the quoted key.
    """

    type: str
    key: str | bytes
    value: Any = None
    body: Any = None
    method: str | None = None
    path: str | None = None


@dataclass(frozen=True, slots=True)
class RequestOutcome:
    """The outcome of a request; true if a node handled it.

    Args:
        handled: whether a node handled the request. If not, no node saw it.
        value: the return value of the node.
        node: the function or address that handled the request.
        fencing_token: the token of the lock that a write ran under.
        reason: why the request was not handled, or that the lock was lost while the node ran.
    """

    handled: bool
    value: Any = None
    node: Handler | str | None = None
    fencing_token: int | None = None
    reason: str = ""

    def __bool__(self) -> bool:
        return self.handled


LOST_BEFORE: Final = "the lock was lost before a node was reached"
LOST_MEANWHILE: Final = "the lock was lost while the node ran; what it wrote is fenced by its token"


@cache  # once for each process
def _warn_unshared() -> None:
    _log.warning(
        "no cell is named, so the locks of DistributedSystem exclude only callers in this process, and updates are lost if "
        "the program runs in several processes: set SYNOD_CELL or the argument `cell` to a cell that they share, or to "
        "`local` if there is only one process"
    )


class AsyncDistributedSystem:
    """The asyncio twin of `DistributedSystem`, with the same arguments and awaitable methods.

    Handlers may be coroutine functions. A plain function runs on the event loop and must not block. `cell` may also be a
    started `synod.Cell`, which this system then uses but does not close.
    """

    def __init__(
        self,
        nodes: NodeChoice,
        cell: str | Cell | None = None,
        policy: PolicyChoice = "round_robin",
        lock_timeout: float = LOCK_TIMEOUT_S,
        *,
        namespace: str = NAMESPACE_DEFAULT,
        request_timeout: float = REQUEST_TIMEOUT_S,
        http: ModuleType | None = None,
        seed: int | None = None,
        owned: bool = False,
    ) -> None:
        self.lock_timeout = arguments.seconds(lock_timeout, "a lock's timeout")
        arguments.seconds_or_none(request_timeout, "a request's timeout")
        self._owned = _service_name(nodes) if owned else None
        self._nodes = Nodes(f"http://{self._owned}" if self._owned else nodes, policy, seed=seed)
        self._sender = HttpSender(http, request_timeout)
        self._make_transport = partial(Transport, service=self._owned, policy=policy, http=http, seed=seed)
        self._given = cell
        self._namespace = namespace
        self._cell: Cell | None = None
        self._is_unshared = False  # no cell is named, so the locks are those of this process alone
        self._locks: Locks | None = None
        self._discovery: Discovery | None = None
        self._home: Home | None = None
        self._started: asyncio.Event | None = None  # while `start` is under way
        self._closed: asyncio.Event | None = None  # while `close` is under way

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def start(self) -> None:
        """Connect to the cell, and find the instances of the service.

        Raises:
            NotApplied: no replica accepted the client; nothing was done.
        """
        # Another task may be starting it, and the caller of `close` may have been cancelled.
        while (change := self._started or self._closed) is not None:
            if self._home is not None:
                self._home.check()
            await change.wait()
        if self._home is not None:
            self._home.check()
            return
        self._home = Home("this system")
        started = self._started = asyncio.Event()
        try:
            await self._start()
        except BaseException:
            await self.close()
            raise
        finally:
            self._started = None
            started.set()

    async def _start(self) -> None:
        self._nodes.start()
        given = self._given
        if given is None or isinstance(given, str) or not hasattr(given, "submit"):
            hosts: Any = given  # `connect` raises for a value that is not an address
            cell = self._cell = connect_or_local(hosts)
            self._is_unshared = not is_cell_named(hosts)
            await cell.start()
        else:  # a client, or the result of `synod.local()`
            cell = self._cell = given
        if self._owned:
            self._sender.transport = self._make_transport(cell)
        self._locks = Locks(cell, self._namespace)
        if self._nodes.service is not None:
            self._discovery = Discovery(
                cell, self._nodes.service, self._nodes.take_view, statistics=self._nodes.statistics
            )
            await self._discovery.start()

    async def close(self) -> None:
        """Release every lock, and disconnect from the cell. Does nothing the second time, or in a forked child."""
        home, self._home = self._home, None
        if home is None or not home.is_here:
            self._home = home
            return
        discovery, self._discovery = self._discovery, None
        locks, self._locks = self._locks, None
        closed = self._closed = asyncio.Event()
        await waiting.to_its_end(self._close(discovery, locks, closed))

    async def _close(self, discovery: Discovery | None, locks: Locks | None, closed: asyncio.Event) -> None:
        try:
            try:
                if discovery is not None:
                    await discovery.close()
                if locks is not None:
                    await locks.close()
                await self._sender.close()
            finally:
                await self._close_cell()
        finally:
            self._closed = None
            closed.set()

    async def _close_cell(self) -> None:
        cell, self._cell = self._cell, None
        if cell is not None and cell is not self._given:
            await cell.close()

    @property
    def locks(self) -> Locks:
        """The locks of this system.

        Raises:
            NotApplied: the system is not started, is closed, or was started before a fork.
            UserError: the instances own their keys.
        """
        if self._owned:
            raise UserError(
                f"the instances of {self._owned} run the writes to a key one at a time, and a lock here would not exclude them; "
                "nothing was locked: do what belongs together in one request"
            )
        if self._home is not None:
            self._home.check()
        if self._locks is None:
            raise NotApplied("this system is not started, or closed: use `async with`; nothing was done")
        if self._is_unshared:
            _warn_unshared()
        return self._locks

    def get_lock(
        self, key: str | bytes, timeout: float | None = None, *, reentrant: bool = False
    ) -> Coroutine[Any, Any, KeyLock | None]:
        """See `DistributedSystem.get_lock`. The owner is the task that calls this, even if another task awaits the result."""
        return self._get_lock(key, timeout, _this_task(), reentrant=reentrant)

    async def _get_lock(
        self,
        key: str | bytes,
        timeout: float | None,  # noqa: ASYNC109 - the interface says so
        owner: object,
        *,
        reentrant: bool,
    ) -> KeyLock | None:
        self._check_loop()
        if reentrant and (again := self.locks.again(key, owner)) is not None:
            return again
        got = await self.locks.acquire(key, self.lock_timeout if timeout is None else timeout, owner)
        return got if isinstance(got, KeyLock) else None

    def release_lock(self, key: str | bytes | KeyLock) -> Coroutine[Any, Any, bool]:
        """See `DistributedSystem.release_lock`. Call it on the system's event loop, and with a key only in the lock's task."""
        return self._release_lock(key, _this_task())

    async def _release_lock(self, key: str | bytes | KeyLock, owner: object) -> bool:
        self._check_loop()
        lock = self.locks.take(key, owner)
        return False if lock is None else await self.locks.release(lock)

    def _check_loop(self) -> None:
        """Check that the caller runs on the event loop that started this system.

        Raises:
            UserError: the caller runs on another event loop.
        """
        if self._home is not None:
            self._home.check()
        if self._cell is not None:
            self._cell.check_owner()

    async def process_request(self, request: Any, timeout: float | None = None) -> RequestOutcome:  # noqa: ANN401, ASYNC109 - any object with type and key; the interface says so
        """See `DistributedSystem.process_request`."""
        is_write, key = check_request(request)
        deadline = RequestDeadline(timeout)
        if self._home is not None:
            self._home.check()
        if not is_write or self._owned:
            return await self._run(request, key, None, deadline)
        self._check_loop()
        locks = self.locks
        lock = await locks.acquire(key, deadline.at_most(self.lock_timeout), _this_task(), is_requests=True)
        if isinstance(lock, str):
            return RequestOutcome(handled=False, reason=lock)
        try:
            return await self._run(request, key, lock, deadline)
        finally:
            await locks.give_back(lock)

    async def _run(
        self,
        request: Any,  # noqa: ANN401
        key: str | bytes,
        lock: KeyLock | None,
        deadline: RequestDeadline,
    ) -> RequestOutcome:
        dispatcher = Dispatcher(self._nodes, key, lock, deadline, is_write=check_request(request)[0])
        while True:
            if self._locks is None and (self._owned or self._nodes.service is not None):
                # Its instances are not known, or no longer. The name of the service might be that of some host.
                raise NotApplied("this system is not started, or closed: use `async with`; nothing was done")
            with dispatcher.one() as attempt:
                handler = self._nodes.handler(attempt.lease)
                if handler is None:
                    self._check_loop()
                    await attempt.send(self._sender, request)
                else:
                    with _token_set(attempt.token):
                        result = handler(request)
                        attempt.value = await result if inspect.isawaitable(result) else result
            if dispatcher.outcome is not None:
                return dispatcher.outcome

    async def send(self, attempt: Attempt, request: Any) -> None:  # noqa: ANN401
        """Make one attempt over HTTP, for the blocking twin."""
        await attempt.send(self._sender, request)


class RequestDeadline:
    """The deadline of a whole request.

    Args:
        seconds: the time from now to the deadline; None is no deadline.

    Raises:
        BadArguments: the value is not a valid timeout.
    """

    __slots__ = ("_end", "seconds")

    def __init__(self, seconds: float | None) -> None:
        given = arguments.seconds_or_none(seconds, "a request's timeout")
        self.seconds = None if given is None else min(given, FOREVER_S)
        self._end = None if self.seconds is None else time.monotonic() + self.seconds

    @property
    def left(self) -> float | None:
        """The seconds that are left, or None without a deadline."""
        return None if self._end is None else max(0.0, self._end - time.monotonic())

    def at_most(self, seconds: float) -> float:
        """The given seconds, or fewer if the deadline is sooner."""
        left = self.left
        return seconds if left is None else min(seconds, left)


class Attempt:
    """One attempt at one node."""

    __slots__ = ("_connect", "_deadline", "is_write", "lease", "report", "token", "value")

    def __init__(
        self, lease: Lease, lock: KeyLock | None, deadline: RequestDeadline, *, is_write: bool, has_failed: bool
    ) -> None:
        self.lease = lease
        self._deadline = deadline
        self._connect = CONNECT_SOON_S if needs_short_connect_timeout(lease, has_failed=has_failed) else CONNECT_S
        self.token = None if lock is None else lock.fencing_token
        self.is_write = is_write
        self.value: Any = None
        self.report: Any = None

    async def send(self, sender: HttpSender, request: Any) -> None:  # noqa: ANN401
        """Send the request to the instance."""
        self.value, self.report = await sender.send(
            self.lease.endpoint.address,
            request,
            is_write=self.is_write,
            token=self.token,
            connect=self._connect,
            longest=self._deadline.left,
        )


_given_up: Final[weakref.WeakKeyDictionary[Exception, int]] = weakref.WeakKeyDictionary()
"""The errors with which requests have ended because they reached no node, and when: a program may raise one again."""


def _give_up(error: Exception) -> Exception:
    """Return the error, and note that no function has raised it to have its own request tried elsewhere."""
    _given_up[error] = time.monotonic_ns()
    return error


class Dispatcher:
    """The attempts of one request: picks the node, judges a failure, and decides whether to try again.

    If a node was not reached, it has not seen the request, and the next one is tried. If the connection to a node was lost,
    it may have applied the request: a read is tried elsewhere, a write is not. Errors of the node's own code go to the caller.
    """

    def __init__(
        self, nodes: Nodes, key: str | bytes, lock: KeyLock | None, deadline: RequestDeadline, *, is_write: bool
    ) -> None:
        self._is_write = is_write
        self._nodes = nodes
        self._deadline = deadline
        self._key = key_bytes(key)
        self._lock = lock
        self._tried: set[str] = set()
        self._lost = 0
        self._failure: Exception | None = None
        self.outcome: RequestOutcome | None = None

    @contextlib.contextmanager
    def one(self) -> Iterator[Attempt]:
        """Pick a node, let the `with` body run the request there, and judge the result. Afterwards read `outcome`.

        Raises:
            NodeLost: a node was lost during a write, or too many were lost during a read.
            NoEndpoint: there is no node.
            NodeUnreachable: no node could be reached.
            Exception: the node's own code raised it.
        """
        if self._deadline.left == 0:
            late = f"no node was tried within {self._deadline.seconds:g} s; the request was not applied"
            raise _give_up(self._failure or NodeUnreachable(late, Outcome.UNRELATED))
        try:
            lease = self._nodes.pick(self._key, self._tried)
        except NoEndpoint as none:
            raise _give_up(self._failure or none) from none
        attempt = Attempt(
            lease, self._lock, self._deadline, is_write=self._is_write, has_failed=self._failure is not None
        )
        began = now_micros()
        judged = Outcome.CANCELLED
        try:
            with self._own_errors():
                yield attempt
            judged = Outcome.SUCCESS
            self._handled(attempt)
        except NodeUnreachable as unreachable:
            judged = unreachable.outcome
            if judged is Outcome.UNRELATED:  # the reason is on this machine, so other nodes cannot be reached either
                _give_up(unreachable)
                raise
            self._failure = unreachable
            if self._lock is not None and not self._lock.is_held:
                self.outcome = RequestOutcome(handled=False, reason=LOST_BEFORE)
        except NodeLost as lost:
            # One request may eject only one node. If the next ones are lost as well, the request may be the cause.
            judged = lost.outcome if not self._lost else Outcome.UNRELATED
            self._lost += 1
            if self._is_write or self._lost >= ATTEMPTS_MAX:
                raise
            self._failure = lost
        except NodeError as answer:
            judged = outcome_of_status(answer.status)
            raise
        except Exception:
            judged = Outcome.ERROR if self._nodes.handler(lease) is not None else Outcome.UNRELATED
            raise
        finally:
            self._nodes.done(lease, judged, began, attempt.report)

    @contextlib.contextmanager
    def _own_errors(self) -> Iterator[None]:
        """Keep the end of a function's own request from passing for the end of this write: the function has run."""
        began = time.monotonic_ns()
        try:
            yield
        except (NodeUnreachable, NoEndpoint) as error:
            if not self._is_write or _given_up.get(error, 0) < began:
                raise
            raise NodeLost(
                f"the function has run, and its own request reached no node ({error}); the write "
                f"may have been applied in part",
                Outcome.ERROR,
            ) from error

    def _handled(self, attempt: Attempt) -> None:
        is_lost = self._lock is not None and not self._lock.is_held
        self.outcome = RequestOutcome(
            handled=True,
            value=attempt.value,
            node=self._nodes.node(attempt.lease),
            fencing_token=attempt.token,
            reason=LOST_MEANWHILE if is_lost else "",
        )


class DistributedSystem:
    """Locks on keys across machines, and requests that are balanced over nodes, with writes under these locks. Blocking.

    Thread-safe: any number of threads may share one system. The constructor starts it; `close` or the end of a `with` block
    ends it. All locks are kept in the cell.

    Args:
        nodes: functions of one request (in this process), URLs of instances, or the name of a registered service.
        cell: `host:port,...` of a cell or of a ZooKeeper ensemble; None is the one that `SYNOD_CELL` or the user's
            `client.toml` names, else a cell of one replica in this process, which is logged as a warning at the first lock.
            `local` asks for that in-process cell, without the warning.
        policy: the policy that picks a node: a name of `synod.balance.POLICY_NAMES`, or a function that makes a rule.
        lock_timeout: seconds that `get_lock` and a write wait for a lock.
        namespace: equal keys of different namespaces have different locks.
        request_timeout: seconds that a URL may take to answer. A read without a response is tried at up to two more nodes,
            each with this timeout.
        http: `httpx2` or `httpx`; None takes the one that is installed. Only URLs and services need it.
        seed: the seed of the policy's random choices.
        owned: `nodes` names a `synod.Service`, whose instances run the writes to a key one at a time. So this system takes
            no lock for a request, and `get_lock` is refused: it would exclude nothing there.

    Raises:
        UserError: the nodes, the policy or the addresses are not valid.
        NotApplied: no replica accepted the client; nothing was done.
    """

    def __init__(
        self,
        nodes: NodeChoice,
        cell: str | None = None,
        policy: PolicyChoice = "round_robin",
        lock_timeout: float = LOCK_TIMEOUT_S,
        *,
        namespace: str = NAMESPACE_DEFAULT,
        request_timeout: float = REQUEST_TIMEOUT_S,
        http: ModuleType | None = None,
        seed: int | None = None,
        owned: bool = False,
    ) -> None:
        if isinstance(cell, Cell | BlockingCell):
            raise UserError(
                "a blocking system makes its own client; nothing was started: give it the addresses of the cell"
            )
        self._twin = AsyncDistributedSystem(
            nodes,
            cell,
            policy,
            lock_timeout,
            namespace=namespace,
            request_timeout=request_timeout,
            http=http,
            seed=seed,
            owned=owned,
        )
        self.lock_timeout = self._twin.lock_timeout
        self._nodes = self._twin._nodes  # noqa: SLF001 - the twin
        self._loop = LoopThread()
        # If `close` is not called, the system is closed by garbage collection or at the end of the process.
        self._finalizer = weakref.finalize(self, _shut_down, self._loop, self._twin, owner=weakref.ref(self))
        threads.close_at_end(self, self._finalizer)
        try:
            self._loop.run(self._twin.start())
        except BaseException:
            self._finalizer()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        if threads.must_not_wait(kind):
            threading.Thread(target=self.close, name="synod-system-end").start()
        else:
            self.close()

    def close(self) -> None:
        """Release every lock, and disconnect from the cell. The second call does nothing."""
        self._finalizer()

    @property
    def _locks(self) -> Locks:
        """The locks of this system.

        Raises:
            NotApplied: the system is closed, or was made before a fork.
        """
        self._loop.home.check()
        if not self._finalizer.alive:
            threads.leave_at_end()
            raise NotApplied("this system is closed; nothing was done: make a new one")
        return self._twin.locks

    def get_lock(self, key: str | bytes, timeout: float | None = None, *, reentrant: bool = False) -> KeyLock | None:
        """Acquire the lock on a key.

        Args:
            key: any str or bytes.
            timeout: seconds to wait; None is `lock_timeout`, 0 tries once.
            reentrant: if this thread already holds the lock, acquire it once more. Each acquisition needs its own release.

        Returns:
            The lock, which has a `fencing_token`; or None if it was not acquired in time, and then nothing is held.
        """
        locks, owner = self._locks, _this_task()
        leave = partial(_leave, self._loop, asked=lambda: (locks, owner, ()))
        if reentrant and (again := locks.again(key, owner)) is not None:
            again.leave = again.leave or leave  # the lock of a request has none
            return again
        seconds = self.lock_timeout if timeout is None else timeout
        taking = _Taking(locks)
        try:
            got = self._loop.run(taking.take(key, seconds, owner), undo=taking.undo)
            if isinstance(got, KeyLock):
                got.leave = leave
                got.generators = threads.generators()
            return got if isinstance(got, KeyLock) else None
        except BaseException:
            self._loop.finish(taking.give_back)
            raise

    def release_lock(self, key: str | bytes | KeyLock) -> bool:
        """Release the lock on a key.

        Args:
            key: a key that this thread has locked in the same job or generator; or, from anywhere, the lock that `get_lock`
                returned.

        Returns:
            True if the lock was held; False if this thread did not acquire it, or has lost it.
        """
        return _release(self._loop, key, asked=lambda: (self._locks, _this_task(), threads.generators()))

    def process_request(self, request: Any, timeout: float | None = None) -> RequestOutcome:  # noqa: ANN401 - any object with type and key
        """Run a request on a node that the policy picks: a write under the lock on its key, a read without a lock.

        Handlers run in the calling thread, and get the token from `synod.service.fencing_token()`. If a node cannot be
        reached, and so cannot have applied the request, the next one is tried.

        Args:
            request: has `type`, "write" or "read", and `key`; for URLs also the attributes that `HttpSender` lists.
            timeout: seconds for the whole call: the lock, and every node that is tried. None leaves `lock_timeout` for
                the lock, and `request_timeout` for each node. A running function is not interrupted.

        Returns:
            An outcome: true if a node handled the request; false, with the reason, if the lock was not acquired.

        Raises:
            ValueError: the type is neither "write" nor "read".
            NodeLost: a node was lost during a write, which may or may not have been applied.
            NodeUnreachable, NoEndpoint: no node could be reached; the request was not applied.
            Exception: the handler itself raised it.
        """
        is_write, key = check_request(request)
        deadline = RequestDeadline(timeout)
        self._loop.home.check()
        if not is_write or self._twin._owned:  # noqa: SLF001 - the twin
            return self._run(request, key, None, deadline)
        locks = self._locks
        taking = _Taking(locks)
        try:
            waiting = taking.take(key, deadline.at_most(self.lock_timeout), _this_task(), is_requests=True)
            lock = self._loop.run(waiting, undo=taking.undo)
            if isinstance(lock, str):
                return RequestOutcome(handled=False, reason=lock)
            try:
                return self._run(request, key, lock, deadline)
            finally:
                with contextlib.suppress(NotApplied, OutcomeUnknown):  # the system was closed, which released the lock
                    self._loop.run(taking.give_back())
        except BaseException:
            self._loop.finish(taking.give_back)
            raise

    def _run(self, request: Any, key: str | bytes, lock: KeyLock | None, deadline: RequestDeadline) -> RequestOutcome:  # noqa: ANN401
        dispatcher = Dispatcher(self._nodes, key, lock, deadline, is_write=check_request(request)[0])
        while True:
            with dispatcher.one() as attempt:
                handler = self._nodes.handler(attempt.lease)
                if handler is None:
                    self._loop.run(self._twin.send(attempt, request))
                else:
                    with _token_set(attempt.token):
                        result = handler(request)
                        if inspect.iscoroutine(result):
                            result = self._loop.run(result)
                        attempt.value = result
            if dispatcher.outcome is not None:
                return dispatcher.outcome


def _service_name(nodes: NodeChoice) -> str:
    """Return the name of a service whose instances own keys.

    Raises:
        UserError: the nodes are something else.
    """
    if not isinstance(nodes, str) or "/" in nodes:
        raise UserError("owned=True needs the name of a synod.Service as `nodes`; nothing was started")
    return nodes


_Asked = tuple[Locks, object, tuple[FrameType, ...]]


def _release(
    loop: LoopThread, key: str | bytes | KeyLock, due: list[object] | None = None, *, asked: Callable[[], _Asked]
) -> bool:
    """Release a lock for a thread, even if a signal handler raises during the release.

    Args:
        loop: the system's event loop.
        key: see `DistributedSystem.release_lock`.
        due: see `Locks.take`.
        asked: returns the locks of the system, and the owner and the generators that call.
    """
    releasing: _Releasing | None = None
    try:
        releasing = _Releasing(key, due, *asked())
        return loop.run(releasing.release())
    except SynodError:
        raise
    except BaseException:  # perhaps before the release was started
        releasing = releasing or _Releasing(key, due, *asked())
        loop.finish(releasing.release)
        raise


def _leave(loop: LoopThread, lock: KeyLock, due: list[object], *, asked: Callable[[], _Asked]) -> None:
    """Release a lock at the end of its `with` block; see `_release`."""
    if loop.is_current:  # garbage collection closes a forgotten generator in this thread, which cannot wait for itself
        loop.finish(_Releasing(lock, due, *asked()).release)
    else:
        _release(loop, lock, due, asked=asked)


class _Releasing:
    """Releases a lock for a thread exactly once, even if a signal handler raises during the release."""

    def __init__(
        self,
        key: str | bytes | KeyLock,
        due: list[object] | None,
        locks: Locks,
        owner: object,
        generators: tuple[FrameType, ...],
    ) -> None:
        self._locks = locks
        self._key = key
        self._due = due
        self._owner = owner
        self._generators = generators
        self._is_begun = False

    async def release(self) -> bool:
        """See `DistributedSystem.release_lock`."""
        if self._is_begun:
            return False
        self._is_begun = True
        lock = self._locks.take(self._key, self._owner, self._generators, due=self._due)
        return False if lock is None else await self._locks.release(lock)


class _Taking:
    """Acquires a lock for a thread, and releases it if a signal handler raises at any step."""

    def __init__(self, locks: Locks) -> None:
        self._locks = locks
        self._got: KeyLock | None = None

    async def take(
        self, key: str | bytes, seconds: float, owner: object, *, is_requests: bool = False
    ) -> KeyLock | str:
        """See `Locks.acquire`."""
        got = await self._locks.acquire(key, seconds, owner, is_requests=is_requests)
        self._got = got if isinstance(got, KeyLock) else None
        return got

    async def give_back(self) -> None:
        """Release the lock, if it is held."""
        got, self._got = self._got, None
        if got is not None:
            await self._locks.give_back(got)

    async def undo(self, _: object) -> None:
        """Release a lock that was acquired at the moment of the interrupt."""
        await self.give_back()


def _this_task() -> object:
    """The owner of new locks: the calling task, or without an event loop the job that the calling thread runs."""
    with contextlib.suppress(RuntimeError):
        if (task := asyncio.current_task()) is not None:
            return task
    return threads.this_caller()


def _shut_down(
    loop: LoopThread,
    twin: AsyncDistributedSystem,
    *,
    owner: weakref.ref[DistributedSystem],
) -> None:
    """Close a system. Also called by garbage collection, in any thread, and at the end of the process."""
    if not loop.home.is_here:  # the system and its threads belong to the parent process
        return
    # Garbage collection may run in the thread that must end, or in that of the cell, whose answers `stop` needs.
    if loop.is_current or (owner() is None and threads.runs_event_loop()):
        ending = partial(_shut_down, loop, twin, owner=owner)
        threading.Thread(target=ending, name="synod-system-end").start()
        return
    loop.stop(twin.close())


@contextlib.contextmanager
def _token_set(token: int | None) -> Iterator[None]:
    before = _token.set((token, run_if_any()))
    try:
        yield
    finally:
        _token.reset(before)
