"""`DistributedSystem` and `AsyncDistributedSystem`: locks on keys, and requests that are balanced over nodes.

`process_request` acquires the key's lock for a write (`_locks`), tries nodes until one handles the request
(`_dispatch`), saves the key's state if the system has any (`_system_state`), and releases the lock. Start with
`AsyncDistributedSystem.process_request`. The blocking class wraps an asyncio system, its *twin*: it runs handlers in the
calling thread, and everything else on a background event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import logging
import os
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
from synod.framework.state import Store, open_store, options_of
from synod.framework.state import state as current_state

from ._dispatch import LOST_BEFORE, Attempt, Dispatcher, RequestDeadline, RequestOutcome
from ._lock_paths import NAMESPACE_DEFAULT, Key, key_name
from ._locks import KeyLock, Locks
from ._loop_thread import SystemLoop
from ._node_list import NodeChoice, refuse_machines
from ._nodes import Node, Nodes, check_request
from ._own_cell import OwnCell
from ._sender import REQUEST_TIMEOUT_S, HttpSender
from ._system_state import RequestState, state_key
from ._values import store_value, value_in

_log = logging.getLogger("synod.service._system")

LOCK_TIMEOUT_S: Final = 10.0

_NOT_STARTED: Final = "this system is not started, or is closed. Use it inside `async with`."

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
        nodes: Where requests go: a list of names, a list of functions or URLs, a dict from such nodes to weights, or
            the name of a registered service; see `DistributedSystem`. A function takes one request, and may be a
            coroutine function. A sync function runs on the event loop and must not block.
        cell: The cell that stores the locks: addresses as `"host:port,..."`, or a started `synod.Cell`, which the
            system uses but does not close. `"local"` starts an in-process cell. By default, the system uses the cell
            from `SYNOD_CELL` or your `client.toml`. If there is none, named nodes form a cell inside this process.
            Other nodes fall back to an in-process cell, with a warning at the first lock. The locks of an in-process
            cell do not exclude other processes.
        policy: The load balancing policy: a name from `synod.balance.POLICY_NAMES`, or a function that returns a
            `synod.balance.Rule`. The default is round robin, which is weighted if `nodes` is a dict.
        lock_timeout: How long `get_lock` and a write wait for a lock, in seconds. The default is 10.
        namespace: A prefix for the keys. The same key in two namespaces has two independent locks. The default is
            `"default"`.
        request_timeout: How long an HTTP node may take to respond, in seconds. The default is 10.
        http: The HTTP library, the module `httpx2` or `httpx`. By default, whichever is installed.
        seed: A seed for the policy's random choices, for repeatable tests.
        owned: Set this if `nodes` is the name of a `synod.Service`. That service already serializes the writes to each
            key, so the system takes no lock for a request, and `get_lock` raises `UserError`.
        data_dir: A directory in which named nodes keep their data, so that it survives a restart of the program. By
            default, they keep it in memory. Only one process at a time can use the directory.
        state: `True` gives node functions `synod.state()`, a dict for each key that is stored in the cell. The URL of a
            PostgreSQL database stores it there instead. A write's changes are saved before `process_request` returns.
        state_ttl_s: Delete a key's state or value this many seconds after its last change. By default, it is kept.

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
        policy: PolicyChoice | None = None,
        lock_timeout: float = LOCK_TIMEOUT_S,
        *,
        namespace: str = NAMESPACE_DEFAULT,
        request_timeout: float = REQUEST_TIMEOUT_S,
        http: ModuleType | None = None,
        seed: int | None = None,
        owned: bool = False,
        data_dir: str | os.PathLike[str] | None = None,
        state: bool | str = False,
        state_ttl_s: float | None = None,
    ) -> None:
        self.lock_timeout = arguments.seconds(lock_timeout, "a lock's timeout")
        arguments.seconds_or_none(request_timeout, "a request's timeout")
        self._owned = _service_name(nodes) if owned else None
        self._nodes = Nodes(f"http://{self._owned}" if self._owned else nodes, policy, seed=seed)
        self._sender = HttpSender(http, request_timeout)
        self._make_transport = partial(
            Transport, service=self._owned, policy=policy or "round_robin", http=http, seed=seed
        )
        self._state_options = options_of(True if self._nodes.names and state is False else state, state_ttl_s)
        self._data_dir = _checked_data_dir(data_dir)
        _check_storage(self._nodes, cell, state=state, data_dir=self._data_dir)
        self._store: Store | None = None
        self._own: OwnCell | None = None  # the replicas of named nodes, unless a cell is configured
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
        state_name = f"system:{key_name(self._namespace)}"
        if self._nodes.names and not _has_cell(given):
            own = self._own = OwnCell(self._nodes.names, self._data_dir, state_name)
            self._nodes.stopped = lambda: own.stopped
            cell = self._cell = own.client
            await own.open()
        elif given is None or isinstance(given, str) or not hasattr(given, "submit"):
            hosts: Any = given  # `connect` raises for a value that is not an address
            cell = self._cell = connect_or_local(hosts)
            self._is_unshared = not is_cell_named(hosts)
            await cell.start()
        else:  # a client, or the result of `synod.local()`
            cell = self._cell = given
        if self._owned:
            self._sender.transport = self._make_transport(cell)
        if self._state_options is not None:
            self._store = await open_store(self._state_options, cell, state_name)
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
                store, self._store = self._store, None
                if store is not None:
                    await store.close()
            finally:
                await self._close_cell()
        finally:
            self._closed = None
            closed.set()

    async def _close_cell(self) -> None:
        cell, self._cell = self._cell, None
        own, self._own = self._own, None
        if own is not None:
            await own.close()
        elif cell is not None and cell is not self._given:
            await cell.close()

    @property
    def nodes(self) -> list[Node]:
        """Each node with its state, its weight and its number of requests, at this moment."""
        return self._nodes.shown()

    async def stop_node(self, name: str) -> None:
        """Stop the replica of a named node, as if it had crashed. The node keeps its data for `start_node`.

        Requests succeed for as long as a majority of the nodes runs. Stopping a stopped node does nothing.

        Args:
            name: One of the names in `nodes`.

        Raises:
            UserError: There is no such node, or the nodes are not replicas inside this process.
        """
        await self._own_cell().stop(name)

    async def start_node(self, name: str) -> None:
        """Start a stopped node. If a majority of the nodes runs, wait until the node has caught up with the others.

        Args:
            name: One of the names in `nodes`.

        Raises:
            UserError: There is no such node, or the nodes are not replicas inside this process.
        """
        await self._own_cell().start(name)

    def _own_cell(self) -> OwnCell:
        self._check_loop()
        if self._locks is None:
            raise NotApplied(_NOT_STARTED)
        if self._own is None:
            raise UserError(
                "only named nodes that run inside this process can be stopped and started. Pass names as `nodes`, "
                "without the `cell` argument, SYNOD_CELL or a client.toml."
            )
        return self._own

    def _check_majority(self) -> None:
        if (own := self._own) is not None:
            own.check_majority()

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
            raise NotApplied(_NOT_STARTED)
        if self._is_unshared:
            _warn_unshared()
        return self._locks

    def get_lock(
        self, key: Key, timeout: float | None = None, *, reentrant: bool = False
    ) -> Coroutine[Any, Any, KeyLock | None]:
        """Acquire the lock on a key. Await the result.

        The lock belongs to the task that calls this method, even if another task awaits the result. Release it with
        `release_lock`, or write `async with await system.get_lock(key) as lock:`.

        Args:
            key: A string, bytes or an integer; `"17"`, `b"17"` and `17` are the same key.
            timeout: How long to wait, in seconds. The default is the system's `lock_timeout`; 0 tries once.
            reentrant: If this task already holds the lock, acquire it again. Each acquisition needs its own release.
                Without this option, such a call logs a warning and returns `None` immediately.

        Returns:
            The lock, or `None` if it was not acquired in time.

        Raises:
            NotApplied: The system is not started, or is closed, or a majority of its named nodes is stopped.
            UserError: The system has `owned=True`, or belongs to another event loop or process.
        """
        return self._get_lock(key, timeout, _this_task(), reentrant=reentrant)

    async def _get_lock(
        self,
        key: Key,
        timeout: float | None,  # noqa: ASYNC109 - the interface says so
        owner: object,
        *,
        reentrant: bool,
    ) -> KeyLock | None:
        self._check_loop()
        if reentrant and (again := self.locks.again(key, owner)) is not None:
            return again
        self._check_majority()
        got = await self.locks.acquire(key, self.lock_timeout if timeout is None else timeout, owner)
        return got if isinstance(got, KeyLock) else None

    def release_lock(self, key: Key | KeyLock) -> Coroutine[Any, Any, bool]:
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

    async def _release_lock(self, key: Key | KeyLock, owner: object) -> bool:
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

        If the caller has locked the key with `get_lock`, the write runs under that lock, which stays held.

        If a node cannot be reached, the next node is tried. A node function can call `fencing_token()` to get the
        lock's token. The function is not interrupted if the lock is lost while it runs.

        Args:
            request: A `Request`, or any object with the attributes `type` (`"write"` or `"read"`) and `key`.
            timeout: A limit in seconds for the whole call, including the wait for the lock and all retries. It does
                not interrupt a running function. By default, only `lock_timeout` and `request_timeout` apply.

        Returns:
            An outcome that is true if a node handled the request. It is false if the lock was not acquired, or if
            the state was not saved because the lock was lost. `lock_lost` says whether the lock was lost.

        Raises:
            ValueError: The request's type is neither `"write"` nor `"read"`.
            UserError: The value or state is too large or is not JSON, or a read changed the state. Nothing was saved.
            NotApplied: The state could not be read or saved, as without a majority of the nodes. Nothing was saved.
            OutcomeUnknown: The cell did not confirm the write in time. It may have been saved.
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
        self._check_majority()
        if not is_write or key is None or self._owned:
            return await self._run(request, key, None, deadline)
        self._check_loop()
        locks = self.locks
        if (held := locks.lendable(key, _this_task())) is not None:
            with _lent(held):
                return await self._run(request, key, held, deadline) if held.is_held else _reported(_LOST_BEFORE, held)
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
        key: Key | None,
        lock: KeyLock | None,
        deadline: RequestDeadline,
    ) -> RequestOutcome:
        state = RequestState()
        if self._state_options is not None:
            await self._load(state, key, lock, deadline)
        dispatcher = Dispatcher(self._nodes, key, lock, deadline, is_write=check_request(request)[0])
        while True:
            if self._locks is None and (self._owned or self._nodes.service is not None):
                # Its instances are not known, or no longer. The name of the service might be that of some host.
                raise NotApplied(_NOT_STARTED)
            with dispatcher.one() as attempt, state.for_attempt():
                handler = self._nodes.handler(attempt.lease)
                if self._nodes.names:
                    attempt.value = await self._serve(attempt, request, key, deadline)
                elif handler is None:
                    self._check_loop()
                    await attempt.send(self._sender, request)
                else:
                    with _token_set(attempt.token):
                        result = handler(request)
                        attempt.value = await result if inspect.isawaitable(result) else result
            if dispatcher.outcome is not None:
                return await self._finish(dispatcher.outcome, state, lock)

    async def _load(
        self, state: RequestState, key: Key | None, lock: KeyLock | None, deadline: RequestDeadline
    ) -> None:
        """Load a request's state, unless it has no key or the replica of a named node will read it."""
        self._check_loop()
        if self._store is None:
            raise NotApplied(_NOT_STARTED)
        if key is not None and (lock is not None or self._own is None):
            await state.load(self._store, key, lock, deadline)

    async def _serve(self, attempt: Attempt, request: object, key: Key | None, deadline: RequestDeadline) -> object:
        """Handle a request as a named node: a write replaces the key's value, and both kinds return it."""
        if key is None:
            return None
        if attempt.is_write:
            stored = current_state()
            store_value(stored, state_key(key), request)
        elif self._own is None:
            stored = current_state()
        else:
            stored = json.loads(await self._own.read(attempt.lease.endpoint.address, state_key(key), deadline.left))
        return value_in(stored)

    async def _finish(self, outcome: RequestOutcome, state: RequestState, lock: KeyLock | None) -> RequestOutcome:
        """Save the state of a handled write, and report a lost lock."""
        if outcome and state.current is not None:
            if lock is None:
                state.current.check_unchanged()
            elif self._cell is None:
                raise NotApplied("this system was closed while the node ran. Nothing was saved.")
            else:
                outcome = await state.save(outcome, lock, self._cell)
        return _reported(outcome, lock)

    async def send(self, attempt: Attempt, request: Any) -> None:  # noqa: ANN401
        """Make one attempt over HTTP, for the blocking twin."""
        await attempt.send(self._sender, request)


