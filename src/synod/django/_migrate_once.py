"""`manage.py migrate_once`: when several instances start at the same time, only one migrates the database.

The database knows which migrations are missing. So each instance checks there first, and takes the lock only if
something is missing. It checks again once it holds the lock, because another instance may have migrated in the
meantime.
"""

import os
import socket
from typing import Any, Final

from django.core.management import call_command, get_commands, load_command_class
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DEFAULT_DB_ALIAS, connections

from synod.base import SynodError
from synod.client import BlockingCell, BlockingLock
from synod.runtime.libraries import private_imports, require

from ._project import project_name

with private_imports("django"):
    from django.db.migrations.executor import MigrationExecutor

_WAIT_S: Final = 3_600.0
"""Default for the maximum time in seconds that a process waits for another one that migrates."""


class MigrateOnce(BaseCommand):
    """The management command `migrate_once`."""

    help = "Runs `migrate` in one instance of the project, while the other instances wait for it."
    requires_system_checks = ()  # `migrate` runs those that it needs

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        parser.add_argument("--database", default=DEFAULT_DB_ALIAS, help="The database to migrate, by its alias.")
        parser.add_argument(
            "--wait",
            type=float,
            default=_WAIT_S,
            help="Fail after waiting this many seconds for another instance to migrate (default: %(default)g).",
        )
        parser.add_argument(
            "--lock",
            help="The path of the lock in the cell (default: /locks/migrate/PROJECT/DATABASE, where PROJECT is the "
            "first part of the settings module's name).",
        )

    def handle(self, *_: object, **options: Any) -> None:  # noqa: ANN401 -- as Django passes them
        """Migrate the database, unless nothing is missing or another process does it."""
        database = options["database"]
        if database not in connections:
            raise CommandError(f"--database must be an alias in DATABASES, got {database!r}")
        if not _is_due(database):
            self._say(options, "The database has all migrations.")
            return
        try:
            with BlockingCell() as cell:
                lock = cell.lock(
                    options["lock"] or f"/locks/migrate/{project_name()}/{database}",
                    identifier=f"{socket.gethostname()}:{os.getpid()}",
                    timeout=options["wait"],
                )
                if holders := lock.contenders():
                    self._say(options, f"Waiting for {holders[0]}, which is migrating the database.")
                with lock:
                    if _is_due(database):
                        call_command(
                            _guarded_migrate(lock, self),
                            database=database,
                            interactive=False,
                            verbosity=options["verbosity"],
                            skip_checks=False,
                        )
                    else:
                        self._say(options, "Another instance has migrated the database.")
        except SynodError as error:
            raise CommandError(
                f"{str(error).removesuffix('.')}. Run this command again: it applies only the missing migrations."
            ) from error

    def _say(self, options: dict[str, Any], text: str) -> None:
        if options["verbosity"]:
            self.stdout.write(text)
            self.stdout.flush()


def _guarded_migrate(lock: BlockingLock, caller: BaseCommand) -> BaseCommand:
    """Return the `migrate` command of the project, which begins no migration after the lock was lost.

    Args:
        lock: under which it runs.
        caller: the command whose output it uses.
    """
    command: Any = load_command_class(get_commands()["migrate"], "migrate")
    command.stdout, command.stderr = caller.stdout, caller.stderr
    require("django", command, "migration_progress_callback")
    tell = command.migration_progress_callback

    def check_and_tell(action: str, *details: Any, **more: Any) -> None:  # noqa: ANN401 -- as Django passes them
        if action == "apply_start":
            lock.check()
        tell(action, *details, **more)

    command.migration_progress_callback = check_and_tell  # Django calls it before and after each migration
    return command


def _executor_of(connection: object) -> MigrationExecutor:
    executor = MigrationExecutor(connection)
    require("django", executor, "migration_plan", "loader", "recorder")
    require("django", executor.loader, "graph", "replacements")
    require("django", executor.loader.graph, "leaf_nodes")
    require("django", executor.recorder, "applied_migrations")
    return executor


def _is_due(database: str) -> bool:
    """Whether the database lacks a migration, or the record that a squashed one replaces those that it has."""
    connection = connections[database]
    try:
        executor = _executor_of(connection)
        if executor.migration_plan(executor.loader.graph.leaf_nodes()):
            return True
        recorded = executor.recorder.applied_migrations()
        return any(
            squashed not in recorded and recorded.keys() >= set(migration.replaces)
            for squashed, migration in executor.loader.replacements.items()
        )
    finally:
        connection.close()  # the wait for the lock may be long, and a proxy closes idle connections
