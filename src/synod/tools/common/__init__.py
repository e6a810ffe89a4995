"""What the `synod` command shares with `runner`, `guarded`, `proxy` and `backup`, which neither import it nor print."""

from typing import TYPE_CHECKING

from ._lazy import lazy_exports

if TYPE_CHECKING:
    from ._durations import format_duration, format_option_duration
    from ._exit_codes import DONE, INTERRUPTED, REFUSED, UNAVAILABLE, USER, exit_code
    from ._layouts import config_at, nodes_in, recording_at, replica_in, replicas_in
    from ._report import Message, Report
    from ._signals import not_ignored, raise_on_signals
    from ._users import MARK, OPERATORS_ONLY, USERS_PATH, records, tokens_in, without_tokens
else:
    __getattr__ = lazy_exports(
        __name__,
        {
            "_durations": ["format_duration", "format_option_duration"],
            "_exit_codes": ["DONE", "INTERRUPTED", "REFUSED", "UNAVAILABLE", "USER", "exit_code"],
            "_layouts": ["config_at", "nodes_in", "recording_at", "replica_in", "replicas_in"],
            "_report": ["Message", "Report"],
            "_signals": ["not_ignored", "raise_on_signals"],
            "_users": ["MARK", "OPERATORS_ONLY", "USERS_PATH", "records", "tokens_in", "without_tokens"],
        },
    )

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
    "lazy_exports",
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
