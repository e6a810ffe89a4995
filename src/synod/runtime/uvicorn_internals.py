"""The undocumented parts of uvicorn that synod's protocols and servers extend.

They are checked on import, so that a process fails at startup instead of serving without its limits or its graceful shutdown.
"""

from uvicorn import Config, Server

from .libraries import private_imports, require, require_fields

with private_imports("uvicorn"):
    from uvicorn.importer import ImportFromStringError, import_from_string
    from uvicorn.protocols.http.flow_control import FlowControl
    from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle
    from uvicorn.server import ServerState

__all__ = ["HttpToolsProtocol", "ImportFromStringError", "ServerState", "import_from_string"]

require("uvicorn", HttpToolsProtocol, "on_message_begin", "on_headers_complete", "on_body", "on_message_complete")
require("uvicorn", HttpToolsProtocol, "on_response_complete", "send_400_response", "shutdown")
require("uvicorn", HttpToolsProtocol, "timeout_keep_alive_handler", "_unset_keepalive_if_required")
require_fields("uvicorn", HttpToolsProtocol, "access_log", "connections", "cycle", "flow", "headers", "loop")
require_fields(
    "uvicorn", HttpToolsProtocol, "parser", "pipeline", "scheme", "scope", "timeout_keep_alive_task", "transport", "url"
)
require_fields("uvicorn", RequestResponseCycle, "keep_alive", "message_event", "more_body", "response_complete")
require("uvicorn", FlowControl, "resume_reading")

require("uvicorn", Server, "capture_signals", "handle_exit", "on_tick", "serve", "shutdown", "startup")
require_fields("uvicorn", Server, "config", "lifespan", "server_state", "servers", "should_exit", "started")
require_fields("uvicorn", ServerState, "connections", "tasks")
require("uvicorn", Config, "load")
require_fields("uvicorn", Config, "http_protocol_class", "loaded", "timeout_graceful_shutdown")
