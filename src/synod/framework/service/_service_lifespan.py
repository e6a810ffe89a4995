"""Ties a service's instance to the lifespan of its application, and stops the lifespan's jobs before the instance leaves."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator

from synod.base import UserError
from synod.framework._job_context import LIFESPAN_JOBS, StopJobs
from synod.framework.http.asgi import App, Receive, Scope, Send

from .hosting import Lifespan, StartupGate, has_lifespan
from .instance import InstanceLifecycle, ServiceAccess

_log = logging.getLogger("synod.service")


class ServiceLifespan:
    """Runs the lifespan for one service, or notes that `async with service` skips it.

    Args:
        service: the name of the service.
        lifecycle: starts and stops its instance.
        access: lets the code of the lifespan use the service.
        serves_jobs: returns whether the service has state or functions. Otherwise no job needs the instance.

    Attributes:
        is_skipped: whether the instance that is starting now has not run the application's lifespan.
    """

    def __init__(
        self, service: str, lifecycle: InstanceLifecycle, access: ServiceAccess, serves_jobs: Callable[[], bool]
    ) -> None:
        self.is_skipped = False
        self._service = service
        self._lifecycle = lifecycle
        self._access = access
        self._serves_jobs = serves_jobs

    async def run(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Run an application's lifespan. The instance joins after its startup, and leaves before its shutdown."""
        startup = StartupGate(self._service)
        jobs: list[StopJobs] = []
        self._access.begin_lifespan(startup, jobs)
        self._lifecycle.notice_server()
        was_started = self._lifecycle.instance is not None

        async def start() -> None:
            if was_started:
                self._lifecycle.refuse_temporary_data(in_request=False)
            startup.is_joining = True
            instance = await self._lifecycle.start(scope.get("state"))
            if instance.is_standby and instance.loop is not None:  # the server runs inside `async with app`
                instance.loop.call_soon_threadsafe(instance.end_standby)
            if instance.loop is asyncio.get_running_loop():
                instance.mark_served()
            startup.end()

        async def close() -> None:
            await self._stop_jobs(jobs)
            await self._lifecycle.end_lifespan()

        outer = LIFESPAN_JOBS.get()
        LIFESPAN_JOBS.set((*outer, jobs))
        try:
            await Lifespan(scope, receive, send, start=start, close=close).run(app)
        finally:
            startup.end()
            LIFESPAN_JOBS.set(outer)

    @contextlib.contextmanager
    def skipped(self, app: App) -> Iterator[None]:
        """Surround a start that does not run the lifespan of `app`, and warn if it has one."""
        if self._lifecycle.instance is None and not LIFESPAN_JOBS.get():
            self.is_skipped = self._warn_of_startup_code(app)
        try:
            yield
        finally:
            self.is_skipped = False

    def _warn_of_startup_code(self, app: App) -> bool:
        """Warn if the application has startup code, or may have some. Return whether that is so."""
        try:
            if not has_lifespan(app):
                return False
        except UserError as unknown:
            _log.warning(
                "%s: synod cannot tell whether the application has startup code, which `async with app` would skip. So "
                "this instance starts no tasks or timers. If there is no such code, call `await app.start()` and "
                "`await app.close()` instead. %s",
                self._service,
                unknown,
            )
        else:
            _log.warning(
                "%s: `async with app` does not run the application's lifespan, but this process takes keys and serves "
                "their requests whenever no regular instance is running. It starts no tasks or timers. In a script, a "
                "command or a worker, use `async with app.connect():` instead.",
                self._service,
            )
        return True

    async def stop_jobs(self) -> None:
        """Stop the jobs of the latest lifespan before it ends."""
        await self._stop_jobs(self._access.lifespan_jobs)

    async def _stop_jobs(self, jobs: list[StopJobs]) -> None:
        if self._serves_jobs():
            await asyncio.gather(*(stop() for stop in jobs))
