"""`synod import`: convert the data directory of Apache ZooKeeper to a backup."""

import os
import sys
import time
from pathlib import Path

import click

from synod.base import Corruption, UserError, counted
from synod.tools.backup import STREAM, Damaged, facts_of, is_stdout, open_output, save
from synod.tools.common import raise_on_signals
lazy from synod.core.rescue import encode_backup
lazy from synod.tools.zookeeper import Converted, Recovered, convert, read_directory

from ._options import Command, argument, flag, json_option, option
from ._output import print_error, print_json


@click.command("import", cls=Command)
@argument("data_dir", "DIR", "the dataDir of a stopped ZooKeeper server")
@argument("file", "FILE", "the backup to write, or - for stdout")
@option("--log-dir", metavar="DIR", about="the server's dataLogDir, if it has one")
@option(
    "--map-acl",
    nargs=2,
    multiple=True,
    metavar="OLD NEW",
    about="replace an identity in all ACLs, such as sasl:app by digest:app:HASH; can be repeated",
)
@option("--exclude", multiple=True, metavar="PATH", about="leave out this znode and its descendants; can be repeated")
@flag("--without-log", about="accept a snapshot that no transaction log reaches; later writes are lost")
@flag("--ignore-digest", about="accept data that does not match the digest that ZooKeeper logged")
@flag("--force", about="replace an existing FILE once the new backup is complete")
@json_option
def import_(
    data_dir: str,
    file: str,
    log_dir: str | None,
    map_acl: tuple[tuple[str, str], ...],
    exclude: tuple[str, ...],
    without_log: bool,
    ignore_digest: bool,
    force: bool,
    as_json: bool,
) -> None:
    """Convert ZooKeeper's data directory to a backup.

    The backup has every persistent znode with its versions, ACL and sequence counter. Start a new cell from it with
    `synod restore`, or with --restore. ZooKeeper's files are not changed. The exit code is 1 if one is damaged.

    Example: synod import /var/lib/zookeeper zookeeper.synod
    """
    if as_json and is_stdout(file):
        raise UserError("--json cannot be combined with a backup to stdout. Nothing was written.")
    with raise_on_signals(), open_output(file, force=force, warn=print_error) as output:
        try:
            recovered = read_directory(
                Path(data_dir),
                None if log_dir is None else Path(log_dir),
                without_log=without_log,
                check_digest=not ignore_digest,
            )
            converted = convert(
                recovered,
                identities={os.fsencode(old): os.fsencode(new) for old, new in map_acl},
                exclude=[os.fsencode(path) for path in exclude],
            )
            # No cell has this id, so the backup can be restored with any config.
            _, parts = encode_backup(converted.tree, cell_id=os.urandom(16), taken_ms=int(time.time() * 1000))
        except Corruption as damage:
            raise Damaged(f"{damage} Nothing was written.") from damage
        except UserError as mistake:
            raise UserError(f"{mistake} Nothing was written.") from mistake
        except MemoryError:
            raise UserError(f"the znodes in {data_dir} do not fit into memory. Nothing was written.") from None
        name, header, summary = save(parts, output, f"the import of {data_dir}")

    warnings = [*recovered.warnings, *converted.warnings]
    for warning in warnings:
        print_error(warning)
    if as_json:
        print_json({"file": name, **facts_of(header, summary), **_facts(recovered, converted), "warnings": warnings})
    else:
        print(_report(name, recovered, converted), file=sys.stderr if name == STREAM else sys.stdout)


def _facts(recovered: Recovered, converted: Converted) -> dict[str, object]:
    return {
        "snapshot": str(recovered.snapshot),
        "transactions": recovered.transactions,
        "zookeeper_zxid": recovered.zxid,
        "zookeeper_znodes": len(recovered.database.nodes),
        "digest_checked": recovered.is_digest_checked,
        "ended_sessions": len(recovered.database.sessions),
        "ephemerals": converted.ephemerals,
        "excluded": converted.excluded,
    }


def _report(name: str, recovered: Recovered, converted: Converted) -> str:
    database = recovered.database
    excluded = f", and excluded {counted(converted.excluded, 'znode')}" if converted.excluded else ""
    return (
        f"read {recovered.snapshot.name} and {counted(recovered.transactions, 'transaction')}: "
        f"{counted(len(database.nodes), 'znode')} at zxid {recovered.zxid:#x}\n"
        f"ZooKeeper's digest {'matches' if recovered.is_digest_checked else 'was not checked'}\n"
        f"dropped {counted(len(database.sessions), 'session')} and "
        f"{counted(converted.ephemerals, 'ephemeral znode')}{excluded}\n"
        f"wrote {counted(converted.tree.znodes, 'znode')} to {'stdout' if name == STREAM else name}"
    )
