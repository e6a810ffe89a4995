"""The server's side of a service's instance or a system's worker. Start with `_internal_port`.

`_internal_port`                   the port at which other instances and callers reach this process
`_secret_renewal`                  replaces the port's secret when someone's access to the cell ends
`_own_address`, `_address_watch`   chooses the port's address, and notices when the machine loses it
`_instance_options`                the options for the range of ports and for the session timeout
`_finalizer`, `_access_log`        repairs what middleware has done to a response, and logs the response
`_supervisor`                      the channel to `synod run`
"""

lazy from ._address_watch import AddressWatch
lazy from ._finalizer import FINALIZER_IN_SCOPE, ResponseFinalizer, served_directly, with_true_end
lazy from ._instance_options import SESSION_TIMEOUT_MS_MAX, internal_ports_of, session_timeout_of
lazy from ._internal_port import InternalPort
lazy from ._own_address import own_address
lazy from ._secret_renewal import SecretRenewal
lazy from ._supervisor import HAS_REPLICA, PIPE, PORT_SERVED, supervisor

__all__ = [
    "FINALIZER_IN_SCOPE",
    "HAS_REPLICA",
    "PIPE",
    "PORT_SERVED",
    "SESSION_TIMEOUT_MS_MAX",
    "AddressWatch",
    "InternalPort",
    "ResponseFinalizer",
    "SecretRenewal",
    "internal_ports_of",
    "own_address",
    "served_directly",
    "session_timeout_of",
    "supervisor",
    "with_true_end",
]
