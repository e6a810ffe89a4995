"""Run replicas and instances as child processes, and call a replica's admin port.

`--join`, `synod up`, `synod demo` and `synod torment` start their processes with `ChildProcess`. They and the operator commands
send their HTTP requests with `AdminClient`, or with `AsyncAdminClient` from an event loop.
"""

from __future__ import annotations

from ._admin_client import REQUEST_ERRORS, AdminClient, AdminResponse, AsyncAdminClient
from ._child import ChildProcess, stop_all

__all__ = ["REQUEST_ERRORS", "AdminClient", "AdminResponse", "AsyncAdminClient", "ChildProcess", "stop_all"]
