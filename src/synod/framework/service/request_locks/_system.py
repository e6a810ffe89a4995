"""`DistributedSystem` and `AsyncDistributedSystem`: locks on keys, and requests that are balanced over nodes.

`process_request` acquires the key's lock for a write (`_locks`), tries nodes until one handles the request
(`_dispatch`), and releases the lock. Start with `AsyncDistributedSystem.process_request`. The blocking class wraps an
asyncio system, its *twin*: it runs handlers in the calling thread, and everything else on a background event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from functools import cache, partial
from types import FrameType, ModuleType, TracebackType
from typing import Any, Final, Self

from synod.base import NotApplied, OutcomeUnknown, SynodError, UserError
from synod.client import BlockingCell, Cell, ForkGuard, arguments, connect_or_local, is_cell_named, threads, waiting
from synod.framework.service.transport import Discovery, PolicyChoice, Transport
from synod.framework.shards import Run, run_if_any

from ._dispatch import Attempt, Dispatcher, RequestDeadline, RequestOutcome
from ._lock_paths import NAMESPACE_DEFAULT
from ._locks import KeyLock, Locks
from ._loop_thread import SystemLoop
from ._nodes import NodeChoice, Nodes, check_request
from ._sender import REQUEST_TIMEOUT_S, HttpSender

_log = logging.getLogger("synod.service._system")

LOCK_TIMEOUT_S: Final = 10.0

_token: ContextVar[tuple[int | None, Run | None]] = ContextVar("synod_fencing_token", default=(None, None))
"""The token of a system's handler, and the run that has called that system."""


def fencing_token() -> int | None:
    """Return the fencing token of the write that is being handled.

    Call it inside a node function of a `DistributedSystem`, or inside a handler of a `synod.Service`. Pass the token to
    every database that the handler writes to. The database must reject a token lower than the highest it has seen.

    Returns:
        The token, or `None` in a read and outside a handler.
    """
    run = run_if_any()
    token, outer_run = _token.get()
    return token if run is None or run is outer_run else run.token  # the innermost of the two counts


@cache  # once for each process
def _warn_unshared() -> None:
    _log.warning(
        "no cell is configured, so the locks of DistributedSystem only work within this process. If the application "
        "runs in several processes, updates can be lost. Set SYNOD_CELL or the `cell` argument to a shared cell, or to "
        "`local` if there is only one process."
    )


