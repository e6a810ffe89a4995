"""A single replica whose clients log in."""

import struct
from dataclasses import replace

from replica_driven import Driven, hello

from core.replica.replica_requests import answers
from synod.base import Ballot
from synod.core.paxos import Heartbeat, TakeOver
from synod.core.replica import ReplicaOptions
from synod.core.tree import X509_LEVEL
from synod.wire import (
    OP_AUTH,
    XID_AUTH,
    ConnectRequest,
    encode_connect_request,
    framed,
)

APP = "CN=app,O=prod"


def auth(credentials: bytes, scheme: bytes = b"digest") -> bytes:
    body = struct.pack(">i", len(scheme)) + scheme + struct.pack(">i", len(credentials)) + credentials
    return framed(struct.pack(">iii", XID_AUTH, OP_AUTH, 0) + body)


class Cell(Driven):
    """A leader that requires a login."""

    def __init__(self, level: int = X509_LEVEL) -> None:
        super().__init__(options=ReplicaOptions(login_required=True))
        self.meet(*(replace(hello(peer), feature_level=level) for peer in (2, 3)))
        for peer in (3, 2):
            self.take(peer, Heartbeat(Ballot(1, peer), 0, 1, quorum_connected=True, read_only=False))
        self.take(2, TakeOver(self.replica.paxos.ballot))

    def comes(self, conn: int, certificate: str = "", *, operator: bool = False) -> None:
        """Connect a client, which gets a session."""
        self.replica.client_opened(conn, self.now, "10.0.0.9")
        if certificate or operator:
            self.replica.client_proved(conn, certificate, operator, self.now)
        self.output[conn] = b""
        self.say(conn, framed(encode_connect_request(ConnectRequest(0, 4_000, 0, bytes(16)))))
        assert len(self.output[conn]) == 41, "who it is the replica has stated: there is nothing to answer"

    def told(self, conn: int, data: bytes) -> list[tuple[int, int]]:
        """The client's answers, as (xid, error)."""
        self.output[conn] = b""
        self.say(conn, data)
        return [(xid, err) for xid, err, _ in answers(self, conn)]
