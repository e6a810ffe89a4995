"""Findings about the majority, and about each member's part in the cell."""

from collections.abc import Iterator
from typing import Final

from synod.admin import HANGS_MS
from synod.runtime.memory import Memory

from ._finding import Finding, Sentence, quoted
from ._machines import promotion_advice
from ._members import CellView, Member, is_disk_full, is_disk_hanging, listed
from ._network import REINSTALL
from ._observations import Observations

LAG_SLOTS_MAX: Final = 1_000
"""A replica that is further behind than this cannot take over immediately."""


def majority(cell: CellView, _: Observations) -> Iterator[Finding]:
    """Yield why the cell does not accept writes."""
    if any(status["read_only"] for status in cell.statuses):
        yield _read_only(cell)
    elif cell.members and not cell.is_serving:
        yield _why_not_serving(cell)
    elif len(cell.voters) == 2:
        yield Finding(
            "note",
            "two-voters",
            "",
            ["The cell has two voters, so it stops if either one fails"],
            advice=[["Add a third machine."]],
        )


def _read_only(cell: CellView) -> Finding:
    why: Sentence = ["A majority of its replicas are out of disk space. Writes fail, and new clients cannot connect."]
    advice: Sentence = ["Free some disk space, outside the data directories. The cell then recovers automatically."]
    if 2 * sum(map(is_disk_full, cell.statuses)) <= len(cell.voters):
        why = ["Too few of its replicas can write to their disks. Writes fail, and new clients cannot connect."]
        advice = ["Resolve the findings about disks and replicas. The cell then recovers automatically."]
    return Finding("critical", "read-only", "", ["The cell is read-only"], [why], [advice])


def _why_not_serving(cell: CellView) -> Finding:
    needed = len(cell.voters) // 2 + 1
    missing = [member.name for member in cell.voters if not _can_vote(member, cell)]
    recovery: list[Sentence] = [
        ["If their disks are lost for good, delete nothing: the remaining disks hold the newest data."],
        [
            "In that case, stop a surviving replica, save its data with `synod backup --from-dir DIR FILE`, and follow {0}.",
            "docs/operations/recovery.md",
        ],
    ]
    if not cell.has_data and all(not cell.is_disk_lost(member) for member in cell.members):
        return _why_rejected(cell) or Finding(
            "critical",
            "cell-not-created",
            "",
            ["No replica that responds has any data"],
            [["A new cell starts only when all of its replicas are running and connected, not only a majority."]],
            [
                ["Start the other replicas, and open the peer port between all machines."],
                [
                    "If the cell has run before, check that the disks are mounted, and see {0}.",
                    "docs/operations/recovery.md",
                ],
            ],
        )
    if len(cell.voters) - len(missing) < needed:
        return Finding(
            "critical",
            "majority-lost",
            "",
            ["The cell has lost its majority"],
            [
                [
                    "It needs {0} of its {1} voters. Missing, as seen from here: replica {2}.",
                    needed,
                    len(cell.voters),
                    listed(missing),
                ],
                ["Writes and locks fail until a majority is back."],
            ],
            [
                [
                    "Start the missing replicas with their disks, or repair the network. The cell then recovers automatically."
                ],
                *recovery,
            ],
        )
    return Finding(
        "critical",
        "no-leader",
        "",
        ["A majority of the replicas is running, but none that responds has a leader"],
        [["An election takes about a second. If this lasts, the replicas cannot reach each other, or cannot vote."]],
        [["Resolve the findings about ports and disks. If there are none, read the replicas' logs."]],
    )


def _why_rejected(cell: CellView) -> Finding | None:
    """Return why a new cell does not start, if its replicas reach but reject each other."""
    odd = max(cell.members, key=lambda member: (member.foreign is not None, len(member.rejections)))
    if odd.foreign is None and not odd.rejections:
        return None
    reasons = dict.fromkeys(reason for member in cell.members for reason in member.rejections.values())
    others = odd.rejections or [member.id for member in cell.responding]
    return Finding(
        "critical",
        "cell-not-created",
        "",
        ["The handshake between replica {0} and replica {1} fails", odd.name, listed(others)],
        [
            *([] if odd.foreign else map(quoted, reasons)),
            ["A new cell starts only when all of its replicas are running and connected, not only a majority."],
        ],
        [REINSTALL]
        if odd.foreign
        else [["Correct the cause that the message names. The logs of both replicas have more details."]],
    )


def _can_vote(member: Member, cell: CellView) -> bool:
    is_empty = member.status is not None and not member.status["has_data"]
    return cell.is_running(member) and not is_empty and not cell.is_disk_lost(member)


