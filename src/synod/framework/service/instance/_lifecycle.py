"""Decides when an instance joins its service and when it leaves, and reports its readiness at `/.synod/ready`.

Servers trigger both through the lifespan (`hosting._lifespan`). Without a lifespan, the first request starts the instance.

Tests mix both ways on one service, in any order and on many event loops. So a request that arrives after a lifespan has
ended, or on another event loop, starts a new instance. Only an application that keeps serving after `close` responds
with 503.

uvicorn closes its port before it ends the lifespan, so during its restart a client without `Transport` may see a
refused connection.

Start with `InstanceLifecycle.start`, then `InstanceLifecycle.close`.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from synod.base import NotApplied, SynodError, UserError
from synod.client._internal import keep_in_process_cell
from synod.framework.http.asgi import Problem, Send
from synod.framework.http.serving import supervisor
from synod.framework.service.hosting import server_cell
from synod.runtime.background import reported
from synod.runtime.child_imports import refuse_in_child_import

from ._instance import LocalInstance, start_instance

_log = logging.getLogger("synod.service")


class InstanceLifecycle:
    """Starts and stops the `LocalInstance` of a service.

    Args:
        service: the name of the service.
        make: creates a new instance; it may raise `UserError`.
        drain_s: maximum seconds that shutdown waits for the runs in flight.
    """

    def __init__(self, service: str, make: Callable[[], LocalInstance], *, drain_s: float) -> None:
        self.instance: LocalInstance | None = None
        """This instance, from the end of its start until it has left."""
        self.is_leaving = False
        self.drain_s = drain_s
        self.state: dict[str, Any] | None = None
        """What the application's lifespan has set, if `start` is not told."""
        self.is_unattended = False
        """Whether a request has started this instance, so that no lifespan ends it."""
        self._service = service
        self._make = make
        self._starting: asyncio.Task[LocalInstance] | None = None
        self._beginning: asyncio.Task[None] | None = None
        self._closed_on: asyncio.AbstractEventLoop | None = None
        """The event loop on which `close` was called: its requests must not start a new instance."""

    def notice_server(self) -> None:
        """Look for a server among the callers. A task that they start later may not show it on its stack."""
        if self.instance is None:
            server_cell.notice_server()

    def refuse_temporary_data(self, *, in_request: bool) -> None:
        """Keep a server from serving an instance that had chosen the in-process cell before the server existed.

        Args:
            in_request: whether the caller serves an external request, and not the lifespan.

        Raises:
            UserError: the server would acknowledge writes that are lost at its exit.
        """
        if self.instance is None:
            server_cell.notice_server(in_request=in_request)
        elif self.instance.loses_data_by_default and server_cell.notice_server(in_request=in_request):
            raise UserError(
                f"{self._service} was started before its server and without a cell, so its data is in memory and would "
                "be lost. No request was served. Remove `async with` or `start()` around the server, which starts the "
                "service itself. Or set SYNOD_CELL to the addresses of a cell, or to `local` for a temporary cell."
            )

    async def start(self, state: dict[str, Any] | None = None) -> LocalInstance:
        """Join the other instances, unless that is done. Replace an instance that an earlier event loop has left behind.

        Args:
            state: what the application's lifespan has set, for each request.
        """
        is_left_behind = self._is_left_behind
        self.is_unattended = False
        if self.instance is not None and is_left_behind:
            instance, self.instance = self.instance, None
            await instance.discard()
        return await self._ensure_started(state)

    @property
    def _other_loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop of the instance, unless it is the running one."""
        loop = None if self.instance is None else self.instance.loop
        return None if loop is asyncio.get_running_loop() else loop

    @property
    def _is_left_behind(self) -> bool:
        """Whether the instance belongs to another event loop, on which nothing will end it."""
        loop = self._other_loop
        return loop is not None and (self.is_unattended or not loop.is_running())

    async def _ensure_started(self, state: dict[str, Any] | None) -> LocalInstance:
        if self.instance is not None and not self.is_leaving and not self.instance.is_stranded:
            return self.instance
        if self._starting is None:
            self.notice_server()
            self._starting = asyncio.create_task(self._start(state or self.state or {}))
            self._starting.add_done_callback(self._has_started)
        starting = self._starting
        try:
            return await asyncio.shield(starting)  # other callers may wait for the same task
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if starting.cancelled() and task is not None and not task.cancelling():
                raise NotApplied(f"the service {self._service} was closed while it was starting") from None
            raise

    def _has_started(self, _starting: asyncio.Task[LocalInstance]) -> None:
        self._starting = None

    async def _start(self, state: dict[str, Any]) -> LocalInstance:
        refuse_in_child_import(f"start an instance of {self._service}")
        await self._leave()  # an instance that is stranded, or whose `close` was interrupted
        instance = await start_instance(self._service, self._make, state)
        if self.is_unattended and instance.storage is not None and instance.cell.is_in_process:
            keep_in_process_cell()  # a test client without a lifespan needs a new instance for each request
        self.is_leaving = False
        self._closed_on = None
        self.instance = instance
        return instance

    async def joined(self) -> LocalInstance:
        """Return this instance; the first request starts it if no lifespan has done so.

        Raises:
            Problem: it cannot start now. This request gets 503, and the next request tries again.
            UserError: it can never start.
        """
        if self.instance is None and self._refuses_to_join:
            detail = (
                "this instance has left the service. The request was not applied. Retry on another instance, or "
                "restart this instance."
            )
            raise Problem(503, detail, retry_after_s=1)
        self.is_unattended = self.is_unattended or (self.instance is None and self._starting is None)
        try:
            return await self._ensure_started(None)
        except UserError:
            raise
        except SynodError as failure:
            _log.warning("%s could not start: %s", self._service, failure)
            raise Problem(503, f"the service could not start: {failure}", retry_after_s=1) from failure

    @property
    def _refuses_to_join(self) -> bool:
        return self.is_leaving and (supervisor.is_there or self._closed_on is asyncio.get_running_loop())

    def begin(self) -> None:
        """Join in the background, unless that is done. A load balancer sends no request before its health check succeeds."""
        if self.instance is None and self._starting is None and not self._refuses_to_join:
            self.notice_server()
            self._beginning = reported(f"the start of {self._service}", asyncio.create_task(self._join()))

    async def _join(self) -> None:
        try:
            await self.joined()
        except Problem:
            pass  # it was logged
        except UserError as failure:
            _log.warning("%s could not start: %s", self._service, failure)

    async def begin_to_leave(self) -> None:
        """Start handing the keys off while still serving requests."""
        self.is_leaving, self._closed_on = True, asyncio.get_running_loop()
        if self.instance is not None:
            self.instance.end_watches()
            await self.instance.drain()

    async def close(self) -> None:
        """Hand the keys off, wait for the runs in flight, and leave. If this is interrupted, the next call resumes it."""
        self.is_leaving, self._closed_on = True, asyncio.get_running_loop()
        if self._starting is not None:
            self._starting.cancel()  # it undoes what it has done
            await asyncio.wait({self._starting})
        await self._leave()

    async def end_lifespan(self) -> None:
        """Leave as `close` does, but let a later request join again: a server sends none, so it comes from the next test."""
        if self._other_loop is not None and not self._is_left_behind:
            return  # two test clients are open, and the lifespan of the first is still running
        await self.close()
        self._closed_on = None

    async def _leave(self) -> None:
        if self.instance is not None:  # it stays set while it leaves: requests in flight still need it
            if self.instance.is_stranded or self._is_left_behind:
                await self.instance.discard()
            else:
                await self.instance.leave(self.drain_s)
            self.instance = None


async def respond_to_health_check(lifecycle: InstanceLifecycle, send: Send) -> None:
    """Respond with 200 if this instance can serve all keys and queries, else with 503. The first check makes the instance join."""
    lifecycle.begin()
    instance = lifecycle.instance
    is_ready = instance is not None and instance.is_ready and not supervisor.is_leaving
    if instance is not None and instance.ownership.is_drained:  # a load balancer then leaves this port out
        is_ready = is_ready and supervisor.is_there and instance.ownership.has_neighbor
    body = b"ready\n" if is_ready else b"not ready\n"
    if instance is not None and is_ready and (why := instance.why_loading()):
        is_ready, body = False, f"not ready: {why}\n".encode()
    if instance is not None and instance.edge is not None and (why := instance.edge.why_unserved()):
        body = f"not ready: {why}\n".encode()
    if instance is not None and instance.cell.refusal:
        is_ready = False
        body = b"not ready: the cell no longer accepts this instance's credentials. It needs a valid token.\n"
    await send({"type": "http.response.start", "status": 200 if is_ready else 503, "headers": []})
    await send({"type": "http.response.body", "body": body})
