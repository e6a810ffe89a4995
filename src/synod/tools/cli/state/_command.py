"""`synod state`: inspect, query, limit, export, import, move and delete the state of a service."""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from synod.base import NoNode, SynodError, UserError, counted, printable
from synod.formats.state import StoredCall
from synod.system.files import MIB, FileTooLarge, read_file, read_stream
from synod.tools.cli._options import Command, Seconds, argument, cell_options, flag, option
from synod.tools.cli._output import print_error, print_json
from synod.tools.cli._text import format_table

if TYPE_CHECKING:
    from synod.client import Cell
    from synod.framework.service.routes import Spelling
    from synod.framework.state import Progress, Row, Rows
    from synod.framework.state.admin import StateAdmin
    from synod.framework.state.postgres import Database

T = TypeVar("T")

Result = tuple[object, str]
"""What to print with and without `--json`."""

_STATEMENT_S: Final = 60.0
"""Maximum time for one statement in PostgreSQL. Counting millions of keys takes longer than a request may."""

_IMPORT_BYTES_MAX: Final = 256 * MIB
"""An import is validated in memory before its first write. This is twice the default limit of a service's state in the cell."""

_SIZE_UNITS: Final = "KMGT"
_LIMIT_MAX: Final = 1 << 50
_COUNT: Final = click.IntRange(1, 1_000_000_000)
"""ZooKeeper's quotas count with 32 bits."""