def replicas(cell: CellView, _: Observations) -> Iterator[Finding]:
    """Yield the members that take no full part in the cell, unless their disk is the reason."""
    for member in cell.members:
        if cell.is_disk_lost(member) or member.foreign:
            continue
        if cell.is_hung(member):
            yield Finding(
                "warning",
                "replica-hung",
                str(member.id),
                ["Replica {0} does not respond", member.name],
                [["Its connections are still open, so its process or machine is frozen, or was cut off moments ago."]],
                [["Check whether the process is stopped, or its machine is overloaded. Then restart the replica."]],
            )
        elif not cell.is_running(member):
            if not member.rejections:
                yield _down(member, cell)
        elif cell.is_serving:
            yield from _not_in_step(member, cell)


def stalled_logs(cell: CellView) -> Iterator[Finding]:
    """Yield the replicas whose standard error is not being read."""
    for member, status in cell.responses:
        if (stalled_ms := status["stderr_stalled_ms"]) >= HANGS_MS:
            yield Finding(
                "warning",
                "log-stalled",
                str(member.id),
                ["Nothing has read the log of replica {0} for {1} s", member.name, stalled_ms // 1_000],
                [["The replica keeps working, but may drop messages. An application that writes to that log blocks."]],
                [["Restart the program that reads its standard error, such as journald or a log shipper."]],
            )


def low_memory(cell: CellView) -> Iterator[Finding]:
    """Yield the replicas that are close to a memory limit, or would be while they load a peer's snapshot."""
    for member, status in cell.responses:
        memory = status["memory"]
        if not memory:
            continue
        growth_bytes = memory["catch_up_bytes"]
        if Memory(memory["used_bytes"], memory["limit_bytes"]).after(growth_bytes).is_low:
            used_mib, limit_mib = memory["used_bytes"] >> 20, memory["limit_bytes"] >> 20
            details: list[Sentence] = [["Its container or systemd unit uses {0} of {1} MiB.", used_mib, limit_mib]]
            if growth_mib := growth_bytes >> 20:
                details.append(["To catch up from a peer's snapshot, it needs about {0} MiB more.", growth_mib])
            yield Finding(
                "warning",
                "memory-low",
                str(member.id),
                ["Replica {0} is low on memory", member.name],
                [*details, ["At the limit, the kernel kills or stalls a process."]],
                [["Raise the limit of every replica, because they all hold the same data."]],
            )


def _down(member: Member, cell: CellView) -> Finding:
    details: list[Sentence] = [["No replica is connected to it. Its peer address is {0}.", member.told("address")]]
    if member.probe is not None and member.probe.reason:
        details.append(["Connecting to {0} failed: {1}.", str(member.probe.address), member.probe.reason])
    advice: list[Sentence] = [
        ["Start the service on its machine, or check the network. If it is running, its log says what it waits for."]
        if cell.uses_join
        else ["Start the replica, or check its machine and the network. If it exits, its log says why."]
    ]
    if cell.is_serving:
        if member.role == "voter":
            details.append(["Until it is back, the cell can tolerate one less failure."])
        advice.append(
            ["If the machine is gone for good, start a new one with a --join list that names it instead."]
            if cell.uses_join
            else ["If its machine or disk is gone for good, run `synod member replace {0}`.", member.id]
        )
    return Finding(
        "warning", "replica-down", str(member.id), ["Replica {0} is down or cut off", member.name], details, advice
    )


def _not_in_step(member: Member, cell: CellView) -> Iterator[Finding]:
    """Yield why a running member of a working cell does not serve, is behind, or does not vote."""
    status, subject = member.status, str(member.id)
    is_explained = status and (status["damage"] or is_disk_full(status) or is_disk_hanging(status))
    if status and not status["readable"] and not is_explained:
        yield Finding(
            "warning",
            "replica-not-ready",
            subject,
            ["Replica {0} is running, but serves no clients", member.name],
            [quoted(reason)] if (reason := status["not_ready"]) else [],
            [["Resolve the other findings about this replica. If there are none and this lasts, read its log."]],
        )
    elif (member.lag or 0) > LAG_SLOTS_MAX:
        yield Finding(
            "warning",
            "replica-behind",
            subject,
            ["Replica {0} is {1} log slots behind", member.name, member.lag],
            advice=[["A replica catches up by itself. If the lag keeps growing, check its disk, CPU and network."]],
        )
    elif member.role == "learner":
        yield Finding(
            "warning",
            "replica-not-promoted",
            subject,
            ["Replica {0} does not vote yet", member.name],
            advice=[promotion_advice(cell) if cell.uses_join else ["Run `synod member promote {0}`.", member.id]],
        )
