"""One moment of a service's keys and stored calls, for `synod state --export` and `--sql`.

    source        the moment
    ------------  ----------------------------------------------------
    a backup      when it was taken
    a cell        a download as for a backup, which is not recorded
    PostgreSQL    one statement, which is read through a cursor
    ZooKeeper     none

The rows are copied to a temporary file before any is used. So they need no memory, and a slow reader keeps no transaction
open. A transaction over several keys is one write in each store, so a moment has all of it or nothing.
"""

import contextlib
import re
import sqlite3
from collections.abc import Awaitable, Callable, Iterable, Iterator
from datetime import datetime
from typing import Any, Final

from synod.base import STATE_PATH, NoNode, SynodError, UserError, printable
from synod.client._internal import split_chroot
from synod.core.tree import live_znodes
from synod.formats.state import CELL, Layout, Location, Schemas, StateValue, StoredCall, decode_shapes
from synod.framework.state.admin import StateAdmin
from synod.framework.state.bulk import Progress, Row
from synod.framework.state.location import read_schemas
from synod.framework.state.models import EMPTY
from synod.framework.state.postgres import PostgresRows
from synod.tools.backup import name_of, open_backup
from synod.tools.cli._backup import FIND_S, backups_of
from synod.tools.cli._operator import connected
lazy from synod.core.storage import BackupReader

type WithAdmin = Callable[[Callable[[StateAdmin], Awaitable[Any]]], Any]
"""Runs a function in a new session of the cell, and returns its result."""

type Entry = tuple[bytes, Row | StoredCall]
"""A key or a call, after the bytes by which an export sorts it."""

_DOWNLOAD_S: Final = 600.0
"""Longest wait for a replica to write its snapshot, as for `synod backup`."""

_OF_STATE: Final = re.compile(f"(.*{STATE_PATH}/[^/]+)/(?:location|keys)")


class NoSnapshot(UserError):
    """The state exists, but cannot be read at one moment. The message has the reason and the cure."""


class Snapshot:
    """Keys and calls in a temporary database of SQLite, whose file is private and has no name.

    Attributes:
        shapes: of the keys, at the service's latest start.
        schemas: of its tables and views.
    """

    def __init__(self) -> None:
        self.shapes: set[str] = set()
        self.schemas = Schemas()
        self._file = sqlite3.connect("")
        self._file.execute("CREATE TABLE entries (is_call, position, name, value, expires_at)")

    def close(self) -> None:
        """Free the file."""
        self._file.close()

    def add(self, entries: Iterable[Entry]) -> None:
        """Store keys and calls."""
        records = (
            (False, position, row.key.encode("utf-8", "surrogatepass"), row.value, row.expires_at)
            if isinstance(row, Row)
            else (True, position, row.name, row.value, None)
            for position, row in entries
        )
        with _temporary_space():
            self._file.executemany("INSERT INTO entries VALUES (?, ?, ?, ?, ?)", records)

    def rows(self, *, is_sorted: bool) -> Iterator[Row | StoredCall]:
        """Return all keys and calls. If they are sorted, the keys come first, in the order in which their store lists them."""
        query = "SELECT * FROM entries ORDER BY is_call, position" if is_sorted else "SELECT * FROM entries"
        with _temporary_space():
            records = self._file.execute(query)
        return (
            StoredCall(name, value) if is_call else Row(name.decode("utf-8", "surrogatepass"), value, expires_at)
            for is_call, _, name, value, expires_at in records
        )


@contextlib.contextmanager
def _temporary_space() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise NoSnapshot(
            f"cannot hold the data in a temporary file: {error}. Set TMPDIR to a directory with enough space."
        ) from None


def read_running(snapshot: Snapshot, with_admin: WithAdmin, hosts: str, timeout: float) -> None:
    """Fill a snapshot with the present state.

    Raises:
        NoSnapshot: the store or the user's rights do not allow that.
    """

    async def read_unless_in_cell(admin: StateAdmin) -> tuple[Layout, Progress] | None:
        location = await locate_complete(admin)
        if isinstance(rows := await admin.rows(location), PostgresRows):
            snapshot.shapes = await admin.shapes()
            snapshot.schemas, _ = await read_schemas(admin.locator.cell, admin.name)
            advance = admin.progress.step("reading records and tasks")
            async with contextlib.aclosing(rows.snapshot()) as pages:
                async for page in pages:
                    snapshot.add(page)
                    advance(len(page))
            await check_unchanged(admin, location)
            return None
        cell = admin.locator.cell
        if cell.is_apache_zookeeper:
            raise NoSnapshot(
                "ZooKeeper cannot send a snapshot. Convert a copy of its data directory with `synod import`, and pass "
                "the result to --from."
            )
        return Layout(admin.name, chroot=cell.chroot), admin.progress

    if (in_cell := with_admin(read_unless_in_cell)) is None:
        return
    with contextlib.ExitStack() as stack:
        try:
            backups = backups_of(hosts, _DOWNLOAD_S)
            replica = backups.replicas[-1]
            with connected(replica.http, min(timeout, FIND_S), replica.tls):
                pass  # a firewall must not cost the download's timeout
            reader = stack.enter_context(backups.open_unrecorded())
        except SynodError as error:
            raise NoSnapshot(
                f"the cell sent no snapshot: {str(error).rstrip('.')}. Run this command where `synod backup` works, "
                "with an operator's login, or pass a backup to --from."
            ) from None
        _read(snapshot, reader, "the cell's snapshot", *in_cell)


