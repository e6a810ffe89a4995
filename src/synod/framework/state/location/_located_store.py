"""Records in the cell which store holds a service's state, so that no instance starts on missing or stale data.

    /state/NAME/location           JSON: the store, and a command that was interrupted
    /state/NAME/clients/ID         ephemeral: an instance that uses the state
    /state/NAME/clients/command    ephemeral: the `synod state` command that is changing it
    /state/NAME/clients/has-calls  persistent, from the first stored call until the state is deleted
    /state/NAME/receipt-ID         ephemeral: the receipt of a system's commits. A service uses `clients/ID`

An instance first creates its znode, and then checks the location. A command creates its znode in a transaction that
deletes and recreates `clients`, which fails if a client is in it. So an existing location changes only while no instance
has a session. An instance that gets a new session checks the location again before it uses the state.

Transactions on tables hold no keys, so every other writer must advance stamps and guards (see the stores). A client with tables
therefore marks the location before its first transaction. The commits of this version notice the mark. Earlier versions refuse a
marked location when they join, and the client lists the others after the mark, so one of the two sides always sees the other.

The database is recognized by an ID in its tables, so it can change its address or be restored on another server.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from contextvars import Context
from functools import cached_property
from typing import Final

from synod.base import (
    BadVersion,
    NoAuth,
    NodeExists,
    NoNode,
    NotEmpty,
    OutcomeUnknown,
    SessionExpired,
    SynodError,
    UserError,
)
from synod.client import Cell, State, Unavailable
from synod.client._internal import barrier
from synod.formats.state import CELL, HAS_CALLS, POSTGRESQL, Layout, Location, RequestId
from synod.framework.state import UNCHANGED, unsaved
from synod.framework.state.cell import REQUEST_S, WITH_TABLES, CellCommits, CellStore, Member
from synod.framework.state.commit import CallTable, Committer, Delivery, Holder, Lifetimes, Loan, Narrowing, StoredEntry
from synod.framework.state.postgres import CallReport, PostgresCommits, PostgresRows, PostgresStore
from synod.wire import ACL, OPEN_ACL, Check, Create, Delete, SetData

_MAINTENANCE: Final = "With --join, restart each machine with --instances 0, which keeps the cell running."


_COMMAND: Final = "command"

_WITHOUT_TABLES: Final = "keys-"
"""This or `WITH_TABLES` begins the name of a client. Those of versions before 0.6.0 have neither."""

_LEAVE_S: Final = 1.0
"""Maximum wait for the deletion of a client's znode, which also ends with its session."""


