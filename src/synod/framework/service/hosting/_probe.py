"""Probes another instance's internal port, for the failure detector of `synod.framework.shards`.

Any response shows that the instance is alive. If there is none, the reason matters. A refused connection shows that the
process has exited. A timeout shows only that it is slow or far away, and a local resource shortage shows nothing about
it.
"""

import asyncio
import ssl

from synod.client import Cell
from synod.formats.services import Instance
from synod.framework.http.asgi import READY_PATH
from synod.framework.http.peers import LOCAL_RESOURCE_ERRORS, Broken, NotSent, PeerClient, peer_of
from synod.framework.shards import SILENT_S, ProbeResult


def unreachable(owner: Instance, failure: Exception | None, cell: Cell) -> str:
    """Return which instance a write could not be forwarded to, and what to check, for the detail of a 503 response."""
    if cell.refusal:
        return f"this instance has no session, because {cell.refusal}; give it a valid token"
    if cell.state != "connected":
        return (
            f"the cell is not responding, so this instance cannot take over from {owner.address or owner.name}; "
            "check with `synod status` that a majority of the replicas is running and reachable"
        )
    cause = None if failure is None else failure.__cause__
    if isinstance(failure, NotSent) and cause is None:
        return str(failure)
    if not isinstance(cause, OSError):  # the instance has responded: its keys are moving
        return f"the last attempt went to {owner.address or owner.name}"
    return (
        f"{owner.address} is not accepting connections ({str(cause) or 'timed out'}); if this persists, open that "
        "port in the firewall between the instances"
    )


async def probe(peer_client: PeerClient, instance: Instance) -> ProbeResult:
    """Probe an instance, for at most `SILENT_S`."""
    try:
        async with asyncio.timeout(SILENT_S):
            response = await peer_client.request(
                peer_of(instance), "GET", READY_PATH.encode(), connect_s=2 * SILENT_S, answer_s=2 * SILENT_S
            )
            async with response:
                await response.read()
    except TimeoutError:
        return ProbeResult.SILENT
    except Broken:
        return ProbeResult.REFUSED
    except NotSent as failure:
        return _meaning_of(failure.__cause__)
    return ProbeResult.ANSWERED


def _meaning_of(cause: BaseException | None) -> ProbeResult:
    """Classify the reason why a probe could not be sent."""
    if cause is None or isinstance(cause, ConnectionError | ssl.SSLError):
        return ProbeResult.REFUSED  # also by another process, which has got the same port
    if isinstance(cause, OSError) and cause.errno not in LOCAL_RESOURCE_ERRORS:
        return ProbeResult.SILENT  # such as "no route to host"
    return ProbeResult.UNRELATED
