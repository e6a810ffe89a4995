"""The postponed TTL: on Apache ZooKeeper, the znode of a key lives 20 years longer than the `ttl_ms` in its value.

ZooKeeper lists its expired znodes, and later deletes whatever then has their paths, even a new permanent znode. So it must
never see an expired key. Readers judge a key by its value's `ttl_ms`, and synod's processes delete the expired keys.
"""

from typing import Final

from synod.base import UserError

from ._layout import StateValue

_POSTPONED_MS: Final = 20 * 365 * 86_400_000
"""This is stored, so it must never change. With the longest lifetime of a key, 10 years, the sum is below the maximum."""

_TTL_MS_MAX: Final = 2**40 - 1
"""The protocol's maximum: almost 35 years."""


def postponed_ttl_ms(lifetime_ms: int) -> int:
    """Return the time to live that the znode of a key has on Apache ZooKeeper."""
    return min(lifetime_ms + _POSTPONED_MS, _TTL_MS_MAX)


def true_ttl_ms(data: bytes, ttl_ms: int) -> int:
    """Return the lifetime of a key whose znode has a postponed TTL. For any other znode, return its `ttl_ms`."""
    if ttl_ms <= _POSTPONED_MS:
        return ttl_ms
    try:
        lifetime_ms = StateValue.of("", data).ttl_ms
    except UserError:  # not a key
        return ttl_ms
    return lifetime_ms if lifetime_ms and postponed_ttl_ms(lifetime_ms) == ttl_ms else ttl_ms
