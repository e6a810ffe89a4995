"""The process around one replica: sockets, disk, timers, configuration and the admin HTTP server.

The core (`synod.core.replica`) does no I/O. This package feeds it events and performs the I/O that it requests. Start
with `_host`. From the outside in:

    _run                      `Server`: opens the listeners and starts everything below
    http, page                the HTTP port: health checks, metrics, operator actions, the dashboard
    _status, _dialer          read the host's state; connect to peers
    _host                     `Host`: the event loop around the core
    _clients, _peers, _disk   connections and the disk, which report to the host through small protocols
    _memory_network           replaces TCP between replicas that share an event loop

Third-party packages are imported lazily, so that a replica starts quickly.
"""

lazy from ._config import Config, Limits, apply_override, config_keys, load_config, parse_config
lazy from ._config_help import CONFIG_HELP
lazy from ._disk_space import disk_space
lazy from ._host import Host
lazy from ._logging import log_to_stderr
lazy from ._memory_network import MemoryNetwork
lazy from ._ports import free_ports
lazy from ._replay import Replayed, replay, replay_command
lazy from ._run import Server, event_loop, listening_socket, serve
lazy from ._status import why_not_ready

__all__ = [
    "CONFIG_HELP",
    "Config",
    "Host",
    "Limits",
    "MemoryNetwork",
    "Replayed",
    "Server",
    "apply_override",
    "config_keys",
    "disk_space",
    "event_loop",
    "free_ports",
    "listening_socket",
    "load_config",
    "log_to_stderr",
    "parse_config",
    "replay",
    "replay_command",
    "serve",
    "why_not_ready",
]
