"""Keeps one secret from running two cells. This module does no I/O.

Empty machines that make up a whole list create a cell, because they cannot tell their first day from a disaster. If the
other voters are a majority without them, there are then two cells. So a learner takes no vote that would turn a voter's list
into a minority (`why_no_vote`).

A list can still be rolled back later (`short_list_warning`). So machines also look for a
*rival*: another cell with data and the same CA, where neither cell is a recovery of the other. Both sides rank the two cells alike,
and the one with more members wins.

    this machine's cell   the rival                                                   this machine
    --------------------  ----------------------------------------------------------  -----------------------------
    has no leader         any                                                         runs, and says why it waits
    serves, and loses     serves, or has data on as many machines as this cell has    halts until an operator acts
    serves                any other case, such as one stale machine                   serves, and warns

The winner never yields, even to a loser that keeps serving: that would leave clients with only the empty cell.

Each replica reports its machine's list. A first member that is silent is assumed to have its first list. A machine with
a short list learns of a rival from the hellos that its replica rejects. No hello arrives if the two cells give the machine
different ids, so a machine that sees a rival also introduces itself to that rival over HTTPS.
"""

from dataclasses import replace
from typing import Final

from synod.base._internal import is_majority_of
from synod.certs import is_older, is_superseded

from ._list import Entry, entry_at
from ._view import CellKey, Members, Report, Step, View, names

_PROCEDURE: Final = 'Nothing was deleted. Follow "Two cells have met" in docs/operations/machines.md'


class Lookout:
    """Remembers between rounds which unlisted machines to ask, and whether a rival was seen."""

    def __init__(self) -> None:
        self.callers: tuple[Entry, ...] = ()
        self.sees_rival = False

    def completed(self, view: View) -> View:
        """Return the view without what callers that have no data would add to it."""
        if view.own is not None:  # a stopped replica gets no calls, so its last callers are kept
            self.callers = view.own.callers
        self.sees_rival = bool(rivals(view))
        return replace(
            view,
            reports={at: report for at, report in view.reports.items() if at in view.listed or report.has_data},
            silent={at: why for at, why in view.silent.items() if at in view.listed},
        )


def why_no_vote(view: View, members: Members, learner: Entry) -> str:
    """Return why a learner must not become a voter yet; empty if it may.

    A list that is a minority already holds nobody back, because a withheld vote would then only weaken the cell.
    """
    voters = [member.address for member in members.voters]
    for voter in map(entry_at, voters):
        report = view.reports.get(voter)
        known = None if report is None else report.creates_with
        is_first = view.is_before_deadline and voter.address("peer") in members.cell.first
        listed = known if known is not None else members.cell.first if is_first else ()
        if is_majority_of(listed, voters) and not is_majority_of(listed, [*voters, learner.address("peer")]):
            return (
                f"this machine serves, but does not vote yet: {voter} {'still runs' if known else 'may still run'} with "
                f"the list {_joined(listed)}, which would create a second cell on empty disks. Restart {voter} with the "
                f"list {','.join(map(str, view.listed))}. Until "
                f"then, the cell depends on {names(map(entry_at, voters))}."
            )
    return ""


def short_list_warning(view: View) -> str:
    """Return why this voter's own list could split the cell; empty if it cannot."""
    if view.own is None or view.members is None or not view.own.creates_with:
        return ""
    seats = sorted(member.address for member in view.members.seats)
    if is_majority_of(view.own.creates_with, seats):
        return ""
    return (
        f"this machine's list, {_joined(view.own.creates_with)}, lacks a majority of the members, so it would create a "
        f"second cell on empty disks. Restart this machine with a list that has {_joined(tuple(seats))}, or "
        "finish shrinking the cell with `synod member remove`."
    )


def rivals(view: View) -> dict[Entry, Report]:
    """Return the machines that hold the data of a rival."""
    disk = view.disk
    if disk is None or not disk.has_data:
        return {}
    return {at: found for at, found in view.reports.items() if found.has_data and _are_rivals(disk.cell, found.cell)}


def meet_rival(view: View) -> Step | None:
    """Return the step that the table above demands, or None if the machine continues as usual."""
    if view.halted_by:
        return Step("wait", _halted(view, view.halted_by))
    found, own = rivals(view), view.own
    if not found:
        return None
    others, is_serving = names(sorted(found)), any(report.is_serving for report in found.values())
    is_outranked = own is not None and own.is_serving and any(report.rank > own.rank for report in found.values())
    if own is not None and is_outranked and (is_serving or len(found) >= own.members):
        return Step("halt", _halted(view, others))
    return None


def rival_warning(view: View) -> str:
    """Return where a rival is; empty if there is none."""
    found = rivals(view)
    return f"two cells have met: the other one has data at {names(sorted(found))}. {_PROCEDURE}." if found else ""


def _are_rivals(one: CellKey, other: CellKey) -> bool:
    return not (one.admits(other) or other.admits(one) or _recovers(one, other) or _recovers(other, one))


def _recovers(new: CellKey, old: CellKey) -> bool:
    return is_superseded(old.id, by=new.id) or (new.restored_from is not None and is_older(old.id, than=new.id))


def _halted(view: View, others: str) -> str:
    return (
        f"two cells have met, so this machine has halted its replica in favor of the cell at {others}. {_PROCEDURE}: "
        f"either move {view.directory} aside to join that cell, or stop that cell and delete {view.directory}/halted."
    )


def _joined(peer_addresses: tuple[str, ...]) -> str:
    return ",".join(str(entry_at(address)) for address in peer_addresses)
