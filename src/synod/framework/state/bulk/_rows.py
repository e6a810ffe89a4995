"""Keys, stored responses and calls in bulk, independent of the store: what `synod state` exports, imports and moves."""

import re
from collections.abc import AsyncIterator, Sequence
from typing import Final, Literal, NamedTuple, Protocol
from urllib.parse import quote

from synod.formats.state import Usage
from synod.framework.state.commit import CallTable

type Kind = Literal["keys", "responses", "calls"]
KEYS: Final = "keys"
RESPONSES: Final = "responses"
CALLS: Final = "calls"
KINDS: Final[tuple[Kind, ...]] = (KEYS, RESPONSES, CALLS)
TITLES: Final[dict[Kind, str]] = {KEYS: "records", RESPONSES: "responses", CALLS: "tasks"}
"""What messages call the rows of each kind."""

PAGE_ROWS: Final = 200
"""Maximum number of rows that are read or written together: 52 MB if all states have the maximum size."""


def as_text(key: str) -> str:
    """Return a key as text that both PostgreSQL and SQLite accept."""
    return re.sub("[%\0\ud800-\udfff]", lambda found: quote(found[0], errors="surrogatepass"), key)


class Row(NamedTuple):
    """A key with its state, a stored response or a stored call.

    Attributes:
        key: the key; for a response, the path of its znode below the service's root; for a call, its name.
        value: the encoded state, response or call.
        expires_at: in seconds since 1970, or None.
    """

    key: str
    value: bytes
    expires_at: float | None = None


class Rows(Protocol):
    """All rows of one service or system in one store."""

    @property
    def calls(self) -> CallTable:
        """The stored calls, as instances use them. Call its `prepare` before you put any."""
        ...

    async def usage(self, kind: Kind) -> Usage:
        """Return how much is stored, and the limits."""
        ...

    async def get(self, key: str) -> bytes | None:
        """Return the state of one key, or None if it has none."""
        ...

    def pages(self, kind: Kind, prefix: str = "") -> AsyncIterator[list[Row]]:
        """Yield all rows, or the keys that start with a prefix, some at a time. This is not a snapshot."""
        ...

    async def put(self, kind: Kind, rows: Sequence[Row]) -> None:
        """Create or replace up to `PAGE_ROWS` rows. A key with an empty state is deleted."""
        ...

    async def clear(self) -> None:
        """Delete all rows."""
        ...
