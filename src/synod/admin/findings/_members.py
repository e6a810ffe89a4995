"""Combines the statuses of the replicas that responded into one picture of each member."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from synod.admin import HANGS_MS, LOOPBACK, Failure, PeerStatus, Probe, ReplicaStatus, silence_ms
from synod.base import Address, host_of, is_loopback

DISK_LOST: Final = "disk was wiped"
"""Part of every reason for which a replica rejects a peer's disk."""

RUNNING: Final = ("tls", "plaintext", "login", "too old")
"""The failures of a probe that only a running replica causes."""


@dataclass(slots=True)
class Member:
    """What is known of one member.

    Args:
        role: `voter`, `learner` or `observer`.
        seen_by: what each other replica says about this member, by that replica's id.
        probe: of its client port; None if its address is not known.
        foreign: the response of a replica of another cell that has this member's peer address.
    """

    id: int
    role: str
    seen_by: dict[int, PeerStatus]
    probe: Probe | None = None
    foreign: Probe | None = None

    @property
    def status(self) -> ReplicaStatus | None:
        """Its own status; None if it gave none."""
        return None if self.probe is None else self.probe.status

    @property
    def failure(self) -> Failure | None:
        """Why it gave no status, if it was asked."""
        return None if self.probe is None else self.probe.failure

    def told(self, key: Literal["address", "client", "http"]) -> str:
        """Return an address that another replica reports for this member; empty if none does."""
        return next((str(seen[key]) for seen in self.seen_by.values() if seen[key]), "")

    @property
    def host(self) -> str:
        """The name or IP address of its machine; empty if unknown."""
        if address := self.told("address") or (self.status["http"] if self.status else ""):
            return host_of(address)
        return "" if self.probe is None else self.probe.address.host

    @property
    def name(self) -> int | str:
        """Its id for a headline, with its host unless the cell is local."""
        return self.id if self.host in ("", *LOOPBACK) else f"{self.id} ({self.host})"

    @property
    def connected_to(self) -> list[int]:
        """The replicas that are connected to this member."""
        return [id_ for id_, seen in self.seen_by.items() if seen["connected"]]

    @property
    def rejections(self) -> dict[int, str]:
        """Why the handshake with this member failed, by each replica that can still reach its port."""
        return {
            id_: reason
            for id_, seen in self.seen_by.items()
            if (reason := seen["rejected"]) and not seen["unreachable"]
        }

    @property
    def lag(self) -> int | None:
        """The slots by which it is behind, which only the leader knows."""
        if self.status and self.status["role"] == "leader":
            return 0
        return next((seen["lag"] for seen in self.seen_by.values() if seen["lag"] is not None), None)


