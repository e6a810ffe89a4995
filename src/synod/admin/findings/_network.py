"""Findings about connections: from the observer to the replicas, and between the replicas."""

from collections.abc import Iterator
from typing import Final

from synod.admin import Probe

from ._finding import Finding, Level, Sentence, quoted
from ._members import CellView, Member, listed
from ._observations import Observations

REINSTALL: Final[Sentence] = [
    (
        "Keep the address, which is a member's. Each run of `synod init`, `synod restore --bundle` or `synod secret "
        "--for-restore` makes another cell, and all machines must be set up from the same run. On each machine that has an "
        "earlier file or secret, move the data aside, and install the newest one. See docs/operations/recovery.md."
    )
]
"""The advice for a member whose machine was set up for another cell. It has no translation."""


def access(cell: CellView, seen: Observations) -> Iterator[Finding]:
    """Yield why the observer gets no status from an address, where the state of a member does not explain it."""
    if not cell.members:
        yield from (_no_status(one, "critical", seen) for one in cell.unmatched)
        return
    for one in cell.foreign:
        yield Finding(
            "critical",
            "wrong-cell",
            str(one.address),
            ["{0} belongs to another cell", str(one.address)],
            [["Clients that use this address see other data, and other locks."]],
            [REINSTALL]
            if any(member.foreign is one for member in cell.members)
            else [["Remove the address from --cell, SYNOD_CELL and every client.toml."]],
        )
    is_complete = len(cell.responding) == len(cell.members)
    for one in cell.unmatched:
        if is_complete:
            yield _not_a_member(one)
        elif one.failure not in ("refused", "timeout", "hung"):
            yield _no_status(one, "warning", seen)
    for member in cell.members:
        if member.probe is None or member.probe.failure in (None, "refused", "timeout", "hung"):
            continue
        if not cell.is_disk_lost(member):  # an empty disk knows no users
            # A replica has no token, and its peers may be in the middle of a migration to TLS.
            yield _no_status(member.probe, "warning" if seen.observer is None else "note", seen)


def _not_a_member(probe: Probe) -> Finding:
    return Finding(
        "warning",
        "not-a-member",
        str(probe.address),
        ["{0} is not the address of a member", str(probe.address)],
        [["All members respond at other addresses. This replica was probably moved, replaced or removed."]],
        [["Correct the list of addresses in --cell, SYNOD_CELL, --join and every client.toml."]],
    )


def _no_status(probe: Probe, level: Level, seen: Observations) -> Finding:
    at = str(probe.address)
    reason = [quoted(probe.reason)] if probe.reason else []

    def found(id_: str, problem: Sentence, *advice: Sentence) -> Finding:
        return Finding(level, id_, at, problem, reason, advice)

    match probe.failure:
        case "name":
            return found(
                "unknown-host",
                ["The host name of {0} cannot be resolved", at],
                ["Check the name for a typo. Otherwise, add it to DNS or to /etc/hosts on this machine."],
            )
        case "refused":
            return found(
                "connection-refused",
                ["Nothing listens at {0}", at],
                ["Start the replica on that machine. If it exits, its log says why."],
                ["If the cell runs at other addresses, pass --cell, or set SYNOD_CELL or SYNOD_CONFIG."],
            )
        case "timeout":
            return found(
                "connection-timeout",
                ["{0} cannot be reached", at],
                ["Check that the machine is up, and that its firewall allows port {0} from here.", probe.address.port],
            )
        case "hung":
            return found(
                "no-response",
                ["{0} accepts connections, but does not respond", at],
                ["Check whether the process is stopped, or its machine is overloaded. Then restart the replica."],
            )
        case "tls" if seen.uses_secret and "ca.pem did not sign" in probe.reason:
            return Finding(
                level,
                "tls-failed",
                at,
                ["{0} does not use your secret", at],
                advice=[["Set SYNOD_SECRET or SYNOD_SECRET_FILE to the secret that the cell's machines have."]],
            )
        case "tls":
            return found(
                "tls-failed",
                ["The TLS handshake with {0} failed", at],
                ["Check that your client.toml or SYNOD_SECRET belongs to this cell, and that this is a client port."],
            )
        case "login" if seen.user:
            return found(
                "login-rejected",
                ["{0} rejects the credentials of {1}", at, seen.user],
                ["Ask an operator to issue new credentials with `synod user renew {0}`.", seen.user],
            )
        case "login" | "plaintext":
            return found(
                "login-required",
                ["{0} requires credentials", at],
                ["Set SYNOD_CONFIG to your client.toml, or SYNOD_SECRET to the cell's secret."],
            )
        case "too old":
            return found(
                "replica-too-old",
                ["The replica at {0} runs a version of synod that is too old", at],
                ["Follow the steps for an upgrade in {0}.", "docs/operations/machines.md"],
            )
        case _:
            return found(
                "not-a-replica",
                ["The server at {0} is not a synod replica", at],
                ["Use the replica's client port, which is 2181 by default."],
            )


