"""What applications store in znodes: one encoder and one decoder for each record, without I/O.

The client, the framework, the command line and the dashboard all read these records. Any client may have written a
znode, so a `decode` raises nothing but `ValueError`, or returns None where it says so. It ignores unknown fields.
A record that never leaves one module, such as the ledger of a rate limit, is defined in that module.
"""

lazy from ._failing_loop import FAILING_LOOP_PREFIX, FailingLoop
lazy from ._fields import NUMBER_MAX, TEXT_CHARS_MAX, compact_json, list_of, number_of, objects_of, read_object, text_of
lazy from ._origin import Origin
lazy from ._quota import limits_in
lazy from ._readable_names import readable_lock_path, readable_state_name, stored_lock_path, stored_name
lazy from ._sql_tables import FENCED_TABLES, STATE_TABLES, is_synod_table, needs_protection, protect
lazy from ._times import UnclearTime, is_date_alone, parse_time
lazy from ._wrong_clock import WRONG_CLOCK_PREFIX, WrongClock

__all__ = [
    "FAILING_LOOP_PREFIX",
    "FENCED_TABLES",
    "NUMBER_MAX",
    "STATE_TABLES",
    "TEXT_CHARS_MAX",
    "WRONG_CLOCK_PREFIX",
    "FailingLoop",
    "Origin",
    "UnclearTime",
    "WrongClock",
    "compact_json",
    "is_date_alone",
    "is_synod_table",
    "limits_in",
    "list_of",
    "needs_protection",
    "number_of",
    "objects_of",
    "parse_time",
    "protect",
    "read_object",
    "readable_lock_path",
    "readable_state_name",
    "stored_lock_path",
    "stored_name",
    "text_of",
]
