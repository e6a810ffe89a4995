"""The quota of a directory of keys, responses or calls."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from synod.formats import limits_in

from ._layout import BUCKETS

_DIRECTORIES: Final = 1 + len(BUCKETS)
"""The znodes that a quota counts although they hold no data."""


class Usage(NamedTuple):
    """How much a directory of keys or responses holds, and its limits. A limit of None means that there is none."""

    entries: int
    entries_max: int | None
    size: int
    size_max: int | None

    @classmethod
    def of(cls, statistics: bytes, limits: bytes) -> Usage:
        """Parse the two znodes of a quota."""
        used = limits_in(statistics)
        return cls.of_numbers(limits_in(limits), znodes=used.get(b"count", 0), size=used.get(b"bytes", 0))

    @classmethod
    def of_numbers(cls, limits: Mapping[bytes, int], *, znodes: int, size: int) -> Usage:
        """Interpret a quota as a replica holds it."""
        znodes_max, size_max = limits.get(b"countHardLimit", -1), limits.get(b"byteHardLimit", -1)
        return cls(
            max(znodes - _DIRECTORIES, 0),
            None if znodes_max < 0 else znodes_max - _DIRECTORIES,
            size,
            None if size_max < 0 else size_max,
        )

    def fullest(self, what: str) -> tuple[float, str]:
        """Return the percentage of the limit that is closest, and a phrase such as `8 of 10 keys`."""
        both = ((self.entries, self.entries_max, what), (self.size, self.size_max, f"bytes of {what}"))
        shares = [
            (100 * used / limit if limit else 100.0, f"{used:,} of {limit:,} {unit}")
            for used, limit, unit in both
            if limit is not None
        ]
        return max(shares, default=(0.0, f"{self.entries:,} {what}"))


def encode_limits(entries_max: int, size_max: int) -> bytes:
    """Return hard limits in ZooKeeper's format."""
    return b"count=-1,bytes=-1=;byteHardLimit=%d;countHardLimit=%d" % (size_max, entries_max + _DIRECTORIES)
