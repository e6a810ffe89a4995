"""Quotas: limits on the number of znodes at and below a path, and on the total size of their values.

As in ZooKeeper, the quota of `/app` is the znode `/zookeeper/quota/app/zookeeper_limits`. Its value holds the limits,
as in `count=-1,bytes=-1=;countHardLimit=1000`. Its sibling `zookeeper_stats` shows the current usage.

Usage is not part of the replicated state, since it can be derived from the znodes. It is counted when a quota is
created and when a snapshot is loaded, and each write below a quota updates it. The value that clients read is generated
from it.

A znode counts only toward the deepest quota above it. Read `Quotas.above` first.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from synod.base import invariant
from synod.formats import limits_in

from ._limits import QUOTA_ZNODES_MAX
from ._paths import parent_path
from ._znode import Znode

RESERVED: Final = b"/zookeeper/"
QUOTA_ROOT: Final = b"/zookeeper/quota"
QUOTA_PREFIX: Final = b"/zookeeper/quota/"
_LIMITS: Final = b"/zookeeper_limits"
_STATISTICS: Final = b"/zookeeper_stats"

_COUNTED_PER_STEP: Final = 1_000


def limited_by(path: bytes) -> bytes:
    """The path to which a znode gives a quota; empty for all other znodes. The reserved znodes never have one."""
    if not path.startswith(QUOTA_PREFIX) or not path.endswith(_LIMITS):
        return b""
    limited = path[len(QUOTA_ROOT) : -len(_LIMITS)]
    return b"" if (limited + b"/").startswith(RESERVED) else limited


def described_by(path: bytes) -> bytes:
    """The path whose statistics a znode shows; empty for all other znodes."""
    return (
        path[len(QUOTA_ROOT) : -len(_STATISTICS)]
        if path.startswith(QUOTA_PREFIX) and path.endswith(_STATISTICS)
        else b""
    )


def _limit(limits: dict[bytes, int], *, hard: bytes, soft: bytes) -> int:
    limit = limits.get(hard, -1)
    return limit if limit >= 0 else limits.get(soft, -1)


class Quota:
    """The limits of one path, and its current usage."""

    __slots__ = ("is_over", "limits", "path", "size", "size_max", "znodes", "znodes_max")

    def __init__(self, path: bytes, limits: dict[bytes, int]) -> None:
        self.path = path
        self.set_limits(limits)
        self.znodes = 0
        self.size = 0
        self.is_over = False  # whether it was reported that a soft limit is exceeded

    def set_limits(self, limits: dict[bytes, int]) -> None:
        """Replace the limits. `znodes_max` and `size_max` are the hard limits, or else the soft ones; -1 is no limit."""
        self.limits = limits
        self.znodes_max = _limit(limits, hard=b"countHardLimit", soft=b"count")
        self.size_max = _limit(limits, hard=b"byteHardLimit", soft=b"bytes")

    def is_exceeded_with(self, znodes: int, size: int) -> bool:
        """Whether the usage would be above any limit with this many more znodes and bytes."""
        return 0 <= self.znodes_max < self.znodes + znodes or 0 <= self.size_max < self.size + size

    def refuses(self, znodes: int, size: int) -> bool:
        """Whether a write that adds this many znodes and bytes would exceed a hard limit, or leave it exceeded."""
        count_max, bytes_max = self.limits.get(b"countHardLimit", -1), self.limits.get(b"byteHardLimit", -1)
        return (znodes != 0 and 0 <= count_max < self.znodes + znodes) or (
            size != 0 and 0 <= bytes_max < self.size + size
        )

    def excess(self, spare: int = 0) -> str:
        """What exceeds a limit, or comes within `spare` percent of it; empty if nothing does."""
        for limit, have, unit in (
            (self.znodes_max, self.znodes, "znodes"),
            (self.size_max, self.size, "bytes of values"),
        ):
            if 0 <= limit < have + (limit * spare + 99) // 100:
                return f"{self.path.decode()} has {have} {unit}, and its quota is {limit}"
        return ""


class Quotas:
    """All quotas of a tree.

    Invariant: starting at feature level 2, `table` has an entry for each znode that defines a quota.
    """

    __slots__ = ("_latest_path", "_latest_quota", "_nodes", "notices", "table")

    def __init__(self, nodes: dict[bytes, Znode]) -> None:
        self._nodes = nodes
        self.table: dict[bytes, Quota] = {}
        self.notices: list[str] = []
        """Soft limits that were exceeded; the replica logs them."""
        self._latest_path: bytes | None = None  # a write asks for its quota twice: to check it, and to charge it
        self._latest_quota: Quota | None = None

    def above(self, path: bytes) -> Quota | None:
        """The quota for which a znode counts: that of the deepest path which contains it."""
        if path != self._latest_path:
            self._latest_path, self._latest_quota = path, self._find_above(path)
        return self._latest_quota

    def _find_above(self, path: bytes) -> Quota | None:
        while True:
            found = self.table.get(path)
            if found is not None:
                return found
            cut = path.rfind(b"/")
            if cut <= 0:
                return None
            path = path[:cut]

    def concerns(self, path: bytes) -> bool:
        """Whether a write to this path depends on a quota or on what is reserved: then it takes the plain way."""
        return path.startswith(RESERVED) or (bool(self.table) and self.above(path) is not None)

    def refuses(self, path: bytes, znodes: int, size: int) -> bool:
        """Whether a hard limit forbids a write that adds this many znodes and bytes."""
        quota = self.above(path)
        return quota is not None and quota.is_exceeded_with(znodes, size) and quota.refuses(znodes, size)

    def charge(self, path: bytes, znodes: int, size: int) -> None:
        """Count a write that was made."""
        quota = self.above(path)
        if quota is None:
            return
        quota.znodes += znodes
        quota.size += size
        if not quota.is_over:
            if quota.is_exceeded_with(0, 0):
                self._report(quota)
        elif not quota.excess(spare=10):  # else a load at the limit would fill the log
            quota.is_over = False

    def grown(self, node: Znode, size: int) -> None:
        """Count a value that has changed by this many bytes. It may be the limits of a quota."""
        self.charge(node.path, 0, size)
        if limited_by(node.path):
            self.change(node)

    def _report(self, quota: Quota) -> None:
        """Report a path that exceeds its soft quota, or a hard quota that was set when it was already over it.

        The path is reported again only after its usage has dropped 10% below the quota.
        """
        excess = quota.excess()
        if excess:
            quota.is_over = True
            self.notices.append(excess)

    # -- which quotas there are ------------------------------------------------------------------------

    def may_begin(self, path: bytes) -> bool:
        """Whether there are few enough znodes at and below a path to count them."""
        return next(islice(self._below(path), QUOTA_ZNODES_MAX, None), None) is None

    def begin(self, limits: Znode) -> None:
        """Give a path the quota of this new znode. The quota above it does not count that part any more."""
        path = limited_by(limits.path)
        outer = self.above(path)
        quota = self.table[path] = Quota(path, limits_in(limits.data))
        self._latest_path = None
        for _ in self._count(quota):
            pass
        if outer is not None:
            outer.znodes -= quota.znodes
            outer.size -= quota.size
        self._report(quota)

    def change(self, limits: Znode) -> None:
        """Take the limits from a znode whose value has changed."""
        quota = self.table[limited_by(limits.path)]
        quota.set_limits(limits_in(limits.data))
        quota.is_over = False
        self._report(quota)

    def end(self, path: bytes) -> None:
        """End the quota of a path. What counted for it counts for the quota above it."""
        quota = self.table.pop(path)
        self._latest_path = None
        outer = self.above(path)
        if outer is not None:
            outer.znodes += quota.znodes
            outer.size += quota.size

    def begin_all(self) -> Iterator[None]:
        """Find all quotas, and count what there is, in steps of about a third of a millisecond."""
        self.table.clear()
        for number, node in enumerate(self._below(QUOTA_ROOT)):
            path = limited_by(node.path)
            if path:
                self.table[path] = Quota(path, limits_in(node.data))
            if number % _COUNTED_PER_STEP == 0:
                yield
        self._latest_path = None
        for path in sorted(self.table):
            yield from self._count(self.table[path])
            self._report(self.table[path])

    def _count(self, quota: Quota) -> Iterator[None]:
        for number, node in enumerate(self._below(quota.path)):
            quota.znodes += 1
            quota.size += len(node.data or b"")
            if number % _COUNTED_PER_STEP == 0:
                yield

    def _below(self, path: bytes) -> Iterator[Znode]:
        """The znodes at and below a path, without those that count for a deeper quota."""
        node = self._nodes.get(path)
        waiting = [] if node is None else [node]
        while waiting:
            node = waiting.pop()
            yield node
            waiting.extend([self._nodes[child] for child in node.children or () if child not in self.table])

    # -- what clients read -----------------------------------------------------------------------------

    def statistics(self, path: bytes) -> bytes | None:
        """The value of a znode that shows statistics; None for other znodes, and where no quota is."""
        quota = self.table.get(described_by(path))
        return None if quota is None else b"count=%d,bytes=%d" % (quota.znodes, quota.size)

    def check(self) -> None:
        """Assert the invariant, and count everything again; slow, for tests and the simulator.

        Raises:
            InvariantViolation: it does not hold.
        """
        again = Quotas(self._nodes)
        for _ in again.begin_all():
            pass
        known = [(path, quota.limits, quota.znodes, quota.size) for path, quota in sorted(self.table.items())]
        counted = [(path, quota.limits, quota.znodes, quota.size) for path, quota in sorted(again.table.items())]
        invariant(known == counted, "the quotas are known, and what counts for each is counted")
        invariant(all(parent_path(path) for path in self.table), "no quota has an empty path")
