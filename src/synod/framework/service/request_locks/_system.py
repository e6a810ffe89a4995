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
    """Inside a handler, the token of the lock or run that this write runs under; None in a read.

    Pass it to every store that the handler writes to. The store must refuse a token lower than the highest it has seen.
    """
    run = run_if_any()
    token, outer_run = _token.get()
    return token if run is None or run is outer_run else run.token  # the innermost of the two counts


@cache  # once for each process
def _warn_unshared() -> None:
    _log.warning(
        "no cell is named, so the locks of DistributedSystem exclude only callers in this process, and updates are lost if "
        "the program runs in several processes: set SYNOD_CELL or the argument `cell` to a cell that they share, or to "
        "`local` if there is only one process"
    )


class AsyncDistributedSystem:
    """The asyncio version of `DistributedSystem`, with the same arguments and awaitable methods.

    Handlers may be coroutine functions. A sync function runs on the event loop and must not block. `cell` may also be a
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
        """Connect to the cell, and find the instances of the service.

        Raises:
            NotApplied: no replica accepted the client; nothing was done.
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
        """Release every lock, and disconnect from the cell. Does nothing the second time, or in a forked child."""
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
                f"the instances of {self._owned} run the writes to a key one at a time, and a lock here would not exclude them; "
                "nothing was locked: do what belongs together in one request"
            )
        if self._fork_guard is not None:
            self._fork_guard.check()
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
        if self._fork_guard is not None:
            self._fork_guard.check()
        if self._cell is not None:
            self._cell.check_owner()

    async def process_request(self, request: Any, timeout: float | None = None) -> RequestOutcome:  # noqa: ANN401, ASYNC109 - any object with type and key; the interface says so
        """See `DistributedSystem.process_request`."""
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


class DistributedSystem:
    """A blocking API that locks keys across machines, and balances requests over nodes. Writes run under their key's lock.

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
        request_timeout: seconds that a URL may take to respond. A read without a response is tried at up to two more nodes,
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
