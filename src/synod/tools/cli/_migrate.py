"""`synod migrate`: run Alembic's migrations on one host while the other hosts wait."""

import logging
import traceback

import click

from synod.runtime.journal import write_stderr
from synod.tools.common import REFUSED
lazy from synod.framework.jobs import migrate_once
lazy from synod.tools.guarded import report_job_log

from ._options import Command, Seconds, cell_or_local_option, option
from ._output import print_error


@click.command(cls=Command)
@option("-c", "--alembic-config", "config", metavar="FILE", default="alembic.ini", about="Alembic's config file")
@option(
    "--wait", type=Seconds(), metavar="SECONDS", default=3600.0, about="how long to wait while another host migrates"
)
@option("--lock", metavar="PATH", about="the lock's path; by default it is derived from the project's first revision")
@cell_or_local_option
def migrate(config: str, wait: float, lock: str | None, cell: str) -> None:
    """Run Alembic migrations on only one host.

    Each host first checks the database, and needs the cell only if a revision is missing. Then one host migrates while
    the others wait.

    Example: synod migrate -c alembic.ini
    """
    try:
        with report_job_log(print_error):
            has_migrated = migrate_once(config, cell=cell, lock=lock, wait=wait)
    except (
        OSError
    ):  # from the database driver; `report_errors` would take a broken pipe for a closed stdout, and exit with 0
        write_stderr(traceback.format_exc(), logging.ERROR)
        raise SystemExit(REFUSED) from None
    print("migrated the database" if has_migrated else "no migration was needed")