@dataclass(slots=True)
class CellView:
    """The members of a cell, and the probes that belong to none of them.

    Args:
        members: ordered by id; none if no replica responded.
        unmatched: the probes that failed at addresses that are not known to be a member's.
        foreign: the probes that replicas of other cells responded to.
    """

    members: list[Member] = field(default_factory=list)
    unmatched: list[Probe] = field(default_factory=list)
    foreign: list[Probe] = field(default_factory=list)

    @classmethod
    def of(cls, probes: Sequence[Probe]) -> CellView:
        """Match the probes with the members that the best-informed replica lists."""
        statuses = [one.status for one in probes if one.status]
        if not statuses:
            return cls(unmatched=[*probes])
        cells = [status["cell_id"] for status in statuses]
        cell_id = max(cells, key=cells.count)
        own = {one.status["id"]: one for one in probes if one.status and one.status["cell_id"] == cell_id}
        reports = [one.status for one in own.values() if one.status]
        best = max(reports, key=_recency)
        view = cls(
            unmatched=[one for one in probes if not one.status],
            foreign=[one for one in probes if one.status and one.status["cell_id"] != cell_id],
        )
        ids = sorted({best["id"], *(peer["id"] for peer in best["peers"])})
        for id_ in ids:
            witnesses = [best, *(status for status in reports if status["id"] in ids)]
            seen_by = {one["id"]: peer for one in witnesses for peer in one["peers"] if peer["id"] == id_}
            role = best["member_role"] if id_ == best["id"] else seen_by[best["id"]]["member_role"]
            view.members.append(Member(id_, role or "voter", seen_by, own.get(id_)))
        view._match()
        return view

    def _match(self) -> None:
        """Give each silent member the failed probe of its client address, or else the only one of its host."""
        for member in self.members:
            announced = member.told("client")
            at = [one for one in self.unmatched if _is_same(one.address, announced)]
            if not announced and member.probe is None:  # no replica has met it since starting
                host = host_of(member.told("address"))
                at = [one for one in self.unmatched if one.address.host == host and not is_loopback(host)]
            self.unmatched = [one for one in self.unmatched if one not in at]
            member.probe = member.probe or next(iter(at), None)
            if not member.status:
                member.foreign = next(
                    (one for one in self.foreign if one.status and _is_at(one.status, member.told("address"))), None
                )

    @property
    def responding(self) -> list[Member]:
        """The members that gave their status."""
        return [member for member in self.members if member.status]

    @property
    def statuses(self) -> list[ReplicaStatus]:
        """The statuses that the members gave."""
        return [member.status for member in self.members if member.status]

    @property
    def responses(self) -> list[tuple[Member, ReplicaStatus]]:
        """The responding members, each with its status."""
        return [(member, member.status) for member in self.members if member.status]

    @property
    def voters(self) -> list[Member]:
        """The members that vote."""
        return [member for member in self.members if member.role == "voter"]

    @property
    def is_serving(self) -> bool:
        """Whether a replica follows a leader that has a majority."""
        return any(status["readable"] for status in self.statuses)

    @property
    def has_data(self) -> bool:
        """Whether a replica that responded has taken part in the cell."""
        return any(status["has_data"] for status in self.statuses)

    @property
    def uses_join(self) -> bool:
        """Whether the machines manage their replicas themselves, as with `--join`."""
        return any(status["uses_join"] for status in self.statuses)

    @property
    def is_edge_site(self) -> bool:
        """Whether only an edge site responded, which reports nothing about the cell's machines."""
        return bool(self.statuses) and all(status["at_site"] for status in self.statuses)

    def is_disk_lost(self, member: Member) -> bool:
        """Whether the cell has rejected a member's disk. The member may have stopped for that reason."""
        if member.connected_to:
            return False
        if member.status and member.status["refused"]:
            return True
        return any(DISK_LOST in (seen["rejected"] or "") for seen in member.seen_by.values())

    def is_hung(self, member: Member) -> bool:
        """Whether a member's machine accepts or keeps connections, but its process does not respond."""
        return not self.is_running(member) and (bool(member.connected_to) or member.failure == "hung")

    def is_running(self, member: Member) -> bool:
        """Whether there is a recent sign that a member's process works.

        An open connection is none, because it outlasts a machine that was cut off. Only a leader hears all members regularly.
        """
        if member.status or member.failure in RUNNING:
            return True
        if not member.connected_to:
            return False
        statuses = {status["id"]: status for status in self.statuses}
        heard = [
            not silence_ms(seen, statuses[id_]) for id_, seen in member.seen_by.items() if seen["silent_ms"] is not None
        ]
        if heard:
            return all(heard)
        # The leader gave no status, if there is one. Its followers still know that it has a majority, and try their peers' ports.
        is_reached = any(not member.seen_by[id_]["unreachable"] for id_ in member.connected_to)
        return self.is_serving and is_reached and member.failure != "hung"


def is_disk_full(status: ReplicaStatus) -> bool:
    """Whether a replica reports that it is out of disk space."""
    return not status["disk"]["has_space"]


def is_disk_hanging(status: ReplicaStatus) -> bool:
    """Whether a replica reports that its disk has stopped finishing writes."""
    return status["disk"]["waiting_ms"] >= HANGS_MS


def listed(ids: Iterable[object]) -> str:
    """Join ids or names in a way that suits every language."""
    return ", ".join(map(str, ids))


def _recency(status: ReplicaStatus) -> tuple[object, ...]:
    return status["readable"], status["generation"], status["role"] == "leader", status["applied_slot"]


def _is_same(address: Address, announced: str) -> bool:
    """Whether two addresses are equal, apart from the spelling of this machine's name."""
    hosts = LOOPBACK if address.host in LOOPBACK else (address.host,)
    return any(str(Address(host, address.port)) == announced for host in hosts)


def _is_at(status: ReplicaStatus, peer_address: str) -> bool:
    """Whether a replica began with this peer address. Its status lists that only among the first members."""
    return peer_address in set(status["first_members"]) - {peer["address"] for peer in status["peers"]}
