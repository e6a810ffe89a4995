"""`synod state NAME --import`."""

import contextlib
import sys
from typing import Final

from synod.base import UserError, counted, printable
from synod.formats.state import StoredCall
from synod.framework.service import Service
from synod.framework.service._internal import spellings_of
from synod.framework.service.routes import Spelling
from synod.framework.state.admin import StateAdmin, import_live, is_live, parse_lines
from synod.framework.state.bulk import Progress, Row
from synod.framework.state.location import TTL_S_MAX, pattern_of
from synod.runtime.files import MIB, FileTooLarge, read_file, read_stream
from synod.tools.cli._operator_name import operator_name
from synod.tools.cli._output import print_error
lazy from synod.tools.runner import load

from ._keys import respell

_IMPORT_BYTES_MAX: Final = 256 * MIB
"""An import is validated in memory before its first write. This is twice the default limit of a service's state in the cell."""


def read_rows(file: str, name: str, ttl_s: float | None, progress: Progress) -> list[Row | StoredCall]:
    """Return the keys and calls of a file, or raise `UserError`."""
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
        raise UserError(f"{source} contains no records. Nothing was imported. Check that the export succeeded.")
    return rows


def load_service(app: str, name: str) -> Service:
    """Import the application that `--app` names."""
    with contextlib.redirect_stdout(sys.stderr):  # the application may print while it is imported
        service = load(app)[1]
    if service.name != name:
        raise UserError(f"{app} is the service {service.name}, not {name}. Nothing was changed.")
    return service


def load_spellings(app: str, name: str) -> list[Spelling]:
    """Return how an application spells its keys."""
    return spellings_of(load_service(app, name))


async def import_rows(
    lines: list[Row | StoredCall],
    admin: StateAdmin,
    spellings: list[Spelling] | None,
    missing_calls: str | None,
    *,
    overwrite: bool,
) -> tuple[object, str]:
    """Import keys and calls, through an instance if one is running, and warn of what the operator may not expect."""
    calls = [line for line in lines if isinstance(line, StoredCall)]
    rows = await respell(admin, [line for line in lines if not isinstance(line, StoredCall)], spellings)
    is_new = await admin.find() is None
    shapes = await admin.shapes()
    adds_calls = None if missing_calls is None else missing_calls == "add"
    if live := await is_live(admin):
        by = operator_name()
        imported = await import_live(admin, rows, calls, by, print_error, overwrite=overwrite, adds_calls=adds_calls)
    else:
        imported = await admin.import_rows(rows, calls, overwrite=overwrite, adds_calls=adds_calls, warn=print_error)
    counts = imported._asdict()
    of_calls = counts.pop("calls")._asdict()
    if (others := of_calls.pop("others")) and counts["replaced"] and not live:
        print_error(
            f"{admin.name} keeps {counted(others, 'pending task')} that the input lacks, and that may not match the "
            "replaced records. Check --calls before you start the service"
        )
    if is_new:
        print_error(f"{admin.name} had no data before. If you expected some, check the name and the chroot")
    elif not live and (option := await _missed_lifetime(admin, rows)):
        print_error(
            f"{admin.name} has {option}, but imported records without expires_at do not expire until they change. To "
            "give them an expiry, repeat the import with --ttl and --overwrite"
        )
    matches = pattern_of(shapes).fullmatch
    if shapes and (
        strays := [row.key async for row in admin.progress.each("matching routes", rows) if not matches(row.key)]
    ):
        print_error(
            f"no table, route or function of {admin.name} matches {len(strays):,} of the imported keys, such as "
            f"{strays[0]!r:.100}. At its latest start, its keys were {printable(', '.join(sorted(shapes)))}. Unless "
            "the next release has such keys, no request will find those records"
        )
    text = f"{admin.name}: {_listed(counts)}"
    return ({**counts, "calls": of_calls}, f"{text}; tasks: {_listed(of_calls)}") if calls else (counts, text)


def _listed(counts: dict[str, int]) -> str:
    return ", ".join(f"{count:,} {what}" for what, count in counts.items())


async def _missed_lifetime(admin: StateAdmin, rows: list[Row]) -> str | None:
    """Return the option by which the service gives a lifetime to a key that was imported without one."""
    tables, has_other_keys = await admin.locator.lifetimes(), False
    is_record = pattern_of(tables).fullmatch
    expires = pattern_of([shape for shape, ttl_s in tables.items() if ttl_s]).fullmatch
    async for row in admin.progress.each("checking lifetimes", rows):
        if row.expires_at is None and expires(row.key):
            return "a table with ttl_s"
        has_other_keys |= row.expires_at is None and not is_record(row.key)
    return "state_ttl_s" if has_other_keys and await admin.ttl_s() else None
