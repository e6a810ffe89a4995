"""Writes HAProxy's configuration. docs/internals/decisions/framework.md has the reasons for its rules."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Final, NamedTuple

from synod.base import UserError

from ._machines import Address, Machines


class Policy(NamedTuple):
    """HAProxy's `balance` rule, and whether it gets the machines' weights or equal ones."""

    balance: str
    is_weighted: bool


POLICIES: Final = {
    "weighted": Policy("leastconn", is_weighted=True),
    "random": Policy("random(1)", is_weighted=False),
    "round_robin": Policy("roundrobin", is_weighted=False),
    "weighted_round_robin": Policy("roundrobin", is_weighted=True),
}

SPARE_SERVERS: Final = 32
"""Disabled servers, which become further machines without a reload. Each costs one file descriptor."""


class ProxyOptions(NamedTuple):
    """The arguments of `synod proxy`."""

    service: str
    host: str
    port: int
    policy: str
    certificate: Path | None = None


_TEMPLATE: Final = """\
global
    fd-hard-limit 65536
    no strict-limits
    max-spread-checks 1ms               # check all machines right after a start
    tune.bufsize 147456                 # limits the headers, and the size of a request that can be retried
    tune.http.maxhdr 1000
    set-var proc.stores_responses int({stores_responses:d})  # 1 only if every write stores its response

defaults
    mode http
    timeout connect 1s
    timeout check 10s                   # a busy machine is not a dead one
    timeout http-request 60s
    timeout http-keep-alive 100s
    timeout client 900s
    timeout server 900s                 # at least the longest run_s
    option abortonclose                 # let an instance see that its caller has left
    option http-server-close            # a new connection reaches an instance that is running

frontend callers
    bind {bind}
    option idle-close-on-response
    http-request del-header Forwarded
    http-request del-header x-forwarded- -m beg
    http-request set-header X-Forwarded-For %[src,regsub(^::ffff:,)]
    http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
    default_backend machines

backend machines
    balance {balance}
    option httpchk
    http-check send meth GET uri {mount_path}/.synod/ready ver HTTP/1.1 hdr Host localhost
    http-check expect status 200-499    # middleware around the service may respond first
    option srvtcpka                     # notice a power loss during a request
    srvtcpka-idle 1s
    srvtcpka-intvl 1s
    srvtcpka-cnt 4
    retries 1                           # a request that crashes instances reaches at most two
    option redispatch 1
    retry-on conn-failure empty-response 502 503
    acl is_read method GET HEAD OPTIONS
    acl has_key req.fhdr(idempotency-key) -m reg [0-9A-Za-z]
    acl stores_responses var(proc.stores_responses) -m int 1
    http-request wait-for-body time 900s if has_key stores_responses
    http-request disable-l7-retry unless is_read || has_key stores_responses
    default-server check inter 500ms fall 2 rise 1
"""


def standalone_config(machines: Machines, policy: str, address: Address, certificate: Path | None) -> str:
    """Return the configuration for an HAProxy that the user runs."""
    return _config(machines, policy, str(address), certificate)


def managed_config(
    machines: Machines, policy: str, certificate: Path | None, *, listener_fd: int, control_fd: int
) -> str:
    """Return that configuration with inherited sockets for callers and for the runtime API, and with spare servers."""
    used = len(machines.weights)
    return (
        _config(machines, policy, f"fd@{listener_fd}", certificate)
        + f"    server-template machine {used + 1}-{used + SPARE_SERVERS} 127.0.0.1:1 weight 0 disabled\n"
        + f"global\n    stats socket sockpair@{control_fd} level admin\n"
    )


def _config(machines: Machines, policy: str, bind: str, certificate: Path | None) -> str:
    if certificate is not None:
        path = str(certificate.absolute())
        if not path.isprintable():
            raise UserError(f"HAProxy cannot use the path {path!r}, which has a control character. Rename the file.")
        bind += f" ssl crt {shlex.quote(path)} alpn http/1.1"  # HAProxy reads quotes as a shell does
    text = _TEMPLATE.format(
        bind=bind,
        balance=POLICIES[policy].balance,
        stores_responses=machines.stores_responses,
        mount_path=machines.mount_path,
    )
    for number, (address, weight) in enumerate(machines.weights.items(), 1):
        text += f"    server machine{number} {address} weight {weight}\n"
    return text
