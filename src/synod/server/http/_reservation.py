"""`POST /stoppable`: of the voters that want to stop at the same time, only one gets the reservation.

`GET /stoppable` tells how the cell is now. A machine drains for a while before its replica stops, so two machines could both be told
to go. A replica that wants the reservation therefore first marks itself, and then reads the marks of the other voters, which
are a header of their `/readyz`:

    the other voters                          this replica
    ----------------------------------------  -----------------------------------------------------------------
    one with a lower id is marked             removes its mark, and refuses
    one with a higher id is marked            reads again, since that voter may be about to yield; then refuses
    those that are ready are not a majority   removes its mark, and refuses
    none serves, and one is starting          removes its mark, and refuses; see `_last_serving`
    otherwise                                 keeps its mark for `RESERVED_S`

Each replica marks itself before it reads, so at least one of two sees the other. The mark is in the memory of the process that will
stop. It therefore outlasts a change of leader, and ends with the stop. From then on, the replica counts as not ready.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Final, Literal, NamedTuple

from starlette.responses import PlainTextResponse, Response
lazy from starlette.requests import Request

from synod.admin import REQUEST_ERRORS, AsyncAdminClient
from synod.certs import replica_uri
from synod.formats.services import ApplicationPhase, ApplicationState
from synod.server._machine_status import application_state
from synod.server._status import peer_status
lazy from synod.admin import PeerStatus
lazy from synod.server._host import Host

from ._last_serving import APPLICATION_HEADER, Application, awaited_voters
from ._operator import is_from_here, names_this_replica

logger = logging.getLogger("synod.server")

RESERVED_S: Final = 300.0
"""Time after which the reservation of a replica that has not stopped ends. The shipped unit waits no longer for it either."""

MARK: Final = "synod-stopping"
"""The header of `/readyz` while a replica has the reservation, or asks for it."""

RESPONSE_S: Final = 2.0

YIELD_S: Final = 1.0
"""Longest wait for a voter with a higher id to remove its mark."""

POLL_S: Final = 0.2

type VoterState = Literal["ready", "marked", "absent"]


class Voter(NamedTuple):
    """What another voter's `/readyz` shows."""

    state: VoterState
    application: Application = Application()


class StopReservation:
    """One replica's part in the reservation."""

    def __init__(self, host: Host, application: Callable[[], ApplicationState | None] = application_state) -> None:
        self._application = application
        self._host = host
        self._asking = asyncio.Lock()
        self._until = -math.inf

    @property
    def headers(self) -> dict[str, str]:
        """The headers that show this replica's mark and its machine's application to the other voters."""
        mark = {MARK: "true"} if self._asking.locked() or time.monotonic() < self._until else {}
        return mark | Application.of(self._application()).headers

    async def respond(self, request: Request) -> Response:
        """Respond with 200 if this replica has the reservation or needs none, and otherwise with the reason."""
        if not self._is_own(request):
            return PlainTextResponse(
                "only the replica's own machine may reserve its stop. Run `synod stoppable --reserve` there\n", 403
            )
        refusal = await self.reserve()
        return PlainTextResponse("reserved\n") if refusal is None else PlainTextResponse(f"{refusal}\n", 503)

    def _is_own(self, request: Request) -> bool:
        """Whether the caller has this replica's key. Without TLS, it must be on this machine, and not a web page."""
        host = self._host
        if host.security is not None:
            return replica_uri(host.replica.first.cell_id, host.replica.id) in request.state.caller.names
        is_json = request.headers.get("content-type") == "application/json"
        return is_json and is_from_here(request) and names_this_replica(host, request)

    async def reserve(self) -> str | None:
        """Take or renew the reservation. Return why that is not possible now, or None."""
        replica = self._host.replica
        voters = replica.configuration.voters
        if replica.id not in voters or len(voters) == 1:
            return None
        async with self._asking:
            refusal = None if time.monotonic() < self._until else await self._refusal()
            if refusal is None:
                self._until = time.monotonic() + RESERVED_S
                logger.info(
                    "this replica is about to stop; no other voter can reserve a stop for up to %g s", RESERVED_S
                )
            return refusal

    async def _refusal(self) -> str | None:
        replica = self._host.replica
        until = time.monotonic() + YIELD_S
        while True:
            voters = replica.configuration.voters
            peers = [peer for peer in peer_status(replica) if peer["id"] in voters]
            found = await asyncio.gather(*map(self._ask, peers))
            others = {peer["id"]: voter for peer, voter in zip(peers, found, strict=True)}
            marked = [id_ for id_, voter in others.items() if voter.state == "marked"]
            if not marked:
                break
            if min(marked) < replica.id or time.monotonic() >= until:
                return f"replica {min(marked)} is about to stop. Wait until it has restarted"
            await asyncio.sleep(POLL_S)
        if 2 * sum(voter.state == "ready" for voter in found) > len(voters):
            return self._why_still_needed(others)
        absent = ", ".join(str(id_) for id_, voter in others.items() if voter.state == "absent")
        return f"these voters are not ready, or their HTTP port cannot be reached: {absent}. Wait for them"

    def _why_still_needed(self, others: dict[int, Voter]) -> str | None:
        applications = {id_: voter.application for id_, voter in others.items()}
        awaited = awaited_voters(Application.of(self._application()), applications)
        if not awaited:
            return None
        return (
            "this is the last voter that is known to serve the application, which is starting or failing on these "
            f"voters: {', '.join(map(str, awaited))}. Wait until one of them is ready, or roll their release back"
        )

    async def _ask(self, peer: PeerStatus) -> Voter:
        if not peer["connected"]:
            return Voter("absent")
        if not peer["http"]:
            return Voter("ready")  # without an HTTP port, it cannot have the reservation
        security = self._host.security
        with contextlib.suppress(*REQUEST_ERRORS), contextlib.closing(AsyncAdminClient(peer["http"])) as client:
            async with asyncio.timeout(RESPONSE_S):
                response = await client.request("/readyz", tls=None if security is None else security.identity.client)
            if MARK in response.headers:
                return Voter("marked")
            application = Application.parse(response.headers.get(APPLICATION_HEADER, ""))
            if response.status == HTTPStatus.OK:
                return Voter("ready", application)
            if application.phase == ApplicationPhase.STARTING:  # a machine that is cut off does not count as serving
                return Voter("absent", application)
        return Voter("absent")
