"""Take, verify and restore backups.

    taking              _take, _download (a running cell), _rescue (a data directory), _output, _series
    on a schedule       _schedule (`--every`), _hourly (`--backups`)
    reading             _file, _source, _verify
    to a new cell       _restore_replica (one data directory), _restore_machines (a cell of `synod init`)
    to a running cell   _restore_online, _restore_counters, _restore_states

A new cell gets the complete state, because its data directories are formatted with it. A running cell gets only what a
client can write. The caller finds the replicas or connects the client, and passes functions that take messages.
"""

lazy from ._file import STREAM, Damaged, as_regular_file, facts_of, name_of, open_backup
lazy from ._hourly import back_up_if_due
lazy from ._output import is_stdout, open_output, save
lazy from ._restore_counters import GAP_MAX
lazy from ._restore_machines import restore_machines
lazy from ._restore_online import read_selection, restore_online
lazy from ._restore_replica import begin_from, begin_replica, warn_of_repeated_tokens
lazy from ._schedule import repeat
lazy from ._series import backup_at, series_directory
lazy from ._source import as_backup_file
lazy from ._take import CellBackups, Facts, back_up_directory
lazy from ._verify import verify

__all__ = [
    "GAP_MAX",
    "STREAM",
    "CellBackups",
    "Damaged",
    "Facts",
    "as_backup_file",
    "as_regular_file",
    "back_up_directory",
    "back_up_if_due",
    "backup_at",
    "begin_from",
    "begin_replica",
    "facts_of",
    "is_stdout",
    "name_of",
    "open_backup",
    "open_output",
    "read_selection",
    "repeat",
    "restore_machines",
    "restore_online",
    "save",
    "series_directory",
    "verify",
    "warn_of_repeated_tokens",
]
