"""The process manager behind `synod run` and `synod up`.

    in the supervisor   _launch, _supervisor, _instance_process, _watchdog, _release, _reload, _reload_socket
    in each instance    _instance, _application, _http_protocol, _untrusted_proxies
    in both             _options, _heartbeat, _logging
    replicas            _joined (one machine of a cell), _backups (its schedule), _local_cell (a whole cell on this machine)

The supervisor starts `python -m synod instance`, which may be another release. That command's options and the pipes
between the two processes must therefore stay compatible. Start with `run_instances`.
"""

lazy from ._application import load
lazy from ._instance import run_instance
lazy from ._joined import Joined, join_cell
lazy from ._launch import run_instances
lazy from ._local_cell import LocalCell
lazy from ._logging import configure_supervisor
lazy from ._options import HANG_S, INTERNAL_PORTS, LINGER_S, START_S, InstanceOptions, RunOptions
lazy from ._reload_socket import request_reload

__all__ = [
    "HANG_S",
    "INTERNAL_PORTS",
    "LINGER_S",
    "START_S",
    "InstanceOptions",
    "Joined",
    "LocalCell",
    "RunOptions",
    "configure_supervisor",
    "join_cell",
    "load",
    "request_reload",
    "run_instance",
    "run_instances",
]
