"""A healthy cell as `synod doctor` observes it, which a test then spoils."""

from typing import Any

from _statuses import status_with
from synod.admin import Probe
from synod.admin.findings import Observations, diagnose, english
from synod.base import Address

DAY_MS = 86_400_000
NOW_MS = 20_000 * DAY_MS


class Cell:
    """The statuses of a healthy cell whose leader is replica 1, for a test to damage."""

    def __init__(self, size: int = 3) -> None:
        ids = range(1, size + 1)
        self.statuses = {id_: self._status(id_, ids) for id_ in ids}
        self.failures: dict[int, Any] = {}
        self.clocks = dict.fromkeys(ids, (-1, 1))

    @staticmethod
    def _status(id_: int, ids: range) -> dict[str, Any]:
        peers = [
            {"id": peer, "address": f"db{peer}:7101", "client": f"db{peer}:2181", "http": f"db{peer}:8101"}
            | {"member_role": "voter", "connected": True, "unreachable": None, "rejected": None}
            | dict.fromkeys(("lag", "silent_ms"), 0 if id_ == 1 else None)
            for peer in ids
            if peer != id_
        ]
        return (
            status_with()
            | {"id": id_, "cell_id": "c", "http": f"db{id_}:8101", "peers": peers, "election_timeout_ms": 500}
            | {"role": "leader" if id_ == 1 else "follower", "member_role": "voter", "applied_slot": 9, "damage": []}
            | {"readable": True, "read_only": False, "abstaining": False, "has_data": True, "refused": None}
            | {"supported_level": 3, "uses_join": False, "not_ready": None, "insecure": False}
            | {"wall_ms": NOW_MS, "last_backup": NOW_MS // 1_000 - 3_600}
            | {"tls": {"begins_ms": 0, "expires_ms": NOW_MS + 100 * DAY_MS, "accept_plain": [], "unusable": None}}
        )

    def all(self, **fields: Any) -> Cell:
        for status in self.statuses.values():
            status |= fields
        return self

    def one(self, id_: int, **fields: Any) -> Cell:
        for name, value in fields.items():
            self.statuses[id_][name] = (self.statuses[id_][name] or {}) | value if isinstance(value, dict) else value
        return self

    def seen(self, id_: int, by: tuple[int, ...] = (), **fields: Any) -> Cell:
        """Change what some or all other replicas say about one."""
        for witness in by or self.statuses:
            for peer in self.statuses[witness]["peers"]:
                if peer["id"] == id_:
                    peer |= fields
        return self

    def silent(self, id_: int, failure: str) -> Cell:
        self.failures[id_] = failure
        return self

    def down(self, *ids: int) -> Cell:
        for id_ in ids:
            self.silent(id_, "refused").seen(id_, connected=False, lag=None, silent_ms=None, unreachable="refused")
        return self

    def leaderless(self) -> Cell:
        for id_ in self.statuses:
            self.seen(id_, lag=None, silent_ms=None)
        return self.all(readable=False, role="electing")

    def wiped(self, id_: int) -> Cell:
        self.one(id_, refused="another disk", has_data=False, readable=False, abstaining=True, applied_slot=0)
        for other in self.statuses:
            self.seen(other, (id_,), connected=False).seen(id_, connected=False, lag=None, silent_ms=None)
        return self

    def new(self) -> Cell:
        """Let the replicas wait for each other, as before the cell's first start."""
        for id_ in self.statuses:
            self.seen(id_, connected=False)
        return self.leaderless().all(has_data=False, first_members=[f"db{id_}:7101" for id_ in self.statuses])

    def clock(self, id_: int, low: int, high: int) -> Cell:
        self.clocks[id_] = (low, high)
        return self

    def observed(self, *more: Probe, **fields: Any) -> Observations:
        probes = [
            Probe(Address(f"db{id_}", 2181), None, self.failures[id_], "why")
            if id_ in self.failures
            else Probe(Address(f"db{id_}", 2181), status, clock_ms=self.clocks[id_])
            for id_, status in self.statuses.items()
        ]
        return Observations(NOW_MS, [*probes, *more], **fields)


def found(seen: Observations) -> list[str]:
    return [f"{one.level} {one.key}" for one in diagnose(seen).findings]


def advice(seen: Observations, id_: str) -> str:
    return " ".join(english(sentence) for one in diagnose(seen).findings if one.id == id_ for sentence in one.advice)