class DistributedSystem:
    """Replicate writes, lock keys, and balance requests over nodes.

    `process_request` sends each request to one of the nodes. Writes to the same key run one at a time, because each
    write holds the key's lock in the cell. `get_lock` and `release_lock` give you the same locks directly. If the nodes
    are names, a majority of them votes on each write, and every node applies the write to its own copy.

    The methods block, and any number of threads can share one system. The constructor connects to the cell. Call
    `close`, or use a `with` block, to disconnect. In asyncio code, use `AsyncDistributedSystem`.

    Args:
        nodes: Where requests go: a list of names, a list of functions or URLs, a dict from such nodes to weights, or
            the name of a registered service. Named nodes store the value of each write, and return it for a read.
            Unless a cell is configured, each is a replica inside this process. A function takes one request and runs
            in this process.
        cell: The addresses of the cell or ZooKeeper ensemble that stores the locks, as `"host:port,..."`. `"local"`
            starts an in-process cell. By default, the system uses the cell from `SYNOD_CELL` or your `client.toml`. If
            there is none, named nodes form a cell inside this process. Other nodes fall back to an in-process cell,
            with a warning at the first lock. The locks of an in-process cell do not exclude other processes.
        policy: The load balancing policy: a name from `synod.balance.POLICY_NAMES`, or a function that returns a
            `synod.balance.Rule`. The default is round robin, which is weighted if `nodes` is a dict.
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
        data_dir: A directory in which named nodes keep their data, so that it survives a restart of the program. By
            default, they keep it in memory. Only one process at a time can use the directory.
        state: `True` gives node functions `synod.state()`, a dict for each key that is stored in the cell. The URL of a
            PostgreSQL database stores it there instead. A write's changes are saved before `process_request` returns.
        state_ttl_s: Delete a key's state or value this many seconds after its last change. By default, it is kept.

    Raises:
        UserError: `nodes`, `policy`, `cell` or a timeout is not valid.
        NotApplied: No replica of the cell accepted the connection.

    Example:
        ```python
        from synod import DistributedSystem, Request

        with DistributedSystem(["node1", "node2", "node3"]) as system:
            system.process_request(Request("write", "sku-17", 5))
            print(system.process_request(Request("read", "sku-17")).value)  # 5
        ```
    """

    def __init__(
        self,
        nodes: NodeChoice,
        cell: str | None = None,
        policy: PolicyChoice | None = None,
        lock_timeout: float = LOCK_TIMEOUT_S,
        *,
        namespace: str = NAMESPACE_DEFAULT,
        request_timeout: float = REQUEST_TIMEOUT_S,
        http: ModuleType | None = None,
        seed: int | None = None,
        owned: bool = False,
        data_dir: str | os.PathLike[str] | None = None,
        state: bool | str = False,
        state_ttl_s: float | None = None,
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
            data_dir=data_dir,
            state=state,
            state_ttl_s=state_ttl_s,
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
    def nodes(self) -> list[Node]:
        """Each node with its state, its weight and its number of requests, at this moment."""
        return self._nodes.shown()

    def stop_node(self, name: str) -> None:
        """Stop the replica of a named node, as if it had crashed. The node keeps its data for `start_node`.

        Requests succeed for as long as a majority of the nodes runs. Stopping a stopped node does nothing.

        Args:
            name: One of the names in `nodes`.

        Raises:
            UserError: There is no such node, or the nodes are not replicas inside this process.
        """
        self._loop.run(self._twin.stop_node(name))

    def start_node(self, name: str) -> None:
        """Start a stopped node. If a majority of the nodes runs, wait until the node has caught up with the others.

        Args:
            name: One of the names in `nodes`.

        Raises:
            UserError: There is no such node, or the nodes are not replicas inside this process.
        """
        self._loop.run(self._twin.start_node(name))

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

    def get_lock(self, key: Key, timeout: float | None = None, *, reentrant: bool = False) -> KeyLock | None:
        """Acquire the lock on a key.

        This is the lock that `process_request` takes for a write. Release it with `release_lock`, or use it in a `with`
        block. Check the result first, because `with None` raises `TypeError`.

        Args:
            key: A string, bytes or an integer; `"17"`, `b"17"` and `17` are the same key.
            timeout: How long to wait, in seconds. The default is the system's `lock_timeout`; 0 tries once. The call
                returns at most half a second late, even if the cell does not respond.
            reentrant: If this thread already holds the lock, acquire it again. Each acquisition needs its own release.
                Without this option, such a call logs a warning and returns `None` immediately.

        Returns:
            The lock, which has a `fencing_token`, or `None` if it was not acquired in time.

        Raises:
            NotApplied: The system is closed, or a majority of its named nodes is stopped.
            UserError: The system has `owned=True`, or was created before a fork.
        """
        locks, owner = self._locks, _this_task()
        leave = partial(_leave, self._loop, asked=lambda: (locks, owner, ()))
        if reentrant and (again := locks.again(key, owner)) is not None:
            again.leave = again.leave or leave  # the lock of a request has none
            return again
        self._twin._check_majority()  # noqa: SLF001 - the twin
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

    def release_lock(self, key: Key | KeyLock) -> bool:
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

        If the caller has locked the key with `get_lock`, the write runs under that lock, which stays held.

        If a node cannot be reached, the next node is tried. A node function runs in the calling thread, and can call
        `fencing_token()` to get the lock's token. The function is not interrupted if the lock is lost while it runs.

        Args:
            request: A `Request`, or any object with the attributes `type` (`"write"` or `"read"`) and `key`.
            timeout: A limit in seconds for the whole call, including the wait for the lock and all retries. It does
                not interrupt a running function. By default, only `lock_timeout` and `request_timeout` apply.

        Returns:
            An outcome that is true if a node handled the request. It is false if the lock was not acquired, or if
            the state was not saved because the lock was lost. `lock_lost` says whether the lock was lost.

        Raises:
            ValueError: The request's type is neither `"write"` nor `"read"`.
            UserError: The value or state is too large or is not JSON, or a read changed the state. Nothing was saved.
            NotApplied: The state could not be read or saved, as without a majority of the nodes. Nothing was saved.
            OutcomeUnknown: The cell did not confirm the write in time. It may have been saved.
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
        self._twin._check_majority()  # noqa: SLF001 - the twin
        if not is_write or key is None or self._twin._owned:  # noqa: SLF001 - the twin
            return self._run(request, key, None, deadline)
        locks = self._locks
        if (held := locks.lendable(key, _this_task())) is not None:
            with _lent(held):
                return self._run(request, key, held, deadline) if held.is_held else _reported(_LOST_BEFORE, held)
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

    def _run(self, request: Any, key: Key | None, lock: KeyLock | None, deadline: RequestDeadline) -> RequestOutcome:  # noqa: ANN401 - any object with type and key
        twin, state = self._twin, RequestState()
        if self._nodes.names:  # none of the caller's code runs
            return self._loop.run(twin._run(request, key, lock, deadline))  # noqa: SLF001 - the twin
        if twin._state_options is not None:  # noqa: SLF001 - the twin
            self._loop.run(twin._load(state, key, lock, deadline))  # noqa: SLF001 - the twin
        dispatcher = Dispatcher(self._nodes, key, lock, deadline, is_write=check_request(request)[0])
        while True:
            with dispatcher.one() as attempt, state.for_attempt():
                handler = self._nodes.handler(attempt.lease)
                if handler is None:
                    self._loop.run(self._twin.send(attempt, request))
                else:
                    with _token_set(attempt.token):
                        result = handler(request)
                        if inspect.iscoroutine(result):
                            result = self._loop.run(result)
                        attempt.value = result
            if dispatcher.outcome is not None and state.current is not None:
                return self._loop.run(twin._finish(dispatcher.outcome, state, lock))  # noqa: SLF001 - the twin
            if dispatcher.outcome is not None:
                return _reported(dispatcher.outcome, lock)


_LOST_BEFORE: Final = RequestOutcome(handled=False, reason=LOST_BEFORE, lock_lost=True)


def _reported(outcome: RequestOutcome, lock: KeyLock | None) -> RequestOutcome:
    """Return an outcome, and log a lost lock: a caller that only tests the outcome's truth would not notice it."""
    if outcome.lock_lost and lock is not None:
        _log.warning("a write lost the lock on its key %r: %s", lock.key, outcome.reason)
    return outcome


@contextlib.contextmanager
def _lent(lock: KeyLock) -> Iterator[None]:
    """Run a write under the caller's own lock. A nested write to the key is refused, as under a request's lock."""
    try:
        lock.is_lent = True
        yield
    finally:
        lock.is_lent = False


def _has_cell(given: object) -> bool:
    return given is not None or is_cell_named()


def _checked_data_dir(data_dir: object) -> str | None:
    if data_dir is None:
        return None
    if not isinstance(data_dir, str | os.PathLike) or not os.fspath(data_dir):
        raise UserError(f"data_dir must be the path of a directory, got {data_dir!r}")
    return os.fsdecode(data_dir)


def _check_storage(nodes: Nodes, cell: object, *, state: object, data_dir: str | None) -> None:
    """Check that the arguments agree on where data is kept.

    Raises:
        UserError: an argument would have no effect, or the names are those of machines.
    """
    if state and nodes.has_servers:
        raise UserError(
            "state is only available to nodes that are functions. For HTTP servers, pass state=True to their "
            "synod.Service."
        )
    if nodes.names and isinstance(state, str):
        raise UserError(
            "named nodes keep their values in the cell. To keep state in PostgreSQL, pass functions as nodes."
        )
    if nodes.names and not _has_cell(cell):
        refuse_machines(nodes.names)
    elif data_dir is not None:
        raise UserError(
            "data_dir is only for named nodes that run inside this process. A cell from the `cell` argument, SYNOD_CELL "
            "or client.toml stores its own data. Remove data_dir, or pass names as `nodes` and configure no cell."
        )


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
    loop: SystemLoop, key: Key | KeyLock, due: list[object] | None = None, *, asked: Callable[[], _Asked]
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
        key: Key | KeyLock,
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

    async def take(self, key: Key, seconds: float, owner: object, *, is_requests: bool = False) -> KeyLock | str:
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