class Locator:
    """Reads and changes the location of one state.

    Args:
        cell: a started client.
        name: of the service, or `system:NAMESPACE`.
        chroot: of the state, for a client that has no chroot itself.
    """

    def __init__(self, cell: Cell, name: str, *, chroot: str = "") -> None:
        self.cell = cell
        self.name = name
        self.layout = Layout(name, chroot=chroot)
        self.path = f"{self.layout.root}/location"
        self.clients_path = f"{self.layout.root}/clients"
        self.command_path = f"{self.clients_path}/{_COMMAND}"
        self.marker_path = f"{self.clients_path}/{HAS_CALLS}"

    async def read(self) -> Location | None:
        """Return the location, or None if the cell knows of no such state."""
        return (await self.read_version())[0]

    async def read_version(self) -> tuple[Location | None, int]:
        """Return the location with the version of its znode."""
        await barrier(self.cell)
        try:
            data, stat = await self.cell.get(self.path)
        except NoNode:
            return None, 0
        if (location := Location.of(data)) is None:
            raise UserError(f"the znode {self.path} was not written by synod. Restore it from a backup.")
        return location, stat.version

    async def mark_tables(self) -> None:
        """Record that the state has tables, for a client that has created its znode.

        Raises:
            UserError: an earlier version uses the state.
        """
        await self._refuse_earlier_versions()  # before the mark too, which would stop them at their next session
        await self.cell.set(self.clients_path, b"")  # fails an `unmark_tables` that has not seen this client
        while (found := await self.read_version())[0] is not None and not found[0].has_tables:
            with contextlib.suppress(BadVersion):
                await self.cell.set(self.path, found[0]._replace(has_tables=True).encode(), version=found[1])
        await self._refuse_earlier_versions()

    async def has_earlier_versions(self) -> bool:
        """Return whether a version of synod before 0.6.0 uses the state."""
        names = set(await self.clients()) - {_COMMAND, HAS_CALLS}
        return not all(name.startswith((WITH_TABLES, _WITHOUT_TABLES)) for name in names)

    async def has_clients_with_tables(self) -> bool:
        """Return whether a process with tables uses the state."""
        return any(name.startswith(WITH_TABLES) for name in await self.clients())

    async def _refuse_earlier_versions(self) -> None:
        if await self.has_earlier_versions():
            raise unsaved(
                UserError,
                f"{self.name} has tables, and another of its instances runs a version of synod before 0.6.0",
                "First upgrade all instances, without tables. One that was killed counts until its session expires.",
                outcome=UNCHANGED,
            )

    async def unmark_tables(self) -> bool:
        """Remove that mark if no client has tables any more, as after a rollback. Return whether it was removed."""
        location, version = await self.read_version()
        if location is None or not location.has_tables:
            return False
        names, stat = await self.cell.children_stat(self.clients_path)
        if not any(name.startswith(WITH_TABLES) for name in names):
            with contextlib.suppress(BadVersion):
                unmarked = SetData(self.path, location._replace(has_tables=False).encode(), version)
                await self.cell.multi([Check(self.clients_path, stat.version), unmarked])
                return True
        return False

    async def clients(self) -> list[str]:
        """Return the names of the clients' znodes."""
        try:
            return await self.cell.children(self.clients_path)
        except NoNode:
            return []

    async def instances(self) -> int:
        """Return the number of instances that use the state."""
        return len(set(await self.clients()) - {_COMMAND, HAS_CALLS})

    async def has_had_calls(self) -> bool:
        """Return whether the state has the marker `HAS_CALLS`."""
        return HAS_CALLS in await self.clients()

    async def mark_calls(self, *, has_calls: bool) -> None:
        """Create or delete the marker `HAS_CALLS`, within `exclusive`."""
        if await self.has_had_calls() != has_calls:
            await self.check_exclusive()
            change = Create(self.marker_path) if has_calls else Delete(self.marker_path)
            await self.cell.multi([Check(self.command_path), change])

    async def lifetimes(self) -> dict[str, float | None]:
        """Return the `ttl_s` of each table's shape at the latest start."""
        with contextlib.suppress(NoNode, ValueError, TypeError):
            return dict(json.loads((await self.cell.get(self.layout.lifetimes))[0]))
        return {}

    async def record_lifetimes(self, lifetimes: dict[str, float | None]) -> None:
        """Set what `lifetimes` returns."""
        await self.cell.ensure_path(self.layout.lifetimes)
        await self.cell.set(self.layout.lifetimes, json.dumps(lifetimes).encode())

    async def settle(self, location: Location) -> Location:
        """Record the location of a new state, unless another instance was faster. Return what is recorded."""
        with contextlib.suppress(NodeExists):
            await self.cell.create(self.path, location.encode())
        return await self.read() or location

    @contextlib.asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Keep instances and other commands away from the state.

        Raises:
            UserError: an instance or another command is running.
        """
        await self.cell.ensure_path(self.clients_path)
        paths = [self.clients_path]
        if await self.has_had_calls():
            paths.append(self.marker_path)
        try:
            await self.cell.multi([*map(Delete, paths[::-1]), *map(Create, paths), Create(self.command_path, flags=1)])
        except NotEmpty:
            count = await self.instances()
            who = f"{count} of its instances" if count else "another `synod state` command, or a restore"
            raise UserError(
                f"the state of {self.name} is in use by {who}. Nothing was changed. Stop every process that uses it, "
                "and try again. A process that was killed counts until its session expires. "
                f"{_MAINTENANCE}"
            ) from None
        session_id = self.cell.session_id
        try:
            yield
        finally:
            if self.cell.session_id == session_id:
                await self.leave(self.command_path)

    @contextlib.asynccontextmanager
    async def shared(self) -> AsyncIterator[str]:
        """Count as an instance, so that `exclusive` fails, and yield that znode. Raise `UserError` if a command is running."""
        await self.cell.ensure_path(self.clients_path)
        path = f"{self.clients_path}/{_WITHOUT_TABLES}{self.cell.draw_name()}"
        await self.cell.create(path, ephemeral=True)
        try:
            if _COMMAND in await self.clients():
                raise UserError(
                    f"another command is changing the state of {self.name}. Nothing was changed. Try again afterward."
                )
            yield path
        finally:
            await self.leave(path)

    async def check_exclusive(self) -> None:
        """Raise `Unavailable` if `exclusive` has ended early, as it does while the process is suspended."""
        await self.check_held(self.command_path)

    async def check_held(self, path: str) -> None:
        """Raise `Unavailable` unless this session still has the znode of `exclusive` or `shared`."""
        stat = await self.cell.exists(path)
        if stat is None or stat.ephemeral_owner != self.cell.session_id:
            raise Unavailable("this command has lost its session with the cell, so it has stopped. Run it again.")

    async def record(self, location: Location | None, acl: tuple[ACL, ...] = OPEN_ACL) -> None:
        """Replace or remove the location, within `exclusive`. A new znode gets `acl`."""
        await self.check_exclusive()
        if location is None:
            await self.mark_calls(has_calls=False)
        exists = await self.cell.exists(self.path) is not None
        if location is not None:
            data = location.encode()
            change = SetData(self.path, data) if exists else Create(self.path, data, acl)
            await self.cell.multi([Check(self.command_path), change])
        elif exists:
            await self.cell.multi([Check(self.command_path), Delete(self.path)])

    async def leave(self, path: str) -> None:
        """Delete a client's znode, if that is possible without a long wait."""
        if self.cell.state == "connected":
            with contextlib.suppress(SynodError):
                await self.cell.delete(path, timeout=_LEAVE_S)

    def check_finished(self, location: Location) -> None:
        """Raise `UserError` if an interrupted command has left the state incomplete."""
        if location.unfinished:
            raise unsaved(
                UserError,
                f"`{location.command(self.name)}` was interrupted, so the state may be incomplete",
                "Run that command again.",
                outcome=UNCHANGED,
            )

    async def check_database(self, location: Location, rows: PostgresRows) -> None:
        """Raise `UserError` unless this is the database that holds the state."""
        if await rows.find_id() != location.state_id:
            raise unsaved(
                UserError,
                f"the state of {self.name} is in {location}, and the database that was given, {rows.database.address}, "
                "does not have it",
                "Correct the URL, or restore the database from its backup. If "
                f"the data is lost for good, run `synod state {self.name} --forget-database --yes`.",
                outcome=UNCHANGED,
            )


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
        self._report = CallReport(self._cell, locator.layout, store.rows) if isinstance(store, PostgresStore) else None

    async def open(self) -> None:
        """Check the location, and open the store.

        Raises:
            UserError: the state is elsewhere, or a command is changing it.
            SynodError: the cell or the store did not respond.
        """
        try:
            await self._join()
            await self.store.open()
            if isinstance(self.store, PostgresStore):  # for the keys that `synod state` writes without an instance
                with contextlib.suppress(NoAuth):
                    await CellStore(self._cell, self._locator.name, self.store.ttl_s).record_ttl()
            if not self._has_tables and await self._locator.unmark_tables():
                await self._note_location()
        except BaseException:
            await self.close()
            raise
        self._cell.add_listener(self._on_state)
        if not self._has_tables:
            self._watching = Context().run(self._cell.run_in_background, self._watch_location())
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
            await asyncio.sleep(_LEAVE_S)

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
        except (TimeoutError, OutcomeUnknown):
            raise unsaved(
                Unavailable,
                f"{self._locator.name} could not prepare for its first stored call, because the cell or the store is "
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
        kind = WITH_TABLES if self._has_tables else _WITHOUT_TABLES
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
        for own in () if path is None else sorted({path, self._receipt_of(path)}, reverse=True):
            await self._locator.leave(own)

    async def check(self, *, settles: bool = False) -> bool:
        """Return whether the state exists. With `settles`, record the location of a new state.

        Raises:
            UserError: the state is elsewhere or incomplete, or a command is changing it.
        """
        locator, store, name = self._locator, self.store, self._locator.name
        clients = await locator.clients()
        self._has_marker, self._can_send = HAS_CALLS in clients, False
        if _COMMAND in clients:
            raise UserError(
                f"a restore or `synod state` is changing the state of {name}. Start it when that command has finished."
            )
        location = await locator.read()
        if location is None and not settles:
            return False
        location = location or await locator.settle(await self._first_location())
        locator.check_finished(location)
        if isinstance(store, PostgresStore) and location.store == POSTGRESQL:
            await locator.check_database(location, store.rows)
            store.state_id = location.state_id
        elif isinstance(store, PostgresStore):
            raise unsaved(
                UserError,
                f"the state of {name} is in the cell, but this instance has a database URL in state=",
                f"Pass state=True, or stop all instances and run `synod state {name} --move-to postgresql "
                f"--database URL`. {_MAINTENANCE}",
                outcome=UNCHANGED,
            )
        elif location.store != CELL:
            raise unsaved(
                UserError,
                f"the state of {name} is in {location}, but this instance has state=True",
                f"Pass that database's URL as state=, or stop all instances and run `synod state {name} --move-to cell "
                f"--database URL`. {_MAINTENANCE}",
                outcome=UNCHANGED,
            )
        return True

    async def _first_location(self) -> Location:
        if not isinstance(self.store, PostgresStore) or await self._cell.exists(Layout(self._locator.name).keys):
            return Location(CELL)
        return Location(POSTGRESQL, self.store.rows.database.address, await self.store.rows.ensure_id())


@contextlib.asynccontextmanager
async def _in_time(name: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(REQUEST_S):
            yield
    except (TimeoutError, OutcomeUnknown, SessionExpired):
        cause = f"the state of {name} could not be read, because the cell is not responding"
        raise unsaved(Unavailable, cause, "Try again later.", outcome=UNCHANGED) from None
