"""The asyncio host of one replica: sockets, the disk, timers, configuration, admin HTTP.

May import replica, storage, wire, base; third-party packages lazily. Read `_host.Host._flush` first.
"""

from __future__ import annotations

from synod.base import Address, is_compiled  # programs that were written for 0.1.0 import them from here

from ._config import Config, Limits, apply_override, config_keys, load_config, parse_config
from ._host import Host
from ._logging import log_to_stderr
from ._ports import free_ports
from ._replay import Replayed, replay, replay_command
from ._run import Server, event_loop, listening_socket, serve

__all__ = [
    "Address",
    "Config",
    "Host",
    "Limits",
    "Replayed",
    "Server",
    "apply_override",
    "config_keys",
    "event_loop",
    "free_ports",
    "is_compiled",
    "listening_socket",
    "load_config",
    "log_to_stderr",
    "parse_config",
    "replay",
    "replay_command",
    "serve",
]
