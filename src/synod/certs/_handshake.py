"""Runs a TLS handshake in memory, to find out in advance whether two machines would accept each other."""

import ssl
from typing import Final

_FLIGHTS_MAX: Final = 10
"""Maximum number of rounds in a handshake. TLS 1.3 needs three, TLS 1.2 four."""


class Refused(Exception):
    """One side of a handshake rejected the other; `error` is the reason."""

    def __init__(self, error: ssl.SSLError, *, by_client: bool) -> None:
        super().__init__(str(error))
        self.error = error
        self.by_client = by_client


def greet(
    client: ssl.SSLContext, server: ssl.SSLContext, *, host: str | None = None
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Do a handshake between two contexts in memory. Returns both ends: the client's and the server's.

    Args:
        client: context of the side that connects.
        server: context of the side that accepts.
        host: the name or address to which the client connects; the server's certificate must include it.

    Raises:
        Refused: one side did not accept the other.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    if host is not None:
        client.check_hostname = True
    ends = (
        client.wrap_bio(to_client, to_server, server_side=False, server_hostname=host),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    for _ in range(_FLIGHTS_MAX):
        done = [_advanced(end) for end in ends]
        if all(done):
            return ends
    raise AssertionError("a handshake has an end")


def _advanced(end: ssl.SSLObject) -> bool:
    """Continue one end of the handshake with the received data. Returns whether it has finished."""
    try:
        end.do_handshake()
    except ssl.SSLWantReadError:
        return False
    except ssl.SSLError as error:
        raise Refused(error, by_client=not end.server_side) from error
    return True