def ports(cell: CellView, seen: Observations) -> Iterator[Finding]:
    """Yield the ports of running replicas that cannot be reached."""
    yield from _client_ports(cell, seen)
    for member in cell.members:
        if not cell.is_disk_lost(member):
            yield from _peer_port(member, cell)
    yield from _http_ports(cell, seen)
    yield from _unresolved_names(cell)


def _unresolved_names(cell: CellView) -> Iterator[Finding]:
    for member, status in cell.responses:
        if unresolved := status["unresolved"]:
            yield Finding(
                "warning",
                "dns-failing",
                str(member.id),
                ["Replica {0} cannot resolve {1}", member.name, listed(sorted(unresolved))],
                [
                    *map(quoted, sorted(set(unresolved.values()))),
                    [
                        "Running processes use the last known addresses, but a process that starts on that machine has none."
                    ],
                ],
                [
                    [
                        "Repair DNS on that machine, or add the names to its /etc/hosts, before you restart anything there."
                    ]
                ],
            )


def _client_ports(cell: CellView, seen: Observations) -> Iterator[Finding]:
    # If a replica can reach no other one, the firewall probably admits only the clients' machines.
    is_intended = seen.observer is not None and len(cell.responding) == 1
    for member in cell.members:
        probe = member.probe
        if probe is not None and probe.failure in ("refused", "timeout", "hung") and cell.is_running(member):
            yield Finding(
                "note" if is_intended else "warning",
                "client-port-blocked",
                str(member.id),
                ["The client port of replica {0} cannot be reached from here", member.name],
                [
                    ["Connecting to {0} failed: {1}.", str(probe.address), probe.reason],
                    ["The replica is running, because other replicas are connected to it."],
                ],
                [_open(str(probe.address))],
            )


def _peer_port(member: Member, cell: CellView) -> Iterator[Finding]:
    """Yield why other replicas cannot connect to a member, if that is not because it is down."""
    if rejections := member.rejections:
        yield Finding(
            "warning",
            "peer-rejected",
            str(member.id),
            ["The handshake between replica {0} and replica {1} fails", member.name, listed(rejections)],
            [*map(quoted, dict.fromkeys(rejections.values()))],
            [["Correct the cause that the message names. The logs of both replicas have more details."]],
        )
        return
    if not member.status:
        return
    reasons = {
        other.id: reason
        for other in cell.responding
        if other.id in member.seen_by and not cell.is_disk_lost(other) and (reason := _why_blocked(other, member))
    }
    if reasons:
        address = member.told("address")
        details: list[Sentence] = [["Connecting to {0} failed: {1}.", address, listed(dict.fromkeys(reasons.values()))]]
        if set(reasons) <= set(member.connected_to):
            details.append(
                ["The replicas are still connected, but may be slow or unable to reconnect after a restart."]
            )
        yield Finding(
            "warning",
            "peer-port-blocked",
            str(member.id),
            ["The peer port of replica {0} cannot be reached from replica {1}", member.name, listed(reasons)],
            details,
            [_open(address), ["Every replica must be able to resolve and reach the peer address of every other one."]],
        )


def _why_blocked(caller: Member, target: Member) -> str:
    """Return why one running replica cannot connect to another one; empty if it can."""
    view, back = target.seen_by[caller.id], caller.seen_by.get(target.id)
    if back is None or view["connected"] != back["connected"]:  # the statuses are from before and after a change
        return ""
    return view["unreachable"] or ""


def _http_ports(cell: CellView, seen: Observations) -> Iterator[Finding]:
    # A firewall may keep the machines of applications, which log in with a token, away from all HTTP ports.
    is_intended = bool(seen.user) and all(seen.http.values())
    for member, status in cell.responses:
        if reason := seen.http.get(member.id):
            yield Finding(
                "note" if is_intended else "warning",
                "http-port-blocked",
                str(member.id),
                ["The HTTP port of replica {0} cannot be reached from here", member.name],
                [
                    ["Connecting to {0} failed: {1}.", status["http"], reason],
                    ["The dashboard, metrics, backups, operator commands and --join need this port."],
                ],
                [_open(status["http"])],
            )


def _open(address: str) -> Sentence:
    return ["Allow {0} in the firewall, and check that the replica listens on that address.", address]
