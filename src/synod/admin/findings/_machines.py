"""Findings about the commands of machines with `--join`, and about a second cell that such a command has created."""

from collections.abc import Iterator

from synod.base._internal import is_majority_of

from ._finding import Finding, Sentence
from ._members import CellView, Member, listed
from ._observations import Observations


def machines(cell: CellView, seen: Observations) -> Iterator[Finding]:
    """Yield what has split the cell, and what could split it or roll it back after a loss of disks."""
    yield from _two_cells(seen)
    for member in cell.voters:
        if _has_short_list(member, cell):
            yield Finding(
                "warning",
                "list-outdated",
                str(member.id),
                ["The --join list of replica {0} lacks a majority of the members", member.name],
                [["On empty disks, the machines of that list would create a second cell."]],
                [["Restart its machine with the full list, or finish shrinking the cell with `synod member remove`."]],
            )
    if restoring := [
        one.name for one, status in cell.responses if (machine := status["machine"]) and machine["restores"]
    ]:
        yield Finding(
            "note",
            "restore-left-over",
            "",
            ["The machines of these replicas still run with --restore: {0}", listed(restoring)],
            [["If all machines start with empty directories, they roll the cell back to that backup."]],
            [["Remove --restore from the command once the cell runs."]],
        )


def promotion_advice(cell: CellView) -> Sentence:
    """Return what gives a learner its vote."""
    if short := [member.name for member in cell.voters if _has_short_list(member, cell)]:
        return [
            "An old --join list could split the cell. Restart the machine of replica {0} with the full list.",
            listed(short),
        ]
    return ["Its machine promotes it automatically. If this lasts, read that machine's log."]


def _has_short_list(member: Member, cell: CellView) -> bool:
    if member.status is None or member.status["machine"] is None:
        return False
    entries = member.status["machine"]["creates_with"]
    own = next(iter(entries), "")  # a member that nobody else reports on is on its own list
    seats = [one.told("address") or own for one in cell.members if one.role != "observer"]
    return bool(entries) and not is_majority_of(entries, seats)


def _two_cells(seen: Observations) -> Iterator[Finding]:
    cells: dict[str, dict[str, list[object]]] = {}
    for probe in seen.probes:
        status = probe.status
        if status and status["uses_join"] and status["has_data"] and (origin := status["origin"]):
            cells.setdefault(status["cell_id"], {}).setdefault(origin, []).append(probe.address)
    for one, *others in (origins.values() for origins in cells.values()):
        if others:
            yield Finding(
                "critical",
                "two-cells",
                "",
                ["One secret has created two cells, at {0} and at {1}", listed(one), listed(others[0])],
                [["They hold different data. Their machines stop one of the two when they meet."]],
                [["Delete nothing, and follow the steps for two cells in {0}.", "docs/operations/machines.md"]],
            )
