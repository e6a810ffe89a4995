"""Makes PostgreSQL refuse to drop the tables of state, also tables that exist already."""

import contextlib
from typing import Final

from synod.base import NotApplied
from synod.formats import STATE_TABLES, needs_protection, protect

from ._postgres_pool import Database

_IS_NEEDED: Final = f"SELECT {needs_protection(STATE_TABLES)} AND $1"
_PROTECT: Final = protect(STATE_TABLES)


async def protect_tables(database: Database) -> None:
    """Protect the tables that exist, if this role may. After an outage, that is left to the next start or cleanup."""
    with contextlib.suppress(NotApplied):
        [[is_needed]] = await database.read(_IS_NEEDED, True)
        if is_needed:
            await database.read(_PROTECT)