def read_backup(snapshot: Snapshot, file: str, name: str, hosts: str, progress: Progress, *, cell_id: str = "") -> None:
    """Fill a snapshot with the state in a backup, which must be of `cell_id`. Only the chroot of `hosts` is used."""
    with open_backup(file) as (reader, _):
        if cell_id not in ("", found := reader.header.cell_id.hex()):
            raise UserError(
                f"{name_of(file)} is a backup of the cell {found}, and this is the cell {cell_id}. Nothing was changed. "
                "To copy records from it anyway, use --export with --from, and --import the lines that you need."
            )
        _read(snapshot, reader, name_of(file), Layout(name, chroot=split_chroot(hosts)[1]), progress)


async def locate_complete(admin: StateAdmin) -> Location:
    """Return where a state is, or raise `UserError` if keys may be missing there."""
    location = await admin.locate()
    if not _is_complete(location):
        admin.locator.check_finished(location)
    return location


async def check_unchanged(admin: StateAdmin, location: Location) -> None:
    """Raise `UserError` if a command has begun to import, move or delete the state."""
    if await admin.find() not in (None, location):
        raise UserError("another command has changed the data, so the export is incomplete. Export it again.")


def _is_complete(location: Location) -> bool:
    return not location.unfinished or location.unfinished.startswith("--move-to")  # a move switches after the copy


def _read(snapshot: Snapshot, reader: BackupReader, called: str, layout: Layout, progress: Progress) -> None:
    location_path, taken_at = f"{layout.root}/location", reader.header.taken_ms / 1000
    about: dict[str, bytes] = {}
    advance = progress.step("reading records and tasks")

    def entries() -> Iterator[Entry]:
        for path, data, mtime_ms, left_ms in live_znodes(reader.chunks(), f"{layout.root}/"):
            directory, _, name = path.rsplit("/", 2)
            if directory == layout.keys:
                advance(1)
                if (value := StateValue.of(path, data)).state != EMPTY:
                    expires_at = None if value.ttl_ms is None else (mtime_ms + value.ttl_ms) / 1000
                    if expires_at is not None and expires_at < taken_at:  # an outage has paused its lifetime
                        expires_at = taken_at + left_ms / 1000
                    yield path[len(directory) :].encode(), Row(Layout.key_of(name), value.state, expires_at)
            elif directory == layout.calls and StoredCall.is_name(name):
                advance(1)
                yield name.encode(), StoredCall(name, data)
            elif path in (location_path, layout.keys, layout.shapes, layout.schemas):
                about[path] = data

    snapshot.add(entries())
    if not about:
        roots = {found[1] for path, *_ in live_znodes(reader.chunks(), "/") if (found := _OF_STATE.fullmatch(path))}
        raise NoNode(
            f"{called} has no data at {layout.root}. It was taken at "
            f"{datetime.fromtimestamp(taken_at).astimezone():%Y-%m-%d %H:%M:%S %Z}, which may be before the service's "
            "first start. Use a later backup, or check the name, and the chroot in --cell. "
            + (
                f"It has data at: {printable(', '.join(sorted(roots)))}."
                if roots
                else "It has no data of other services."
            )
        )
    location = Location.of(about[location_path]) if location_path in about else Location(CELL)
    if location is None:
        raise UserError(f"{called} has {layout.name} in a store that this version does not know. Upgrade synod.")
    if location.store != CELL:
        raise UserError(
            f"{called} lacks the records of {layout.name}, which were in {printable(str(location))}. Read the current "
            "data with --database URL. To get old records back, restore a backup of that database into another one, "
            "--export from there, and --import the lines that you need."
        )
    if not _is_complete(location):
        raise UserError(
            f"{called} was taken during `{printable(location.command(layout.name))}`, so the data in it may be "
            "incomplete. Use one from before or after that command."
        )
    with contextlib.suppress(KeyError, ValueError):  # the keys then have no typed tables
        snapshot.shapes = decode_shapes(about[layout.shapes])
    with contextlib.suppress(KeyError, ValueError):  # the types then follow from the values
        snapshot.schemas = Schemas.decode(about[layout.schemas])
