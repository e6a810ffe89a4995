"""A store as one process uses it: the process joins the state in each session, and checks its location. See `_locator`."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from functools import cached_property

from synod.base import (
    NoAuth,
    NodeExists,
    OutcomeUnknown,
    SessionExpired,
    SynodError,
    UserError,
)
from synod.client import Unavailable
from synod.client._internal import State, start_loop
from synod.formats.state import CELL, HAS_CALLS, POSTGRESQL, Layout, Location, RequestId
from synod.framework.state import UNCHANGED, unsaved
from synod.framework.state.cell import REQUEST_S, WITH_TABLES, CellCommits, CellStore, Member
from synod.framework.state.commit import CallTable, Committer, Delivery, Holder, Lifetimes, Loan, Narrowing, StoredEntry
lazy from synod.framework.state import postgres
lazy from synod.framework.state.postgres import CallReport, PostgresCommits, PostgresStore

from ._locator import COMMAND, LEAVE_S, MAINTENANCE, WITHOUT_TABLES, Locator


class LocatedStore:
    """A store that is used only while the cell says that the state is there. Call `open` first.

    Args:
        store: the store that the application has chosen; not opened yet.
        locator: of its state.
        has_tables: whether this process runs transactions that hold no keys.
        narrowing: returns the narrow guards of the tables that are declared so far.

    Attributes:
        lifetimes: of the keys that this process writes.
        on_tables: is called once if the state has tables, or gets them.
    """

    def __init__(
        self,
        store: CellStore | PostgresStore,
        locator: Locator,
        *,
        has_tables: bool = False,
        narrowing: Callable[[], Narrowing] | None = None,
    ) -> None:
        self._has_tables, self._narrowing = has_tables, narrowing
        self._member: Member | None = None
        self.lifetimes: Lifetimes = lambda _: store.ttl_s
        self.on_tables: Callable[[], object] | None = None
        self._is_closed = False
        self._watching: asyncio.Task[None] | None = None
        self.store = store
        self.calls: CallTable = store.calls
        self._has_marker = self._can_send = False
        self._preparing = asyncio.Lock()
        self._locator = locator
        self._cell = locator.cell
        self._token = self._cell.draw_name()[:16]
        self._session_id: int | None = None
        """The session in which the location was checked."""
        self._path: str | None = None
        self._joining = asyncio.Lock()
        self._report: CallReport | None = None
        if not isinstance(store, CellStore):
            self._report = postgres.CallReport(self._cell, locator.layout, store.rows)

    async def open(self) -> None:
        """Check the location, and open the store.

        Raises:
            UserError: the state is elsewhere, or a command is changing it.
            SynodError: the cell or the store did not respond.
        """
        try:
            await self._join()
            await self.store.open()
            if not isinstance(self.store, CellStore):  # for the keys that `synod state` writes without an instance
                with contextlib.suppress(NoAuth):
                    await CellStore(self._cell, self._locator.name, self.store.ttl_s).record_ttl()
            if not self._has_tables and await self._locator.unmark_tables():
                await self._note_location()
        except BaseException:
            await self.close()
            raise
        self._cell.add_listener(self._on_state)
        if not self._has_tables:
            self._watching = start_loop(
                self._cell, f"the watch on the location of {self._locator.name}", self._watch_location
            )
        if self._report is not None:
            self._report.start()

    async def close(self) -> None:
        """Close the store, and stop counting as one of its instances."""
        self._is_closed = True
        self._cell.remove_listener(self._on_state)
        if self._watching is not None:
            self._watching.cancel()
        try:
            if self._report is not None:
                await self._report.close()
        finally:
            await self.store.close()
        self._member = None
        await self._leave()

    @property
    def locator(self) -> Locator:
        """The locator of this state."""
        return self._locator

    @property
    def session_path(self) -> str | None:
        """The ephemeral znode that keeps `synod state` from changing the state; None until this session is checked."""
        return self._path if self._cell.session_id == self._session_id else None

    @property
    def member(self) -> Member | None:
        """What the commits of this session depend on; None until it has joined."""
        return self._member if self._cell.session_id == self._session_id else None

    @cached_property
    def narrowing(self) -> Narrowing | None:
        """The narrow guards of this process. Its name as a client has their signature, so they never change."""
        return self._narrowing() if self._narrowing and isinstance(self.store, CellStore) else None

    async def join(self) -> Member:
        """Count as an instance, as a script must before it commits."""
        while (member := self.member) is None:
            if self._is_closed:
                raise unsaved(Unavailable, "this instance is shutting down", "Try again.")
            await self._rejoin()
        return member

    async def refresh(self) -> None:
        """Find out whether the state has got tables, or an operator has deleted its znodes."""
        async with _in_time(self._locator.name), self._joining:
            is_joined = (member := self.member) is not None and await self._cell.exists(member.path) is not None
            if not self._is_closed:
                await (self._note_location() if is_joined else self._join())

    async def has_others_from_before(self, zxid: int) -> bool:
        """Return whether another process has been using the state since before a change to the cell."""
        paths = {f"{self._locator.clients_path}/{name}" for name in await self._locator.clients()} - {self._path}
        stats = await asyncio.gather(*map(self._cell.exists, paths))
        return any(stat is not None and stat.ephemeral_owner and stat.czxid < zxid for stat in stats)

    async def _note_location(self) -> None:
        path, (location, version) = self._path, await self._locator.read_version()
        if path is not None and path == self._path:
            has_tables = self._has_tables or location is None or location.has_tables
            self._member = Member(self._receipt_of(path), None if has_tables else (self._locator.path, version))

    def _receipt_of(self, path: str) -> str:
        """A receipt must have one writer, and the direct writes of a system use its znode below `clients`."""
        has_direct_writes = self._locator.name.startswith("system:") and isinstance(self.store, CellStore)
        return f"{self._locator.layout.root}/receipt-{path.rpartition('/')[2]}" if has_direct_writes else path

    async def _watch_location(self) -> None:
        while not self._cell.is_closed:
            with contextlib.suppress(SynodError):
                async for change in self._cell.watch(self._locator.path):
                    if (location := Location.of(change.data or b"")) and location.has_tables and self.on_tables:
                        on_tables, self.on_tables = self.on_tables, None
                        on_tables()
            await asyncio.sleep(LEAVE_S)

    @cached_property
    def committer(self) -> Committer:
        """Saves the writes of this process."""
        store, lifetimes = self.store, lambda key: self.lifetimes(key)
        if isinstance(store, CellStore):
            return Committer(CellCommits(store, self, lifetimes))
        return Committer(PostgresCommits(store, lifetimes, has_tables=self._has_tables))

    async def read(self, key: str) -> bytes:
        """Return the current state of a key."""
        state = await self.store.read(key)
        if self._cell.session_id != self._session_id:  # afterward, because a read can continue in a new session
            await self._rejoin()
            return await self.store.read(key)
        return state

    async def read_many(self, keys: list[str]) -> list[tuple[str, bytes]]:
        """Return those of some distinct keys that have a state at one moment, each with that state."""
        states = await self.store.read_many(keys)
        if self._cell.session_id != self._session_id:  # as in `read`
            await self._rejoin()
            return await self.store.read_many(keys)
        return states

    async def load(self, key: str, holder: Holder, request: RequestId | None) -> StoredEntry:
        """Load a key for a write. The read is current, because the owner may have lost the key without knowing."""
        if self._cell.session_id != self._session_id or key in self.committer.pending:
            await self._settle(key)
        return StoredEntry(self.committer, key, holder, *await self.committer.backend.load(key, request))

    async def load_for_call(self, key: str, holder: Holder, call: Delivery) -> StoredEntry | None:
        """Load a key for a stored call, which the save then deletes. Return None if the call is gone."""
        await self._settle(key)
        seen, slot = await self.committer.backend.load(key, call)
        assert slot is not None
        return None if slot.value is None else StoredEntry(self.committer, key, holder, seen, None, (call.name,))

    async def lend(self, key: str, holder: Holder, token: int) -> Loan:
        """Load a key for a transaction."""
        await self._settle(key)
        return await self.committer.backend.lend(key, holder, token)

    async def _settle(self, key: str) -> None:
        """Join, and wait for a write to the key that is still in flight, as that of a canceled request may be."""
        await self.join()
        if key in self.committer.pending:
            await self.committer.drain()

    async def revoke(self, loan: Loan) -> None:
        """Make a late commit with this loan harmless."""
        await self.committer.backend.revoke(loan)

    async def prepare_calls(self) -> None:
        """Create the place for calls and the marker `HAS_CALLS`, before the first send."""
        if self._can_send:
            return
        try:
            async with asyncio.timeout(2 * REQUEST_S), self._preparing:
                if not self._can_send:
                    await self.calls.prepare()
                if not self._has_marker:
                    await self._cell.ensure_path(self._locator.marker_path)
                self._has_marker = self._can_send = True
        except TimeoutError, OutcomeUnknown:
            raise unsaved(
                Unavailable,
                f"{self._locator.name} could not prepare for its first task, because the cell or the store is "
                "not responding",
                "Try again later.",
            ) from None

    async def keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the keys that start with a prefix, without reading their states."""
        await self._rejoin()
        async for page in self.store.keys(prefix):
            yield page

    async def pages(self, prefix: str = "") -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yield the keys that start with a prefix, with their states."""
        await self._rejoin()
        async for page in self.store.pages(prefix):
            yield page

    async def _on_state(self, state: State) -> None:
        if state == "connected":
            with contextlib.suppress(SynodError):  # the next request tries again, and reports the error
                await self._rejoin()

    async def _rejoin(self) -> None:
        async with _in_time(self._locator.name), self._joining:
            if self._cell.session_id != self._session_id:
                await self._join()

    async def _join(self) -> None:
        await self._cell.ensure_path(self._locator.clients_path)
        session_id = self._cell.session_id
        kind = WITH_TABLES if self._has_tables else WITHOUT_TABLES
        signature = "" if self.narrowing is None else f"{self.narrowing.signature}."
        self._path = f"{self._locator.clients_path}/{kind}{signature}{self._token}-{session_id:x}"
        for path in sorted({self._path, self._receipt_of(self._path)}):
            with contextlib.suppress(NodeExists):
                await self._cell.create(path, ephemeral=True)
        try:
            await self.check(settles=True)
            if self._has_tables:
                await self._locator.mark_tables()
            await self._note_location()
        except UserError:
            await self._leave()
            raise
        self._session_id = session_id

    async def _leave(self) -> None:
        path, self._path = self._path, None
        if path is not None:
            for own in sorted({path, self._receipt_of(path)}, reverse=True):
                await self._locator.leave(own)

    async def check(self, *, settles: bool = False) -> bool:
        """Return whether the state exists. With `settles`, record the location of a new state.

        Raises:
            UserError: the state is elsewhere or incomplete, or a command is changing it.
        """
        locator, store, name = self._locator, self.store, self._locator.name
        clients = await locator.clients()
        self._has_marker, self._can_send = HAS_CALLS in clients, False
        if COMMAND in clients:
            raise UserError(
                f"a restore or `synod state` is changing the data of {name}. Start it when that command has finished."
            )
        location = await locator.read()
        if location is None and not settles:
            return False
        location = location or await locator.settle(await self._first_location())
        locator.check_finished(location)
        if not isinstance(store, CellStore) and location.store == POSTGRESQL:
            await locator.check_database(location, store.rows)
            store.state_id = location.state_id
        elif not isinstance(store, CellStore):
            raise unsaved(
                UserError,
                f"the data of {name} is in the cell, but this instance has a database URL in state=",
                f"Pass state=True, or stop all instances and run `synod state {name} --move-to postgresql "
                f"--database URL`. {MAINTENANCE}",
                outcome=UNCHANGED,
            )
        elif location.store != CELL:
            raise unsaved(
                UserError,
                f"the data of {name} is in {location}, but this instance has state=True",
                f"Pass that database's URL as state=, or stop all instances and run `synod state {name} --move-to cell "
                f"--database URL`. {MAINTENANCE}",
                outcome=UNCHANGED,
            )
        return True

    async def _first_location(self) -> Location:
        if isinstance(self.store, CellStore) or await self._cell.exists(Layout(self._locator.name).keys):
            return Location(CELL)
        return Location(POSTGRESQL, self.store.rows.database.address, await self.store.rows.ensure_id())


@contextlib.asynccontextmanager
async def _in_time(name: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(REQUEST_S):
            yield
    except TimeoutError, OutcomeUnknown, SessionExpired:
        cause = f"the data of {name} could not be read, because the cell is not responding"
        raise unsaved(Unavailable, cause, "Try again later.", outcome=UNCHANGED) from None
