"""A write: anything that changes stored data. If it has a key, it waits for that key in the instance that owns it.

    kind          created by                               what runs when it has its key
    ------------  ---------------------------------------  -------------------------------------------------------
    request       `Dispatcher`, from an HTTP request       the application
    call          `KeyedFunction`, when it is awaited      the function
    stored call   `deliver`, when a sent call is due       the function, whose save deletes the call
    loan          `Borrower`, for a transaction            `lend`, which holds the key until the borrower is done

Each kind can also arrive from another instance (`_http`). Its response is a series of ASGI messages, because that is what
instances send to each other and store for retries.

A write has no field for its transaction, because a transaction creates writes itself.
"""

from collections.abc import Awaitable, Callable
from typing import Final, Literal, NamedTuple

from synod.framework.http.asgi import App, Scope, Send, Upload
from synod.framework.http.peers import Call
from synod.framework.service.routes import Keyed
from synod.framework.shards import NO_IDS, WAIT_S, Busy, RunIds
from synod.framework.state.commit import Delivery

type Kind = Literal["request", "call", "stored call", "loan"]

type Handler = Callable[[Send], Awaitable[None]]
"""What runs while a write holds its key. It passes the response to its argument."""

PATIENCE_S: Final = 0.1
"""How long a handler that can restart waits for a loan. That is enough for a queue of some dozen commits."""

_DEFAULT_OPTIONS: Final = Keyed()


class LoanRequest(NamedTuple):
    """What a borrower asks for.

    Attributes:
        key: the key.
        borrower: the name of the borrowing instance.
        busy: what to do if the key is in use.
        wait_s: the longest wait for the key; None for the default, which is extended while the queue moves.
        hold_s: after this time, the lender revokes the loan.
    """

    key: str
    borrower: str
    busy: Busy
    wait_s: float | None
    hold_s: float

    @property
    def keyed(self) -> Keyed:
        """The options of the write that holds the key for the borrower."""
        return Keyed("", self.busy, WAIT_S if self.wait_s is None else self.wait_s, self.hold_s, read_only=True)


class Write:
    """One write in one instance. Its creator closes `upload` when the write is over.

    Args:
        kind: of the write.
        path: names the route, or the function and the parameters of its key.
        headers: include the idempotency key, and whatever else a retry is recognized by.
        upload: the body. It also notices when the caller leaves.
        scope: the HTTP request in which the write has arrived; None if the write starts in this process.
    """

    # The fields have defaults here, because most writes set few of them, and each assignment costs time.
    key = ""
    keyed: Keyed = _DEFAULT_OPTIONS
    """The options of the route or the function."""
    max_body_bytes: int | None = None
    chain: tuple[str, ...] = ()
    """The keys that the write's callers hold."""
    needs_owner = True
    """False for a write that runs where it arrives, as on tables. Its key is empty, or names its stored response."""
    ids: RunIds = NO_IDS
    """Known once the body has been read."""

    # -- how it has arrived
    method = "POST"
    query = b""
    is_local = False
    """Whether it has started in this process. Its `scope` is then empty."""
    is_internal = False
    """Whether it has arrived at the internal port, from another instance or from a `Transport`."""
    may_forward = True
    """Otherwise, its sender tries the next owner, so that writes cannot circle."""
    is_resent = False
    """Whether an earlier attempt may still be on its way."""

    # -- a request
    app: App | None = None
    declared_headers: frozenset[bytes] = frozenset()
    """The headers that the application's routes take. They may identify the caller."""
    route_counts: list[float] | None = None
    """Where its restarts are counted."""

    # -- a call or a stored call
    function = ""
    is_task = False
    """Whether the function has outside effects, and so is no transaction."""
    delivery: Delivery | None = None
    has_failed_before = False
    error: BaseException | None = None
    """What the function of a stored call has raised."""
    unreachable_owner = ""
    """The name of the instance at which forwarding gave up, because there was no connection, or it broke."""

    # -- a loan
    loan: LoanRequest | None = None
    adopt: Callable[[Call], bool] | None = None
    """Is offered the forwarded loan when that first wakes. If it returns True, forwarding ends, and the borrower must
    `abandon` the `Call`. An open response then needs no task and no timer."""
    is_settled = False
    """Whether the borrower has promised that no commit with the loan can be applied any more."""

    def __init__(
        self, kind: Kind, path: str, headers: list[tuple[bytes, bytes]], upload: Upload, scope: Scope | None = None
    ) -> None:
        self.kind: Final = kind
        self.path = path
        self.headers = headers
        self.upload = upload
        if scope is None:
            self.scope: Scope = {}
            self.is_local = True
        else:
            self.scope, self.method, self.query = scope, scope["method"], scope.get("query_string", b"")

    @property
    def has_key(self) -> bool:
        """Whether other writes can wait for this one. An empty `key` does not tell: it is also that of the path `/`."""
        return self.needs_owner or bool(self.key)
