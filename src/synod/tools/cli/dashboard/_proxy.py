"""Forwards the dashboard's requests to a replica with the user's credentials, and fails over to another replica.

The replica decides what these credentials may see and do. The proxy stays with one replica for as long as it works, because
graphs and log lines differ between replicas.
"""

import asyncio
import re
import time
from typing import Final

import httpx2
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from synod.tools.cli._dashboard import fetch_page_from, login_headers
from synod.tools.cli._operator import RESPONSE_S, Deadline, find_member, is_reachable, known_addresses
from synod.tools.cli._survey import StatusCredentials, probe_cell, status_row

ROUTES: Final = re.compile(
    r"GET /(page/[\w-]+(\.\w+)?)?|POST /operator/(break-lock|drain|job|call|record|settings|transfer-leader)"
)
"""What the page requests. A browser gets no access to backups or to the cell's membership."""

REQUEST_HEADERS: Final = ("content-type", "if-none-match")
RESPONSE_HEADERS: Final = ("content-type", "content-security-policy", "etag", "x-time", "x-chroot", "x-readable")

READ_S: Final = 5.0
"""Longest wait for a replica's data. The page waits 8 s, which leaves time to find another replica."""

ACTION_S: Final = 60.0
"""Longest wait for the result of an action, which may itself wait for instances."""

BODY_BYTES_MAX: Final = 64 * 1024
"""The replica's limit for an action."""


class Proxy:
    """The connection to a cell. The constructor blocks until a replica has accepted the credentials.

    Args:
        hosts: of the cell; other members are found through these.
        timeout: in seconds, for finding the first replica.

    Raises:
        Unavailable: no replica responds, or the credentials may not view the dashboard.
    """

    def __init__(self, hosts: str, timeout: float) -> None:
        first = find_member(hosts, Deadline(timeout))
        fetch_page_from(first, hosts, "state", timeout)
        self._address = first.http
        self._cell_id = first.cell_id
        self._scheme = "http" if first.tls is None else "https"
        self._login = StatusCredentials.find(hosts)
        self._members = known_addresses(hosts, Deadline(timeout))
        self._failed_at: dict[str, float] = {}
        self._search: asyncio.Task[None] | None = None
        self._http = httpx2.AsyncClient(verify=first.tls or True, headers=login_headers(first, hosts), trust_env=False)

    async def aclose(self) -> None:
        """Close the connections."""
        if self._search is not None:
            self._search.cancel()
        await self._http.aclose()

    async def forward(self, request: Request, path: str) -> Response:
        """Return a replica's response. An action that may have reached a replica is never sent again."""
        if not ROUTES.fullmatch(f"{request.method} {path}"):
            return _error(404, "The dashboard has no such page or action.")
        body = b""
        async for part in request.stream():
            body += part
            if len(body) > BODY_BYTES_MAX:
                return _error(413, f"A request must not exceed {BODY_BYTES_MAX:,} bytes. Nothing was changed.")
        tried: list[str] = []
        while (address := self._address) not in tried:
            tried.append(address)
            try:
                response = await self._send(address, request, path, body)
            except httpx2.TransportError as failure:
                self._failed_at[address] = time.monotonic()
                await asyncio.shield(self._start_search())
                if request.method == "POST" and not isinstance(failure, httpx2.ConnectError | httpx2.ConnectTimeout):
                    return _error(502, f"The replica at {address} did not respond. The action may have taken effect.")
            else:
                if response.headers.get("x-readable") == "false" or path == "/operator/transfer-leader":
                    self._start_search()
                return response
        reason = f"No replica responds (tried {', '.join(tried)}). Nothing was changed. Run `synod doctor`."
        return JSONResponse({"error": reason, "is_unsent": True}, 502)  # else the page takes 502 for an unknown outcome

    async def _send(self, address: str, request: Request, path: str, body: bytes) -> Response:
        response = await self._http.request(
            request.method,
            f"{self._scheme}://{address}{path}",
            params=dict(request.query_params),
            headers={name: request.headers[name] for name in REQUEST_HEADERS if name in request.headers},
            content=body,
            timeout=httpx2.Timeout(READ_S, read=ACTION_S if request.method == "POST" else READ_S),
        )
        headers = {name: response.headers[name] for name in RESPONSE_HEADERS if name in response.headers}
        return Response(response.content, response.status_code, headers)

    def _start_search(self) -> asyncio.Task[None]:
        """Return the search for a better replica, which concurrent requests share."""
        if self._search is None or self._search.done():
            self._search = asyncio.create_task(self._choose_replica())
        return self._search

    async def _choose_replica(self) -> None:
        """Prefer a replica with a majority, then the one whose last failure is oldest, then the leader."""
        probes = await probe_cell(",".join(sorted(self._members - {""})), RESPONSE_S, login=self._login)
        rows = [
            status_row(one.address, one.status)
            for one in probes
            if one.status and one.status["cell_id"] == self._cell_id
        ]
        self._members.update(str(row["address"]) for row in rows)
        if usable := [row for row in rows if row["http"] and is_reachable(row)]:
            self._address = min(
                usable,
                key=lambda row: (not row["readable"], self._failed_at.get(row["http"], 0), row["role"] != "leader"),
            )["http"]


def _error(status: int, reason: str) -> Response:
    return JSONResponse({"error": reason}, status)
