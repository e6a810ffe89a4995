"""What the commands and the runner use of a service. `synod.service` publishes every name of the package itself."""

lazy from synod.framework.http.asgi import READY_PATH
lazy from synod.framework.http.serving import HAS_REPLICA, PORT_SERVED, served_directly

lazy from ._django_sessions import DjangoSession, SessionTable
lazy from ._service import (
    all_services,
    check_keys,
    follow_drain,
    http_entry,
    models_of,
    session_table,
    spellings_of,
    stop_jobs,
    tables_of,
    use_admission,
)
lazy from .admission import ThreadPools
lazy from .hosting import SUPERVISOR_CELL, server_cell
lazy from .instance import CHANGE_ADVICE, RENAME_ADVICE, Model, judge, read_history, recorded_spellings

__all__ = [
    "CHANGE_ADVICE",
    "HAS_REPLICA",
    "PORT_SERVED",
    "READY_PATH",
    "RENAME_ADVICE",
    "SUPERVISOR_CELL",
    "DjangoSession",
    "Model",
    "SessionTable",
    "ThreadPools",
    "all_services",
    "check_keys",
    "follow_drain",
    "http_entry",
    "judge",
    "models_of",
    "read_history",
    "recorded_spellings",
    "served_directly",
    "server_cell",
    "session_table",
    "spellings_of",
    "stop_jobs",
    "tables_of",
    "use_admission",
]