class AsyncDistributedSystem:
    """Lock keys across machines and balance requests over nodes, from asyncio code.

    This is the asyncio version of `DistributedSystem`. Start it with `async with`, or call `start` and `close`. Use it
    only on the event loop that started it.

    Args:
        nodes: Where requests go: a list of functions or URLs, or the name of a registered service. A function takes
            one request, and may be a coroutine function. A sync function runs on the event loop and must not block.
        cell: The cell that stores the locks: addresses as `"host:port,..."`, or a started `synod.Cell`, which the
            system uses but does not close. `"local"` starts an in-process cell. By default, the system uses the cell
            from `SYNOD_CELL` or your `client.toml`. If there is none, it falls back to an in-process cell and logs a
            warning at the first lock. The locks of an in-process cell do not exclude other processes.
        policy: The load balancing policy: a name from `synod.balance.POLICY_NAMES`, or a function that returns a
            `synod.balance.Rule`. The default is round robin.
        lock_timeout: How long `get_lock` and a write wait for a lock, in seconds. The default is 10.
        namespace: A prefix for the keys. The same key in two namespaces has two independent locks. The default is
            `"default"`.
        request_timeout: How long an HTTP node may take to respond, in seconds. The default is 10.
        http: The HTTP library, the module `httpx2` or `httpx`. By default, whichever is installed.
        seed: A seed for the policy's random choices, for repeatable tests.
        owned: Set this if `nodes` is the name of a `synod.Service`. That service already serializes the writes to each
            key, so the system takes no lock for a request, and `get_lock` raises `UserError`.

    Raises:
        UserError: `nodes`, `policy` or a timeout is not valid.

    Example:
        ```python
        from synod.service import AsyncDistributedSystem, Request


        async def reserve(request):
            return f"reserved {request.key}"


        async with AsyncDistributedSystem([reserve], cell="local") as system:
            outcome = await system.process_request(Request("write", "sku-17"))
            print(outcome.value)  # reserved sku-17
        ```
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
        self._fork_guard: ForkGuard | None = None
        self._started: asyncio.Event | None = None  # while `start` is in progress
        self._closed: asyncio.Event | None = None  # while `close` is in progress

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def start(self) -> None:
        """Connect to the cell and, if `nodes` is a service name, discover its instances. `async with` calls this.

        Raises:
            NotApplied: No replica of the cell accepted the connection.
        """
        # Another task may be starting it, and the caller of `close` may have been cancelled.
        while (change := self._started or self._closed) is not None:
            if self._fork_guard is not None:
                self._fork_guard.check()
            await change.wait()
        if self._fork_guard is not None:
            self._fork_guard.check()
            return
        self._fork_guard = ForkGuard("this system")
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
        """Release all locks and disconnect from the cell. A second call, or a call in a forked child, does nothing."""
        fork_guard, self._fork_guard = self._fork_guard, None
        if fork_guard is None or fork_guard.is_forked_child:
            self._fork_guard = fork_guard
            return
        discovery, self._discovery = self._discovery, None
        locks, self._locks = self._locks, None
        closed = self._closed = asyncio.Event()
        await waiting.shielded(self._close(discovery, locks, closed))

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
                f"locks are not available with owned=True, because they would not block the writes of {self._owned}. "
                "Put operations that belong together into one request."
            )
        if self._fork_guard is not None:
            self._fork_guard.check()
        if self._locks is None:
            raise NotApplied("this system is not started, or is closed. Use it inside `async with`.")
        if self._is_unshared:
            _warn_unshared()
        return self._locks

    def get_lock(
        self, key: str | bytes, timeout: float | None = None, *, reentrant: bool = False
    ) -> Coroutine[Any, Any, KeyLock | None]:
        """Acquire the lock on a key. Await the result.

        The lock belongs to the task that calls this method, even if another task awaits the result. Release it with
        `release_lock`, or write `async with await system.get_lock(key) as lock:`.

        Args:
            key: The key to lock. A string and its UTF-8 bytes are the same key.
            timeout: How long to wait, in seconds. The default is the system's `lock_timeout`; 0 tries once.
            reentrant: If this task already holds the lock, acquire it again. Each acquisition needs its own release.
                Without this option, such a call logs a warning and returns `None` immediately.

        Returns:
            The lock, or `None` if it was not acquired in time.

        Raises:
            NotApplied: The system is not started, or is closed.
            UserError: The system has `owned=True`, or belongs to another event loop or process.
        """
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
        """Release a lock. Await the result.

        Args:
            key: A key that this task has locked, or the `KeyLock` that `get_lock` returned. Any task on the system's
                event loop can release a `KeyLock`.

        Returns:
            `True` if the lock was held. `False` if this task did not acquire the lock, or has lost it.

        Raises:
            UserError: The system belongs to another event loop or process.
        """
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
        if self._fork_guard is not None:
            self._fork_guard.check()
        if self._cell is not None:
            self._cell.check_owner()

    async def process_request(self, request: Any, timeout: float | None = None) -> RequestOutcome:  # noqa: ANN401, ASYNC109 - any object with type and key; the interface says so
        """Send a request to a node. A write runs under the lock on its key; a read takes no lock.

        If a node cannot be reached, the next node is tried. A node function can call `fencing_token()` to get the
        lock's token. The function is not interrupted if the lock is lost while it runs.

        Args:
            request: A `Request`, or any object with the attributes `type` (`"write"` or `"read"`) and `key`.
            timeout: A limit in seconds for the whole call, including the wait for the lock and all retries. It does
                not interrupt a running function. By default, only `lock_timeout` and `request_timeout` apply.

        Returns:
            An outcome that is true if a node handled the request. It is false if the lock was not acquired. A true
            outcome with a nonempty `reason` means that the lock was lost while the node ran.

        Raises:
            ValueError: The request's type is neither `"write"` nor `"read"`.
            NodeUnreachable: No node could be reached. The request was not applied.
            NoEndpoint: The service has no registered instance. The request was not applied.
            NodeRefused: An HTTP node rejected the request. The request was not applied.
            NodeFailed: An HTTP node responded with a server error. A write may have been applied.
            NodeLost: An HTTP node did not respond. A write may have been applied.
            Exception: Whatever the node function raised.
        """
        is_write, key = check_request(request)
        deadline = RequestDeadline(timeout)
        if self._fork_guard is not None:
            self._fork_guard.check()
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
            await locks.force_release(lock)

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
                raise NotApplied("this system is not started, or is closed. Use it inside `async with`.")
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


class DistributedSystem:
    """Lock keys across machines, and balance requests over nodes.

    `process_request` sends each request to one of the nodes. Writes to the same key run one at a time, because each
    write holds the key's lock in the cell. `get_lock` and `release_lock` give you the same locks directly.

    The methods block, and any number of threads can share one system. The constructor connects to the cell. Call
    `close`, or use a `with` block, to disconnect. In asyncio code, use `AsyncDistributedSystem`.

    Args:
        nodes: Where requests go: a list of functions or URLs, or the name of a registered service. A function takes
            one request and runs in this process. Nodes in a list have equal weights; only a `Registration` sets one.
        cell: The addresses of the cell or ZooKeeper ensemble that stores the locks, as `"host:port,..."`. `"local"`
            starts an in-process cell. By default, the system uses the cell from `SYNOD_CELL` or your `client.toml`. If
            there is none, it falls back to an in-process cell and logs a warning at the first lock. The locks of an
            in-process cell do not exclude other processes.
        policy: The load balancing policy: a name from `synod.balance.POLICY_NAMES`, or a function that returns a
            `synod.balance.Rule`. The default is round robin.
        lock_timeout: How long `get_lock` and a write wait for a lock, in seconds. The default is 10.
        namespace: A prefix for the keys. The same key in two namespaces has two independent locks. The default is
            `"default"`.
        request_timeout: How long an HTTP node may take to respond, in seconds. The default is 10. A read that gets no
            response is retried on up to two more nodes, each with this timeout.
        http: The HTTP library, the module `httpx2` or `httpx`. By default, whichever is installed. A system whose nodes
            are all functions needs neither.
        seed: A seed for the policy's random choices, for repeatable tests.
        owned: Set this if `nodes` is the name of a `synod.Service`. That service already serializes the writes to each
            key, so the system takes no lock for a request, and `get_lock` raises `UserError`.

    Raises:
        UserError: `nodes`, `policy`, `cell` or a timeout is not valid.
        NotApplied: No replica of the cell accepted the connection.

    Example:
        ```python
        from synod import DistributedSystem, Request

        stock = {"sku-17": 5}


        def reserve(request):
            stock[request.key] -= request.value
            return stock[request.key]


        with DistributedSystem([reserve], cell="local") as system:
            print(system.process_request(Request("write", "sku-17", 2)).value)  # 3
        ```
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
                "DistributedSystem creates its own client. Pass the addresses of the cell instead of a client."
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
        self._loop = SystemLoop()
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
        """Release all locks and disconnect from the cell. A second call does nothing."""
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
            raise NotApplied("this system is closed. Create a new one.")
        return self._twin.locks

    def get_lock(self, key: str | bytes, timeout: float | None = None, *, reentrant: bool = False) -> KeyLock | None:
        """Acquire the lock on a key.

        This is the lock that `process_request` takes for a write. Release it with `release_lock`, or use it in a `with`
        block. Check the result first, because `with None` raises `TypeError`.

        Args:
            key: The key to lock. A string and its UTF-8 bytes are the same key.
            timeout: How long to wait, in seconds. The default is the system's `lock_timeout`; 0 tries once. The call
                returns at most half a second late, even if the cell does not respond.
            reentrant: If this thread already holds the lock, acquire it again. Each acquisition needs its own release.
                Without this option, such a call logs a warning and returns `None` immediately.

        Returns:
            The lock, which has a `fencing_token`, or `None` if it was not acquired in time.

        Raises:
            NotApplied: The system is closed.
            UserError: The system has `owned=True`, or was created before a fork.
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
        """Release a lock.

        Args:
            key: A key that this thread has locked, or the `KeyLock` that `get_lock` returned. Any thread can release a
                `KeyLock`. In a thread pool, only the job or generator that locked a key can release it by key.

        Returns:
            `True` if the lock was held. `False` if the caller did not acquire the lock, or has lost it.

        Raises:
            NotApplied: The system is closed.
        """
        return _release(self._loop, key, asked=lambda: (self._locks, _this_task(), threads.generators()))

    def process_request(self, request: Any, timeout: float | None = None) -> RequestOutcome:  # noqa: ANN401 - any object with type and key
        """Send a request to a node. A write runs under the lock on its key; a read takes no lock.

        If a node cannot be reached, the next node is tried. A node function runs in the calling thread, and can call
        `fencing_token()` to get the lock's token. The function is not interrupted if the lock is lost while it runs.

        Args:
            request: A `Request`, or any object with the attributes `type` (`"write"` or `"read"`) and `key`.
            timeout: A limit in seconds for the whole call, including the wait for the lock and all retries. It does
                not interrupt a running function. By default, only `lock_timeout` and `request_timeout` apply.

        Returns:
            An outcome that is true if a node handled the request. It is false if the lock was not acquired. A true
            outcome with a nonempty `reason` means that the lock was lost while the node ran.

        Raises:
            ValueError: The request's type is neither `"write"` nor `"read"`.
            NodeUnreachable: No node could be reached. The request was not applied.
            NoEndpoint: The service has no registered instance. The request was not applied.
            NodeRefused: An HTTP node rejected the request. The request was not applied.
            NodeFailed: An HTTP node responded with a server error. A write may have been applied.
            NodeLost: An HTTP node did not respond. A write may have been applied.
            Exception: Whatever the node function raised.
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
        raise UserError("owned=True needs the name of a synod.Service as `nodes`")
    return nodes


_Asked = tuple[Locks, object, tuple[FrameType, ...]]


def _release(
    loop: SystemLoop, key: str | bytes | KeyLock, due: list[object] | None = None, *, asked: Callable[[], _Asked]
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


def _leave(loop: SystemLoop, lock: KeyLock, due: list[object], *, asked: Callable[[], _Asked]) -> None:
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
            await self._locks.force_release(got)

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
    loop: SystemLoop,
    twin: AsyncDistributedSystem,
    *,
    owner: weakref.ref[DistributedSystem],
) -> None:
    """Close a system. Also called by garbage collection, in any thread, and at the end of the process."""
    if loop.home.is_forked_child:  # the system and its threads belong to the parent process
        return
    # Garbage collection may run in the thread that must end, or in the cell's thread, whose responses `stop` needs.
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
