"""What the `synod` command shares with `runner`, `guarded`, `proxy` and `backup`, which neither import it nor print."""

lazy from ._durations import format_duration, format_option_duration
lazy from ._exit_codes import DONE, INTERRUPTED, REFUSED, UNAVAILABLE, USER, exit_code
lazy from ._layouts import config_at, nodes_in, recording_at, replica_in, replicas_in
lazy from ._report import Message, Report
lazy from ._signals import not_ignored, raise_on_signals
lazy from ._users import MARK, OPERATORS_ONLY, USERS_PATH, records, tokens_in, without_tokens

__all__ = [
    "DONE",
    "INTERRUPTED",
    "MARK",
    "OPERATORS_ONLY",
    "REFUSED",
    "UNAVAILABLE",
    "USER",
    "USERS_PATH",
    "Message",
    "Report",
    "config_at",
    "exit_code",
    "format_duration",
    "format_option_duration",
    "nodes_in",
    "not_ignored",
    "raise_on_signals",
    "recording_at",
    "records",
    "replica_in",
    "replicas_in",
    "tokens_in",
    "without_tokens",
]
