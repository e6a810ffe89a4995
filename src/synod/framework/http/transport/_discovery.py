"""Service discovery: turns the registry entries of a service into a balancer's view, and keeps the view up to date.

If several instances disappear together and none is left, they have probably lost their connection to the cell and still
work. So the last view is kept for a while, as in Eureka (self-preservation) and Envoy (panic mode). If the instances
really are gone, their machines refuse the connections, and nothing is applied. The view is kept only for a limited
time, because another process may later listen at those addresses. It is not kept when a single instance disappears,
which has probably crashed.

An instance that leaves deliberately updates the service's znode, and with it `mzxid`, in the transaction that deletes
its entry. An expired session does not.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import Final, Self

from synod.client import Cell, Unavailable
from synod.client._internal import waiting
from synod.client.recipes import Cache
from synod.framework.balance import Endpoint, MemberStatistics, View
from synod.framework.http.registry import service_path

from ._caller_reports import CallerReports
from ._registry import decode_entry

_log = logging.getLogger("synod.service")

TOGETHER_S: Final = 10.0
"""Maximum time between the session ends of instances that lose the cell together: their last pings differ in time."""

KEPT_S: Final = 60.0
"""How long the last view is kept: most partitions end sooner."""


class Discovery:
    """Keep an up-to-date list of the registered instances of a service.

    Use it with your own HTTP client or proxy. While the cell is unreachable, the last known list remains available.
    It lists the instances that have a `Registration`, and does not find those of a `synod.Service`.

    If at least two instances lose their sessions within 10 seconds and none is left, the old list is kept for 60
    seconds. If the last instance calls `close`, or the only instance loses its session, the list becomes empty
    immediately.

    Args:
        cell: A started client of the cell.
        service: The name under which the instances registered.
        on_view: A function to call with each new `View`, including the first. A coroutine function runs as a separate
            task for each view. These tasks may overlap, so read `view` again after an `await`.
        statistics: A function such as `Balancer.statistics`. If you pass one, the dashboard shows this caller's
            requests in flight and the instances that it has ejected.

    Attributes:
        view: The current instances. A draining instance is listed with weight 0.

    Example:
        ```python
        from synod.service import Discovery

        async with Discovery(cell, "orders") as orders:
            print([endpoint.address for endpoint in orders.view if endpoint.weight > 0])
        ```
    """

    def __init__(
        self,
        cell: Cell,
        service: str,
        on_view: Callable[[View], object] | None = None,
        *,
        statistics: Callable[[], Iterable[MemberStatistics]] | None = None,
    ) -> None:
        self._cell = cell
        self._on_view = on_view
        self._cache = Cache(cell, service_path(service), on_change=self._changed)
        self._path = service_path(service)
        self._reports = None if statistics is None else CallerReports(cell, service, statistics)
        self._ignored: set[str] = set()
        self._vanished: dict[str, tuple[float, Endpoint]] = {}  # the time of disappearance and the endpoint
        self._listed: list[Endpoint] = []
        self._mzxid = 0  # of the service's znode
        self._kept_until: asyncio.TimerHandle | None = None
        self.view = View()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def start(self) -> None:
        """Start watching the service, and wait for the first view, which may be empty. `async with` calls this.

        Raises:
            Unavailable: The cell did not respond within the client's timeout.
        """
        try:
            async with asyncio.timeout(self._cell.timeout):
                await self._cache.start()
        except TimeoutError:
            raise Unavailable(
                f"the instances of a service could not be read within {self._cell.timeout:g} s; nothing was sent"
            ) from None
        if self._reports is not None:
            self._reports.start()

    async def close(self) -> None:
        """Stop watching the service."""
        await waiting.shielded(self._close())

    async def _close(self) -> None:
        if self._reports is not None:
            await self._reports.close()
        await self._cache.stop()
        self._keep_no_more()
        self._listed, self._vanished = [], {}  # at the next start, a missing instance may be long gone

    def _changed(self, entries: Mapping[str, bytes]) -> None:
        endpoints: list[Endpoint] = []
        for name, value in entries.items():
            endpoint = decode_entry(name, value)
            if endpoint is not None:
                endpoints.append(endpoint)
            elif name not in self._ignored:
                self._ignored.add(name)  # logged once
                _log.warning("ignoring %s, which is not a valid registry entry", name)
        listed, self._listed = self._listed, endpoints
        service = self._cache.stat("")
        mzxid, self._mzxid = self._mzxid, service.mzxid if service is not None else 0
        has_left = mzxid != self._mzxid  # at least one instance has left on purpose
        if not endpoints and not listed:
            if self._kept_until is None:
                self._show(View())
            return
        self._keep_no_more()
        now = asyncio.get_running_loop().time()
        names = {endpoint.name for endpoint in endpoints}
        if not has_left:
            self._vanished |= {endpoint.name: (now, endpoint) for endpoint in listed if endpoint.weight > 0}
        self._vanished = {
            name: left for name, left in self._vanished.items() if name not in names and left[0] > now - TOGETHER_S
        }
        if endpoints or has_left or len(self._vanished) < 2:
            self._show(View.of(endpoints))
            return
        kept = View.of([endpoint for _, endpoint in self._vanished.values()])
        _log.warning(
            "all %d instances of %s have lost their sessions; still sending requests to them for %g s",
            len(kept),
            self._path,
            KEPT_S,
        )
        self._kept_until = asyncio.get_running_loop().call_later(KEPT_S, self._give_up)
        self._show(kept)

    def _give_up(self) -> None:
        self._keep_no_more()
        self._show(View())

    def _keep_no_more(self) -> None:
        if self._kept_until is not None:
            self._kept_until.cancel()
        self._kept_until = None

    def _show(self, view: View) -> None:
        self.view = view
        if self._on_view is not None:
            try:
                self._cell.finish(self._on_view(self.view), f"on_view of {self._path}")
            except Exception, asyncio.CancelledError:  # noqa: BLE001 - the view must not freeze
                _log.exception(
                    "on_view failed for a view of %d instances; it will be called again for the next view",
                    len(self.view),
                )
