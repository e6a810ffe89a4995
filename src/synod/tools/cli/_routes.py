"""`synod routes`: print each route of a service with its key. The command imports the application, and needs no cell."""

import contextlib
import re
import sys
from typing import Any, Final

import click

from synod.base._internal import format_table
lazy from synod.framework.service import RouteKey
lazy from synod.framework.service._internal import tables_of
lazy from synod.tools.runner import load

from ._options import Command, argument, flag, json_option, option
from ._output import print_json

_INSTEAD_OF_A_KEY: Final = {
    "creates": "(one per Idempotency-Key)",
    "unkeyed": "(no key needed)",
    "read": "-",
    "websocket": "-",
    "unprotected": "UNPROTECTED",
    "unknown": "(routes cannot be inspected)",
}


@click.command("routes", cls=Command)
@argument("app", "MODULE:APP", "the ASGI application, or a synod.Service")
@option("--name", metavar="NAME", about="the service's name; needed unless APP is a synod.Service")
@option(
    "--key",
    "keys",
    multiple=True,
    metavar="TEMPLATE",
    about="a path template such as /items/{sku}; writes under one matching path share a key; can be repeated",
)
@flag("--factory", about="call APP to create the application; by default, this is detected from its signature")
@flag("--check", about="exit with code 1 if a write is unprotected")
@json_option
def routes(app: str, name: str | None, keys: tuple[str, ...], factory: bool, check: bool, as_json: bool) -> None:
    """List the routes of a service with their keys, and its tables.

    Requests with the same key run one at a time, and writes without a key are flagged. The application is imported but not
    started, so no cell is needed. The exit code is 1 if a doubtful key would keep the service from starting.

    Example: synod routes shop:app
    """
    with contextlib.redirect_stdout(sys.stderr):  # the application may print while it is imported
        service = load(app, name, keys, factory=factory)[1]
        rows, doubts = service.route_keys()
    tables: list[dict[str, Any]] = [
        {
            "key": one.template,
            "model": one.name,
            "index": [fields for fields in one.spec.indexes if fields not in one.unique],
            "unique": one.unique,
            "ttl_s": one.ttl_s,
        }
        for one in tables_of(service)
    ]
    unprotected = sum(row.kind == "unprotected" for row in rows)
    warnings = []
    if unprotected:
        warnings.append(
            f"{unprotected} {'route writes' if unprotected == 1 else 'routes write'} without a key: add "
            "@synod.writes() or @synod.creates(), or @synod.unkeyed() if no key is needed"
        )
    if as_json:
        listed = {"service": service.name, "routes": [_as_json(row) for row in rows], "warnings": doubts + warnings}
        print_json(listed | ({"tables": tables} if tables else {}))
    else:
        click.echo(_table(rows, has_tables=bool(tables)))
        if tables:
            lines = [
                ("TABLE", "MODEL", "OPTIONS"),
                *((one["key"], one["model"], _table_options(one)) for one in tables),
            ]
            click.echo("\n".join(["", *format_table(lines)]))
        for doubt in doubts:
            click.echo(f"error: the service cannot start: {doubt}", err=True)
        for warning in warnings:
            click.echo(f"warning: {warning}", err=True)
    raise SystemExit(1 if doubts or (check and warnings) else 0)


def _as_json(row: RouteKey) -> dict[str, object]:
    return row._asdict() | {"options": None if row.options is None else _options(row)}


def _options(row: RouteKey) -> dict[str, object]:
    options = {} if row.options is None else row.options._asdict()
    return {name: value for name, value in options.items() if name != "key"}


def _table_options(table: dict[str, Any]) -> str:
    groups = [f"{name}={','.join(fields)}" for name in ("index", "unique") for fields in table[name]]
    return " ".join([*groups, f"ttl_s={table['ttl_s']:.13g}"] if table["ttl_s"] else groups)


def _table(rows: list[RouteKey], *, has_tables: bool) -> str:
    """Format the routes in columns. Methods of one path that have the same key and options share a line."""
    methods: dict[tuple[str, str, str], list[str]] = {}
    for row in rows:
        values = {name: f"{one:g}" if isinstance(one, float) else one for name, one in _options(row).items()}
        options = " ".join(name if one is True else f"{name}={one}" for name, one in values.items() if one is not False)
        key = row.key or _INSTEAD_OF_A_KEY[row.kind]
        if has_tables and row.kind == "creates":  # it waits for no key
            key, options = "(transaction)", re.sub(r"(busy|wait_s)=\S+ ", "", options)
        methods.setdefault((row.path, key, options), []).append(row.method)
    lines = [("METHOD", "PATH", "KEY", "OPTIONS"), *((",".join(names), *rest) for rest, names in methods.items())]
    return "\n".join(format_table(lines))