class _Size(click.ParamType):  # type: ignore[type-arg]  # generic only in recent versions of click
    """A number of bytes, with an optional binary unit: `500M`, `1G` or `1.5GiB`."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:  # noqa: ANN401 -- click's
        """Return an integer, or end with a usage error."""
        found = re.fullmatch(rf"(\d{{1,16}}(?:\.\d+)?) ?(?:([{_SIZE_UNITS}])I?)?B?", str(value).upper())
        size = 0
        if found is not None:
            size = int(float(found[1]) * 1024 ** (_SIZE_UNITS.index(found[2]) + 1 if found[2] else 0))
        if not 1 <= size <= _LIMIT_MAX:
            self.fail(f"{value!r} is not a positive size, such as 500M or 1G", param, ctx)
        return size


@click.command(
    cls=Command,
    sections={
        "Export and import": "--export --snapshot --import --app --overwrite --missing-calls --ttl",
        "Queries": "--sql --from",
        "Stored calls": "--calls --retry --drop",
        "Limits": "--limit-keys --limit-bytes --limit-responses --limit-response-bytes --limit-calls --limit-call-bytes",
        "Move or delete": "--move-to --delete --forget-database --yes",
    },
)
@argument("name", "NAME", "the service, or system:NAMESPACE; without it, all names are listed", required=False)
@argument("key", "KEY", "print the state of this key, such as /items/5", required=False)
@flag("--calls", about="list the pending, overdue and failing stored calls")
@option("--retry", metavar="ID", about="make a stored call due now")
@option("--drop", metavar="ID", about="delete a stored call, so that it is never applied")
@flag("--export", about="print all keys and stored calls as JSON Lines")
@flag("--snapshot", about="with --export: fail unless all keys and calls can be read at one moment")
@option("--sql", metavar="QUERY", about="query one moment of the state; the keys /items/{sku} are the table `items`")
@option("--from", "backup", metavar="BACKUP", about="with --sql or --export: read a backup instead of the cell")
@option("--import", "file", metavar="FILE", about="add the keys and calls of an export; - is standard input")
@option("--app", metavar="MODULE:APP", about="with --import: spell the keys as this application does")
@flag("--overwrite", about="with --import: replace keys that have a different state")
@option(
    "--missing-calls",
    type=click.Choice(["add", "skip"]),
    metavar="ACTION",
    about="with --import: `add` or `skip` the calls that are not pending, and so may have run",
)
@option(
    "--ttl",
    type=Seconds(min=1, is_finite=True),
    metavar="SECONDS",
    about="with --import: keys without expires_at expire after this time, such as 1d",
)
@option("--limit-keys", type=_COUNT, metavar="N", about="set the maximum number of keys")
@option("--limit-bytes", type=_Size(), metavar="SIZE", about="set the maximum size of all keys, such as 1G")
@option("--limit-responses", type=_COUNT, metavar="N", about="set the maximum number of stored responses")
@option("--limit-response-bytes", type=_Size(), metavar="SIZE", about="set the maximum size of all stored responses")
@option("--limit-calls", type=_COUNT, metavar="N", about="set the maximum number of stored calls")
@option("--limit-call-bytes", type=_Size(), metavar="SIZE", about="set the maximum size of all stored calls")
@option(
    "--move-to",
    type=click.Choice(["postgresql", "cell"]),
    metavar="STORE",
    about="move the state to `postgresql` or to the `cell`; needs --database",
)
@flag("--delete", about="delete all keys, stored responses, calls and limits")
@flag("--forget-database", about="make the cell forget that the state is in a database, after that database was lost")
@flag("--yes", about="confirm --delete or --forget-database")
@option(
    "--database",
    metavar="URL",
    about="the PostgreSQL database, as a URL without a password (use PGPASSWORD or ~/.pgpass), or as env:VARIABLE",
)
@cell_options()
def state(
    name: str | None,
    key: str | None,
    calls: bool,
    retry: str | None,
    drop: str | None,
    export: bool,
    snapshot: bool,
    sql: str | None,
    backup: str | None,
    file: str | None,
    app: str | None,
    overwrite: bool,
    missing_calls: str | None,
    ttl: float | None,
    move_to: str | None,
    delete: bool,
    forget_database: bool,
    yes: bool,
    database: str | None,
    cell: str,
    as_json: bool,
    timeout: float,
    **limits: int | None,
) -> None:
    """Inspect, query, export, import or move a service's state.

    With only NAME, shows the number and size of the keys, responses and calls, and their limits. Importing, moving and
    deleting require that no instance of the service is running. If one of them is interrupted, run it again. A long
    export, import or move reports its progress on standard error.

    --calls lists the earliest 20 calls of each status. A call is failing if an attempt has failed, and overdue if it
      was due more than 60 seconds ago.

    --import skips keys whose expires_at has passed. It spells keys by the types of the service's latest start, so add
      --app before the first start, after --delete, or with your own validators. Write keys without percent-encoding.
      The dashboard finds only the stored spelling.

    Example: synod state shop --export > shop.jsonl
    """
    from . import _calls

    call_id = drop if retry is None else retry
    actions: dict[str, tuple[bool, Callable[[StateAdmin], Awaitable[Result]]]] = {
        "KEY": (key is not None, partial(_get, key or "")),
        "--calls": (calls and call_id is None, _calls.show_calls),
        "--retry": (retry is not None, partial(_calls.retry, call_id=retry or "")),
        "--drop": (drop is not None, partial(_calls.drop, call_id=drop or "")),
        "--import": (
            file is not None,
            lambda admin: _import(rows, admin, spellings, missing_calls, overwrite=overwrite),
        ),
        "the limits": (any(limits.values()), partial(_limit, limits, has_database=database is not None)),
        "--move-to": (move_to is not None, partial(_move, move_to or "")),
        "--delete": (delete, partial(_delete, yes=yes)),
        "--forget-database": (forget_database, partial(_forget, yes=yes)),
    }
    chosen = [action for action, (is_chosen, _) in actions.items() if is_chosen]
    chosen += ["--export"] * export + ["--sql"] * (sql is not None)
    reads_all = export or sql is not None
    for is_wrong, mistake in (
        (len(chosen) > 1, f"{' and '.join(chosen)} cannot be combined"),
        (name is None and (chosen or database is not None), "specify the service's NAME"),
        (file is None and (overwrite or ttl is not None), "--overwrite and --ttl need --import"),
        ((snapshot or backup is not None) and not reads_all, "--snapshot and --from need --export or --sql"),
        (backup is not None and database is not None, "--from and --database cannot be combined"),
        (file is None and app is not None, "--app needs --import"),
        (file is None and missing_calls, "--missing-calls needs --import"),
        (
            call_id is not None and not StoredCall.is_name(StoredCall.name_of(0, call_id)),
            "ID must be the 32 hex digits that --calls shows",
        ),
        (move_to and database is None, "--move-to needs --database URL"),
        (name is not None and not _is_name(name), "NAME must be the name of a service, or system:NAMESPACE"),
    ):
        if is_wrong:
            raise UserError(f"{mistake}. Nothing was changed.")

    from synod.framework.state import Progress
    from synod.tools.cli._connect import with_cell

    progress = Progress(print_error)
    with_admin = partial(_with_admin, cell, timeout, name or "", database, progress)
    if reads_all:
        from . import _export, _snapshot, _sql

        fill = (
            partial(_snapshot.read_running, with_admin=with_admin, hosts=cell, timeout=timeout)
            if backup is None
            else partial(_snapshot.read_backup, file=backup, name=name or "", hosts=cell, progress=progress)
        )
        if sql is None:
            _export.export(fill, None if snapshot or backup is not None else with_admin)
        else:
            _sql.query(fill, sql, as_json=as_json)
        return
    rows = [] if file is None else _read(file, name or "", ttl, progress)
    spellings = None if app is None else _load_spellings(app, name or "")
    action = actions[chosen[0]][1] if chosen else partial(_show, has_database=database is not None)
    document, text = with_cell(cell, timeout, _list) if name is None else with_admin(action)
    if as_json:
        print_json(document)
    else:
        sys.stdout.buffer.write(f"{text}\n".encode())  # JSON is UTF-8, whatever the locale


def _with_admin(
    hosts: str,
    timeout: float,
    name: str,
    database: str | None,
    progress: Progress,
    action: Callable[[StateAdmin], Awaitable[T]],
) -> T:
    from synod.framework.state.admin import StateAdmin
    from synod.tools.cli._connect import with_cell

    connections = None if database is None else _database(database)

    async def work(client: Cell) -> T:
        with contextlib.nullcontext() if connections is None else contextlib.closing(connections):
            return await action(StateAdmin(client, name, connections, progress=progress))

    return with_cell(hosts, timeout, work)


def _is_name(name: str) -> bool:
    from synod.wire import path_problem

    return bool(name) and "/" not in name and not path_problem(f"/{name}")


def _database(given: str) -> Database:
    from synod.framework.state.postgres import Database, split_url

    if given.startswith("env:"):
        variable = given.removeprefix("env:")
        if not re.fullmatch(r"\w+", variable):
            raise UserError("env: must be followed by the name of a variable without $, as in env:DATABASE_URL.")
        if not (url := os.environ.get(variable)):
            raise UserError(f"the environment variable {variable} is not set. Nothing was changed.")
        return Database(url, _STATEMENT_S)
    if split_url(given)[1]:
        raise UserError(
            "--database must not contain a password, because other users can see command lines. Nothing was changed. "
            "Use PGPASSWORD or ~/.pgpass, or put the URL into a variable and pass --database env:VARIABLE."
        )
    return Database(given, _STATEMENT_S)


def _read(file: str, name: str, ttl_s: float | None, progress: Progress) -> list[Row | StoredCall]:
    from synod.framework.state.admin import parse_lines
    from synod.framework.state.location import TTL_S_MAX

    if ttl_s is not None and ttl_s > TTL_S_MAX:
        raise UserError("--ttl must be at most 10 years. Nothing was imported.")
    source = "standard input" if file == "-" else file
    try:
        data = read_stream(sys.stdin.buffer, _IMPORT_BYTES_MAX) if file == "-" else read_file(file, _IMPORT_BYTES_MAX)
    except OSError as error:
        cure = " Split it with `split -C 200M`, and import each part." if isinstance(error, FileTooLarge) else ""
        raise UserError(f"cannot read {source}: {error.strerror}. Nothing was imported.{cure}") from None
    rows = parse_lines(data, source, ttl_s, has_paths=not name.startswith("system:"), progress=progress)
    if not rows:
        raise UserError(f"{source} contains no keys. Nothing was imported. Check that the export succeeded.")
    return rows


def _load_spellings(app: str, name: str) -> list[Spelling]:
    from synod.framework.service.owned_keys import spellings_of
    from synod.tools.runner import load

    with contextlib.redirect_stdout(sys.stderr):  # the application may print while it is imported
        service = load(app)[1]
    if service.name != name:
        raise UserError(f"{app} is the service {service.name}, not {name}. Nothing was imported.")
    return spellings_of(service)


async def _list(cell: Cell) -> Result:
    from synod.framework.state.admin import StateAdmin, state_names

    found = [await _summary(StateAdmin(cell, name), has_database=False) for name in await state_names(cell)]
    rows = [
        (
            printable(one["name"]),
            printable(f"{one['store']} {one['database'] or ''}".strip()),
            "" if one["keys"] is None else f"{one['keys']['count']:,}",
            "" if one["keys"] is None else _size(one["keys"]["bytes"]),
            str(one["instances"]),
            f"unfinished {one['unfinished']}" if one["unfinished"] else "",
        )
        for one in found
    ]
    table = format_table([("name", "store", "keys", "size", "instances", ""), *rows])
    return {"states": found}, "\n".join(table) if rows else "no service has state"


async def _summary(admin: StateAdmin, *, has_database: bool) -> dict[str, Any]:
    from synod.framework.state import KINDS

    location = await admin.locate()
    summary: dict[str, Any] = {
        "name": admin.name,
        "store": location.store,
        "database": location.database or None,
        "instances": await admin.locator.instances(),
        "unfinished": location.unfinished or None,
        **dict.fromkeys(KINDS),
    }
    if location.store == "cell" or has_database:
        rows = await admin.rows(location)
        for kind in KINDS:
            summary[kind] = dict(zip(("count", "count_max", "bytes", "bytes_max"), await rows.usage(kind), strict=True))
    return summary


async def _show(admin: StateAdmin, *, has_database: bool) -> Result:
    from synod.framework.state import KEYS

    summary = await _summary(admin, has_database=has_database)
    lines = [printable(f"{admin.name}: in {await admin.locate()}, used by {counted(summary['instances'], 'instance')}")]
    if summary["keys"] is None:
        lines.append("To count its keys, add --database URL.")
    else:
        kinds = {"keys": summary["keys"], "stored responses": summary["responses"]}
        if any(summary["calls"].values()):
            kinds["stored calls"] = summary["calls"]
        rows = [
            (
                title,
                f"{used['count']:,}",
                "none" if used["count_max"] is None else f"{used['count_max']:,}",
                _size(used["bytes"]),
                "none" if used["bytes_max"] is None else _size(used["bytes_max"]),
            )
            for title, used in kinds.items()
        ]
        lines += format_table([("", "count", "limit", "size", "limit"), *rows])
    if summary["unfinished"]:
        lines.append(f"No instance can start until `{(await admin.locate()).command(admin.name)}` has finished.")
    elif summary["store"] != "cell" and (left := await admin.in_cell.count(KEYS)):
        print_error(
            f"the cell still holds {counted(left, 'key')} from before the move. Unless the move is still deleting them, "
            f"repeat `synod state {admin.name} --move-to postgresql --database URL`, which needs no downtime"
        )
    return summary, "\n".join(lines)


def _size(size: int) -> str:
    power = min((max(size, 1).bit_length() - 1) // 10, len(_SIZE_UNITS))
    return f"{size / 1024**power:.1f}".removesuffix(".0") + (f" {_SIZE_UNITS[power - 1]}iB" if power else " B")


async def _get(key: str, admin: StateAdmin) -> Result:
    from ._keys import find_state

    value = await find_state(admin, key)
    if value is None:
        raise NoNode(
            f"{admin.name} has no state for the key {key!r}. To see all keys, use --export. A slash in a function's "
            "argument is written as %2F."
        )
    state, text = json.loads(value), value.decode()
    return state, text if text.isprintable() else json.dumps(state)


async def _import(
    lines: list[Row | StoredCall],
    admin: StateAdmin,
    spellings: list[Spelling] | None,
    missing_calls: str | None,
    *,
    overwrite: bool,
) -> Result:
    from synod.framework.state.location import pattern_of

    from ._keys import respell

    calls = [line for line in lines if isinstance(line, StoredCall)]
    rows = await respell(admin, [line for line in lines if not isinstance(line, StoredCall)], spellings)
    is_new = await admin.find() is None
    shapes = await admin.shapes()
    adds_calls = None if missing_calls is None else missing_calls == "add"
    counts = (await admin.import_rows(rows, calls, overwrite=overwrite, adds_calls=adds_calls))._asdict()
    of_calls = counts.pop("calls")._asdict()
    if (others := of_calls.pop("others")) and counts["replaced"]:
        print_error(
            f"{admin.name} keeps {counted(others, 'pending call')} that the input lacks, and that may not match the "
            "replaced keys. Check --calls before you start the service"
        )
    if is_new:
        print_error(f"{admin.name} had no state before. If you expected some, check the name and the chroot")
    elif option := await _missed_lifetime(admin, rows):
        print_error(
            f"{admin.name} has {option}, but imported keys without expires_at do not expire until they change. To "
            "give them an expiry, repeat the import with --ttl and --overwrite"
        )
    matches = pattern_of(shapes).fullmatch
    if shapes and (
        strays := [row.key async for row in admin.progress.each("matching routes", rows) if not matches(row.key)]
    ):
        print_error(
            f"no route or function of {admin.name} matches {len(strays):,} of the imported keys, such as "
            f"{strays[0]!r:.100}. At its latest start, its keys were {printable(', '.join(sorted(shapes)))}. Unless "
            "the next release has such keys, no request will find their state"
        )
    text = f"{admin.name}: {_listed(counts)}"
    return ({**counts, "calls": of_calls}, f"{text}; calls: {_listed(of_calls)}") if calls else (counts, text)


def _listed(counts: dict[str, int]) -> str:
    return ", ".join(f"{count:,} {what}" for what, count in counts.items())


async def _limit(limits: dict[str, int | None], admin: StateAdmin, *, has_database: bool) -> Result:
    from synod.framework.state import KINDS

    if (await admin.locate()).store != "cell":
        print_error("PostgreSQL has no such limits. They apply after a move to the cell")
    elif has_database:
        await admin.rows(await admin.locate())  # refuses before anything is changed
    await admin.in_cell.prepare()
    of_keys = limits["limit_keys"], limits["limit_bytes"]
    of_responses = limits["limit_responses"], limits["limit_response_bytes"]
    of_calls = limits["limit_calls"], limits["limit_call_bytes"]
    for kind, (entries_max, size_max) in zip(KINDS, (of_keys, of_responses, of_calls), strict=True):
        if entries_max or size_max:
            await admin.in_cell.set_limits(kind, entries_max=entries_max, size_max=size_max)
            percent, used = (await admin.in_cell.usage(kind)).fullest(kind)
            if percent >= 100:
                print_error(f"{admin.name} has {used}, so writes that add to them now fail")
    return await _show(admin, has_database=has_database)


async def _move(store: str, admin: StateAdmin) -> Result:
    keys = await admin.move(store)
    location = await admin.locate()
    rows = admin.in_cell if store == "cell" else await admin.rows(location)
    done = "the state is already in" if keys is None else f"moved {await _contents(rows)} to"
    argument = "state=True" if store == "cell" else "the database's URL as state="
    if store != "cell":
        await _delete_original(admin)
    return {"store": store, "moved": keys}, f"{admin.name}: {done} {location}. Start the service with {argument}"


async def _delete_original(admin: StateAdmin) -> None:
    ready = f"{admin.name} is in PostgreSQL, and you can start it now"
    try:
        await admin.delete_original(partial(print_error, f"{ready}. Deleting the original from the cell"))
    except SynodError:
        print_error(
            f"{ready}, but the original is not completely deleted from the cell. To finish, repeat this command"
        )
        raise


async def _contents(rows: Rows) -> str:
    from synod.framework.state import CALLS, KEYS

    keys, calls = (await rows.usage(KEYS)).entries, (await rows.usage(CALLS)).entries
    return counted(keys, "key") + (f" and {counted(calls, 'pending call')}" if calls else "")


async def _delete(admin: StateAdmin, *, yes: bool) -> Result:
    if not yes:
        location = await admin.locate()
        contents = await _contents(await admin.rows(location))
        raise UserError(
            f"this would delete {contents} of {admin.name} from {location}, which cannot be undone. "
            "Nothing was changed. To confirm, add --yes."
        )
    await admin.delete()
    return {"deleted": admin.name}, f"deleted the state of {admin.name}"


async def _forget(admin: StateAdmin, *, yes: bool) -> Result:
    if not yes:
        raise UserError(
            f"{admin.name} would then start on any store, even an empty one. Nothing was changed. To confirm, add --yes."
        )
    await admin.forget_database()
    return {"forgotten": admin.name}, f"the cell has forgotten where the state of {admin.name} is"


async def _missed_lifetime(admin: StateAdmin, rows: list[Row]) -> str | None:
    """Return the option by which the service gives a lifetime to a key that was imported without one."""
    from synod.framework.state.location import pattern_of

    tables, has_other_keys = await admin.locator.lifetimes(), False
    is_record = pattern_of(tables).fullmatch
    expires = pattern_of([shape for shape, ttl_s in tables.items() if ttl_s]).fullmatch
    async for row in admin.progress.each("checking lifetimes", rows):
        if row.expires_at is None and expires(row.key):
            return "a table with ttl_s"
        has_other_keys |= row.expires_at is None and not is_record(row.key)
    return "state_ttl_s" if has_other_keys and await admin.has_ttl() else None
