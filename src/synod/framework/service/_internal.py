"""What the commands and the runner use of a service. `synod.service` publishes every name of the package itself."""

from synod.framework.http.asgi import READY_PATH
from synod.framework.http.serving import HAS_REPLICA, PORT_SERVED, served_directly

from ._django_sessions import DjangoSession, SessionTable
from ._service import (
    all_services,
    follow_drain,
    http_entry,
    models_of,
    session_table,
    spellings_of,
    stop_jobs,
    tables_of,
    use_admission,
)
from .admission import ThreadPools
from .hosting import SUPERVISOR_CELL, server_cell
from .instance import CHANGE_ADVICE, RENAME_ADVICE, Model, recorded_spellings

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
    "follow_drain",
    "http_entry",
    "models_of",
    "recorded_spellings",
    "served_directly",
    "server_cell",
    "session_table",
    "spellings_of",
    "stop_jobs",
    "tables_of",
    "use_admission",
]
