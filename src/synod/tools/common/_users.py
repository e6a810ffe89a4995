"""The records of the users that log in with a token, as a client reads them."""

import asyncio
from typing import Final

from synod.base import NoNode
from synod.wire import ACL, PERM_ALL
lazy from synod.client import Cell

USERS_PATH: Final = "/zookeeper/synod/users"
"""The znode above those of the users: `USERS` of `synod.core.replica`, which takes long to load."""

OPERATORS_ONLY: Final = (ACL(PERM_ALL, "digest", "operators:-"),)
"""Only operators pass this list, because they pass every list: no password has the hash `-`."""

MARK: Final = "ca:"
"""Begins a line of a user's record that names a CA. The other lines are hashes of tokens, which have no colon."""


def tokens_in(record: bytes) -> list[str]:
    """Return the hashes of the tokens in a user's record. That of a removed user has none, and keeps the identity."""
    return [line for line in record.decode(errors="replace").split("\n")[1:] if not line.startswith(MARK)]


async def records(cell: Cell) -> dict[str, bytes]:
    """Return the records of the users that can log in, in the order of their names."""

    async def record_of(name: str) -> bytes:
        try:
            return (await cell.get(f"{USERS_PATH}/{name}"))[0]
        except NoNode:
            return b""

    try:
        names = sorted(await cell.children(USERS_PATH))
    except NoNode:
        return {}
    found = await asyncio.gather(*map(record_of, names))
    return {name: record for name, record in zip(names, found, strict=True) if tokens_in(record)}


def without_tokens(record: bytes) -> bytes:
    """Return the line of a user's record that has the identity and the rights. Alone, it is the record of a removed user."""
    return record.partition(b"\n")[0]
