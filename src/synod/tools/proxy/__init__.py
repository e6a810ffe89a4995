"""`synod proxy`: run HAProxy, and keep it in step with the machines of a service. No request passes through Python.

_options     the arguments, and their checks
_certificate reads the certificate chain and its key
_expiry      warns about the chain's dates
_machines    turns the entries of instances into validated addresses and weights
_discovery   keeps the last usable list, and logs each change
_config      writes HAProxy's configuration, with the rules for retries and timeouts
_haproxy     starts one HAProxy process, and talks to its runtime API
_backend     decides which runtime commands that process needs
_processes   replaces that process without losing a connection
_proxy       the loop that joins these parts: start here
"""

lazy from ._certificate import read_certificate
lazy from ._config import POLICIES
lazy from ._haproxy import find_haproxy
lazy from ._options import ProxyOptions, parse_fronts
lazy from ._proxy import current_config, run_proxy

__all__ = [
    "POLICIES",
    "ProxyOptions",
    "current_config",
    "find_haproxy",
    "parse_fronts",
    "read_certificate",
    "run_proxy",
]
