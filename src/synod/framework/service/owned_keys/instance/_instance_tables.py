"""The engine of the tables in one instance or client. A client joins the state only for its first transaction."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context

from synod.base import UserError
from synod.framework.service.owned_keys.stored_calls import Outbox
from synod.framework.state.cell import CellStore
from synod.framework.state.location import LocatedStore
from synod.framework.state.views import Views
from synod.framework.tables import Catalog, CheckedStore, Engine, Writer, report_duplicates


class InstanceTables:
    """Call `close` at the end.

    Args:
        read: returns the current state of a key.
        located: the store through which transactions commit.
        outbox: takes the calls that transactions send.
    """

    def __init__(
        self,
        catalog: Catalog,
        read: Callable[[str], Awaitable[bytes]],
        views: Callable[[], Views],
        located: LocatedStore,
        outbox: Outbox,
    ) -> None:
        self.engine = Engine(catalog, read, views, self._joined_writer)
        self._located, self._outbox = located, outbox
        self._writer: Writer | None = None
        self._is_prepared = False
        self._checks: asyncio.Task[None] | None = None

    async def _joined_writer(self) -> Writer:
        await self._located.join()
        if not self._is_prepared:  # a script may precede the first instance
            await self._located.committer.backend.repair()
            self._is_prepared = True
        return self._writer_now()

    def _writer_now(self) -> Writer:
        if self._writer is None:
            catalog, outbox = self.engine.catalog, self._outbox
            self._writer = Writer(catalog, self._located, outbox, lambda: outbox.is_running)
        return self._writer

    async def open_for_writes(self) -> CheckedStore:
        """Prepare an instance, and return what loads its writes. Raise `UserError` if the store cannot serve its tables."""
        store = self._located.store
        expiring = [schema.template for schema in self.engine.catalog.schemas if schema.ttl_s]
        if expiring and isinstance(store, CellStore) and not store.can_expire:
            raise UserError(
                f"ttl_s of the table {expiring[0]} needs znodes with a time to live, which the server lacks. Apache "
                "ZooKeeper needs extendedTypesEnabled=true."
            )
        writer = await self._joined_writer()
        writer.follow_calls(self._outbox.scan_soon)
        return self.checked_store()

    def checked_store(self) -> CheckedStore:
        """Return what loads the writes of an instance."""
        return CheckedStore(self.engine, self._writer_now())

    def note_started(self) -> None:
        """Start the checks that must not delay an instance."""
        cell = self._located.locator.cell
        self._checks = Context().run(cell.run_in_background, report_duplicates(self.engine, self._located))

    def close(self) -> None:
        """Stop the background work."""
        if self._checks is not None:
            self._checks.cancel()
        self.engine.unsaved.close()
        if self._writer is not None:
            self._writer.close()
