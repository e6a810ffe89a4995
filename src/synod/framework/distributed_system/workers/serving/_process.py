"""Starts, drains and stops the workers of this process: one, or one for each node that runs inside the process."""

import asyncio
import contextlib
import logging
import reprlib
import signal
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from synod.base import SynodError, UserError
from synod.client._internal import is_simulated, start_loop, start_with_retries
from synod.formats.services import Instance
from synod.framework.distributed_system.backends import Backend, Handlers
from synod.framework.distributed_system.nodes import is_async
from synod.framework.distributed_system.workers.common import Head, Registry, current_invocation
from synod.framework.http.peers import NotSent
from synod.framework.http.serving import AddressWatch, internal_ports_of, own_address
from synod.framework.key_locks import TRY_S, key_name
from synod.runtime.own_address import LOOPBACK, chosen_host, means_loopback

from ._runner import HandlerRunner
from ._sigterm import catching_sigterm
from ._worker import Worker

_log = logging.getLogger("synod.service")

_NOTICE_S: Final = 5.0
"""How long a start waits to see its own workers, and how long a drain stays quiet."""


class OwnWorkers:
    """Its coroutines run on the system's event loop. Any thread may call its other methods."""

    def __init__(self, registry: Registry, backend: Backend, handlers: Handlers | None, version: str) -> None:
        self._registry, self._backend, self._handlers = registry, backend, handlers
        self._cell, self._locks = registry.cell, backend.usable_locks()
        self._version = version
        self._suffix = "@" + self._cell.draw_name()[:16]
        self._runners: dict[str | None, HandlerRunner] = {}
        self._lock_timeout = 0.0
        self._workers: dict[str, Worker] = {}  # by their labels
        self._changing = asyncio.Lock()
        self._stopping = asyncio.Event()
        self._closing = contextlib.ExitStack()
        self._loop = asyncio.get_running_loop()

    def __contains__(self, label: str) -> bool:
        return label in self._workers

    @property
    def has_started(self) -> bool:
        """Whether `start` was called."""
        return bool(self._runners)

    def call_at_stop(self, function: Callable[[], object]) -> None:
        """Call a function when no handler is meant to run any more."""
        self._closing.callback(function)

    # -- starting -------------------------------------------------------------------------------------

    async def start(self, lock_timeout: float, *, blocking_system: object, async_system: object = None) -> None:
        """Start the workers, unless they run. Each handler gets the system of its own kind as its second argument.

        Raises:
            NotApplied: this client may not write the namespace, or a worker cannot listen.
        """
        assert self._handlers is not None
        if self._runners:
            return
        self._lock_timeout = lock_timeout
        self._runners = {
            operation: HandlerRunner(function, async_system if is_async(function) else blocking_system)
            for operation, function in self._handlers.functions.items()
        }
        for runner in self._runners.values():
            self._closing.callback(runner.close)
        await start_with_retries(self._registry.create, "a worker")
        with contextlib.suppress(NotSent):  # only a refusal matters here: the registration would repeat it in silence
            await self._registry.prove_write_access()
        self._backend.on_node_change = self._follow_nodes
        await self._follow_nodes()

    async def _follow_nodes(self) -> None:
        """Run a worker for each of the backend's names, and wait until this system's requests see that."""
        async with self._changing:
            if self._stopping.is_set():
                return
            labels = self._backend.worker_labels()
            for label in [label for label in self._workers if label not in labels]:
                await self._workers.pop(label).close()
            for label in labels:
                if label not in self._workers:
                    await self._start_worker(label)
            with contextlib.suppress(TimeoutError, SynodError):
                self._backend.check_majority()
                async with asyncio.timeout(_NOTICE_S):
                    await self._wait_for_entries()

    async def _start_worker(self, label: str) -> None:
        assert self._handlers is not None
        worker = self._workers[label] = Worker(
            self._registry,
            self._locks,
            self._handlers,
            self._runners,
            name=key_name(label) + self._suffix,
            version=self._version,
            lock_timeout=self._lock_timeout,
            on_start=partial(self._trace, label),
        )
        if not self._backend.has_other_processes:
            await worker.open(LOOPBACK, 0, reports_load=False)
            return
        find_host = partial(own_address, self._cell, chosen_host())
        host = await find_host()
        await worker.open(host, internal_ports_of(None) or self._backend.worker_ports, reports_load=True)
        if not (is_simulated() or means_loopback(host)):
            watch = AddressWatch(self._registry.directory, Instance(worker.name, worker.entry.address), find_host)
            self._closing.callback(start_loop(self._cell, "the check of the address", watch.run).cancel)

    async def _wait_for_entries(self) -> None:
        """Wait until the registry has exactly the running workers of this process."""
        wanted = {worker.name: worker.entry.secret for worker in self._workers.values()}
        while (listed := self._listed()) != wanted:
            for name in listed.keys() - wanted:  # its node was stopped while the cell had no majority
                with contextlib.suppress(SynodError):
                    await self._cell.delete(f"{self._registry.paths.entries}/{name}")
            if self._listed() == listed:
                await self._registry.directory.changed()

    def _listed(self) -> dict[str, str]:
        return {name: entry.secret for name, entry in self._registry.entries.items() if name.endswith(self._suffix)}

    def _trace(self, label: str, head: Head) -> None:
        if (printer := self._backend.printer) is not None:
            printer.add(f"{label}  runs the handler: {head.type} {reprlib.repr(head.key)}")

    # -- stopping -------------------------------------------------------------------------------------

    def check_outside_handler(self, method: str) -> None:
        """Raise `UserError` if a handler calls a method that waits for all handlers."""
        if current_invocation(self._locks) is not None:
            raise UserError(f"{method} in a handler would wait for that handler. Call it from another thread or task.")

    @contextlib.contextmanager
    def stopping_at_sigterm(self) -> Iterator[None]:
        """Let SIGTERM end `wait_for_stop`, unless the program handles that signal itself."""
        if is_simulated() or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
            yield
            return
        if threading.current_thread() is not threading.main_thread():
            _log.warning(
                "serve_forever can handle SIGTERM only in the main thread, so that signal will fail the running "
                "requests. Call serve_forever there, or let your own signal handler close the system."
            )
            yield
            return
        with catching_sigterm(self._on_sigterm):
            yield

    def _on_sigterm(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._stopping.set)

    async def wait_for_stop(self) -> None:
        """Wait for SIGTERM, or for the start of a drain."""
        await self._stopping.wait()

    async def drain(self) -> None:
        """Take no more requests, and wait without a limit until the running handlers have finished."""
        self._stopping.set()
        async with self._changing:
            workers = list(self._workers.values())
        for worker in workers:
            worker.begin_drain()
        notice = self._loop.call_later(_NOTICE_S, self._explain_drain)
        try:
            await asyncio.gather(*(worker.finish_drain() for worker in workers))
        finally:
            notice.cancel()

    def _explain_drain(self) -> None:
        if running := sum(worker.running for worker in self._workers.values()):
            _log.warning("waiting for %d running handlers before this system closes", running)

    async def stop(self) -> None:
        """Stop the workers, before the system releases its locks. Handlers that still run lose their locks."""
        with contextlib.suppress(TimeoutError):  # at exit, Python has waited for the threads, but not for their results
            async with asyncio.timeout(TRY_S):
                await self.drain()
        with self._closing:
            async with self._changing:
                workers, self._workers = self._workers, {}
                await asyncio.gather(*(worker.close() for worker in workers.values()))
