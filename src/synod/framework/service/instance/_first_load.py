"""Decides how long a starting instance waits for its copy of the tables, and whether it is ready meanwhile.

A load *stalls* if it makes no progress for `STALL_S`. A *working* instance is one that has loaded its copy.
The total duration has no limit, because no fixed limit fits every table and network.

    the instance starts                          it joins                     if the load stalls
    -------------------------------------------  ---------------------------  ---------------------------------
    under `synod run`, whose port is served      when the copy is loaded      the start fails
    under `synod run`, beside a working one      when the copy is loaded      it joins, and is not ready
    under another server, beside a working one   after `UNSUPERVISED_LOAD_S`  it is not ready
    while no instance works                      at once                      it is ready, for the other routes

An instance that has joined serves every request that reaches it. While it loads, its health check fails, and it takes no
keys that a working instance can take.

State in PostgreSQL needs no copy, and queries work while their indexes are built. So an instance waits for those for a limited
time, and nothing else here applies.

A stall fails the start only if another instance serves the port. Elsewhere, the service would stay down for a fault
that affects only its queries. Other servers kill a slow start, whereas `synod run` extends its limit at the event
`extend start`.

Start with `FirstLoad.wait`.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Final

from synod.client import Cell, Unavailable
from synod.client._internal import waiting
from synod.formats.services import LOAD_PREFIX, CopyState, Instance, Load
from synod.framework.directory import InstanceEntry
from synod.framework.http.serving import supervisor

from ._instance_views import InstanceViews

_log = logging.getLogger("synod.state")

STALL_S: Final = 45.0
"""Time without progress after which a load counts as stalled."""

UNSUPERVISED_LOAD_S: Final = 10.0
"""Maximum wait under other servers, whose limits cannot be extended. Gunicorn allows a start 30 s, including the import."""

_STEP_S: Final = 1.0
"""How often the progress and the other instances are checked. The first instance waits this long at most."""


class FirstLoad:
    """Follows the load of one instance from `wait` until `stop`. A later load only fails the health check.

    Args:
        views: of the instance.
        own: has the name and the public address of the instance.
        report: publishes the progress; None at an edge site, which writes nothing.
        on_change: called when `state` has changed.
    """

    def __init__(
        self, views: InstanceViews, own: Instance, report: LoadReport | None, on_change: Callable[[], None]
    ) -> None:
        self.state = CopyState.LOADED
        self._views = views
        self._own = own
        self._report = report
        self._on_change = on_change
        self._now = asyncio.get_running_loop().time
        self._steps = 0
        self._advanced_at = self._now()
        self._extended_until = self._now()
        self._load: Load | None = None
        """The progress that was last reported."""
        self._has_been_ready = False

    async def wait(self, find_others: Callable[[], Awaitable[Collection[Instance]]]) -> None:
        """Return when the instance should join. Unless `state` is then `LOADED`, run `follow` in the background.

        Raises:
            Unavailable: the load has stalled, and another instance serves the public port.
        """
        try:
            await self._wait(find_others)
        finally:
            self._extend_start(self._now())  # gives back the time that was not needed
        if self._views.is_loaded:
            await self._end()
            return
        _log.log(
            logging.INFO if self._views.has_copy else logging.WARNING,
            "this instance starts while its records are still loading. It serves writes, but lists may fail or be slow.",
        )
        if self._views.has_copy:
            self._set_state(CopyState.STALLED if self._has_stalled else CopyState.LOADING)

    async def _wait(self, find_others: Callable[[], Awaitable[Collection[Instance]]]) -> None:
        began, others, may_start = self._now(), await find_others(), False
        while True:
            is_port_served = supervisor.is_waiting and supervisor.is_port_served
            self._views.load_for(others, is_replacement=is_port_served)
            if self._views.is_loaded or may_start:
                return
            self._extend_start(self._advanced_at + STALL_S)
            await self._step()
            with contextlib.suppress(*waiting.TRANSIENT_ERRORS):  # a long load outlasts an election
                others = await find_others()
            if self._has_stalled:
                # If the copy loads nowhere, the old instance is no better, and the new release may be the cure.
                is_common = bool(others) and all(other.copy is CopyState.STALLED for other in others)
                if is_port_served and self._views.has_copy and not is_common:
                    raise self._fail()
                self._warn_of_stall()
            is_late = not supervisor.is_waiting and self._now() - began >= UNSUPERVISED_LOAD_S
            may_start = self._has_stalled or is_late or not (is_port_served or _has_working(others))

    def _extend_start(self, until: float) -> None:
        """Keep the time until then from counting toward `--start`."""
        if supervisor.is_waiting and self._views.is_started and until != self._extended_until:
            supervisor.tell("extend start", seconds=until - self._extended_until)
            self._extended_until = until

    @property
    def _has_stalled(self) -> bool:
        return not self._views.is_loaded and self._now() - self._advanced_at >= STALL_S

    async def _step(self) -> None:
        """Wait for a moment, and report the progress unless the load has ended."""
        engine = self._views.engine
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_STEP_S):
                await engine.is_loaded.wait()
        progress = engine.progress
        # A load that fails starts again at 0. That is no progress, or one that keeps failing would never stall.
        if progress.steps > self._steps or self._views.is_loaded:
            self._steps, self._advanced_at = progress.steps, self._now()
        if self._views.is_loaded or not self._views.has_copy:
            return
        self._load = Load(progress.table, progress.loaded, progress.total, self._has_stalled)
        supervisor.tell("loading", **self._load._asdict())
        if self._report is not None:
            self._report.publish(self._load)
        self._set_state(CopyState.STALLED if self._load.is_stalled else CopyState.LOADING)

    def _set_state(self, state: CopyState) -> None:
        if state is not self.state:
            self.state = state
            self._on_change()

    def _stall_text(self) -> str:
        return f"made no progress for {STALL_S:g} s while {(self._load or Load())._replace(is_stalled=False)}"

    def _fail(self) -> Unavailable:
        supervisor.tell_result("failed", reason=f"a new instance {self._stall_text()}")
        return Unavailable(
            f"this instance {self._stall_text()}, so it does not start, and the running instances keep serving. Check "
            "`synod status` and this machine's connection to the cell, then reload again."
        )

    def _warn_of_stall(self) -> None:
        if self._views.has_copy:
            text = (
                f"an instance {self._stall_text()}. Its queries and its checks of unique values get 503 until the "
                "load ends. Check its log and `synod status`."
            )
            _log.warning("%s", text)
            supervisor.tell("warning", text=text)

    async def follow(self) -> None:
        """Report the rest of the load."""
        while not self._views.is_loaded:
            before = self.state
            await self._step()
            if self.state is CopyState.STALLED and before is not CopyState.STALLED:
                self._warn_of_stall()
        _log.info("this instance has loaded its records")
        await self._end()

    async def _end(self) -> None:
        self._set_state(CopyState.LOADED)
        if self._load is not None:
            supervisor.tell("loaded")
        if self._report is not None:
            await self._report.withdraw()

    def why_unready(self, instances: Iterable[Instance]) -> str:
        """Return why the health check must fail, given the service's instances; empty if the copy is no reason."""
        others = [other for other in instances if other.name != self._own.name]
        if self.state is CopyState.LOADING or (self.state is CopyState.STALLED and _has_working(others)):
            return "this instance is loading its tables"
        if self.state is CopyState.LOADED and self._views.is_reloading:
            return "this instance is loading its tables again"
        # One check speaks for all instances behind a port. An instance that is added later must not take them all out.
        loading = (other for other in others if other.copy is CopyState.LOADING)
        if not self._has_been_ready and any(map(self._own.shares_port_with, loading)):
            return "another instance on this machine is loading its tables"
        self._has_been_ready = True
        return ""


class LoadReport:
    """The znode from which `synod services` shows an instance's progress, below the service's `path`."""

    def __init__(self, cell: Cell, path: str, instance: str) -> None:
        self._cell, self._path, self._name = cell, path, LOAD_PREFIX + instance
        self._entry: InstanceEntry | None = None

    def publish(self, load: Load) -> None:
        """Write the progress in the background."""
        if self._entry is None:
            self._entry = InstanceEntry(self._cell, self._path, self._name, load.encode())
            self._entry.start()
        self._entry.change(load.encode())

    async def withdraw(self) -> None:
        """Delete the znode, if there is one."""
        entry, self._entry = self._entry, None
        if entry is not None:
            await entry.stop()


def _has_working(instances: Iterable[Instance]) -> bool:
    return any(instance.copy is CopyState.LOADED for instance in instances)
