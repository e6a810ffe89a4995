"""The errors of a client that has no connection. Each says why, and what to do."""

from synod.client._errors import Unavailable
from synod.client.protocol._error_messages import revoked
from synod.client.protocol._session import Session

from ._driver import CLOSED


def cannot_connect(addresses: str, session: Session, *, has_tls: bool) -> Unavailable:
    """Return the error of a wait for a connection that has timed out."""
    if session.refusal:
        return Unavailable(revoked(f"cannot connect to {addresses}"))
    why = session.failure or f"{session.target} has not responded yet"
    hint = ""
    if not has_tls and why.endswith((CLOSED, "Connection reset by peer")):  # as by a replica that accepts only TLS
        hint = " Does it use TLS? Then set SYNOD_CONFIG to your client.toml, or SYNOD_SECRET."
    return Unavailable(
        f"cannot connect to any replica of {addresses} ({why}). Nothing was sent. Check that the cell "
        f"is running and that a majority of its replicas is up.{hint}"
    )


def client_closed(addresses: str, session: Session) -> Unavailable:
    """Return the error of a client that will never connect again."""
    if session.refusal:
        return Unavailable(
            f"this client of {addresses} was closed, because {session.refusal}. Nothing was sent. Restart the "
            "program with valid credentials."
        )
    return Unavailable(
        f"this client of {addresses} was closed or failed to start. Nothing was sent. Create a new client "
        "with synod.connect()."
    )
