"""A single replica with limited and unlimited users."""

from core.replica.replica_logins import Cell, auth
from synod.core.replica import (
    BACKUP,
    METRICS,
    READ,
    USERS,
    WRITE,
    Rights,
    digest_identity,
    token_hash,
    user_record,
)
from synod.wire import (
    XID_AUTH,
    XID_NOTIFICATION,
    ConnectRequest,
    Create,
    Request,
    decode_connect_response,
    encode_connect_request,
    encode_request,
    framed,
)

RIGHTS = {
    "shop": Rights(WRITE, ("/apps/shop", "/locks")),
    "viewer": Rights(READ, ("/apps/shop",)),
    "reader": Rights(READ),
    "backups": Rights(BACKUP),
    "metrics": Rights(METRICS),
    "free": None,
}
INSIDE, OUTSIDE = "/apps/shop/a", "/apps/shopping"
OPERATOR = 1


def record(name: str, rights: Rights | None) -> bytes:
    return user_record(digest_identity(f"{name}:token".encode()) or b"", [token_hash(b"token")], rights)


def login(name: str) -> bytes:
    return auth(f"{name}:token".encode())


def sent(*requests: Request) -> bytes:
    return b"".join(encode_request(xid, request) for xid, request in enumerate(requests, 1))


class Users(Cell):
    """A cell with the users of `RIGHTS`, whose token is `token`. Every ACL is open."""

    def __init__(self) -> None:
        super().__init__()
        self.comes(OPERATOR, operator=True)
        paths = ("/apps", "/apps/shop", INSIDE, OUTSIDE, USERS.decode())
        users = (Create(f"{USERS.decode()}/{name}", record(name, rights)) for name, rights in RIGHTS.items())
        assert set(self.errors(OPERATOR, *map(Create, paths), *users)) == {0}

    def errors(self, conn: int, *requests: Request) -> list[int]:
        """Send requests in one packet, and return their error codes. The replies must be in order."""
        said = [one for one in self.told(conn, sent(*requests)) if one[0] != XID_NOTIFICATION]
        assert [xid for xid, _ in said] == [*range(1, len(requests) + 1)]
        return [err for _, err in said]

    def connects(self, conn: int, request: ConnectRequest) -> ConnectRequest:
        """Connect a client, and return the request with which another connection can attach to its session."""
        self.replica.client_opened(conn, self.now, "10.0.0.9")
        self.say(conn, framed(encode_connect_request(request)))
        response = decode_connect_response(self.output.pop(conn)[4:])
        assert response.timeout_ms
        return request._replace(session_id=response.session_id, password=response.password)

    def logs_in(self, conn: int, name: str, *, read_only: int = 0) -> ConnectRequest:
        again = self.connects(conn, ConnectRequest(0, 40_000, 0, bytes(16), read_only))
        assert self.told(conn, login(name)) == [(XID_AUTH, 0)]
        return again
