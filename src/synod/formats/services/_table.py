"""The table that assigns each shard to an instance, and the hash that assigns each key to a shard.

One elected instance writes the table to the cell, and all instances and callers read it. The table is only advice. The lock of a
shard decides who owns it, so a stale or wrong table delays requests but loses no data.

In the cell, a table is JSON: 1 KB for 256 shards, 14 KB for 4,096 shards and 100 instances.

    {"instances": ["a", "b"], "owners": [0, 1, 1, null, ...]}      one index for each shard; null means no owner
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import xxhash

from synod.base import BadArguments, SynodError

SHARDS_MAX: Final = 65_536
"""Maximum number of shards in a table that is read, so that a wrong one takes no large memory."""


class UnreadableTable(SynodError, ValueError):
    """The table in the cell has an unknown format. The reader keeps its previous table.

    A newer version of synod wrote the table.
    """


def shard_of(key: str, count: int) -> int:
    """Return the number of a key's shard, out of `count`. All instances and callers of all versions compute the same."""
    return xxhash.xxh3_64_intdigest(key.encode("utf-8", "surrogatepass")) % count


@dataclass(frozen=True, slots=True)
class Table:
    """Which instance should own each shard. Immutable.

    Args:
        instances: the names of the instances that own shards, each once.
        owners: for each shard, the place of its owner in `instances`; None if it has none.

    Raises:
        BadArguments: an instance is there twice, or an owner is no place in `instances`.
    """

    instances: tuple[str, ...]
    owners: tuple[int | None, ...]

    def __post_init__(self) -> None:
        places = {None, *range(len(self.instances))}
        if len(set(self.instances)) < len(self.instances) or not places.issuperset(self.owners) or not self.owners:
            raise BadArguments(
                "a table must list each instance once, and map each shard to an index in that list or to None"
            )

    @classmethod
    def of(cls, owners: Iterable[str | None]) -> Table:
        """Return the table in which the shards have these owners, by name."""
        names = tuple(owners)
        instances = tuple(sorted({name for name in names if name is not None}))
        places = {name: place for place, name in enumerate(instances)}
        return cls(instances, tuple(None if name is None else places[name] for name in names))

    @classmethod
    def empty(cls, count: int) -> Table:
        """Return a table of `count` shards without owners."""
        return cls((), (None,) * count)

    @property
    def count(self) -> int:
        """The number of shards."""
        return len(self.owners)

    def owner_of(self, shard: int) -> str | None:
        """Return the instance that should own a shard, or None if no instance should."""
        place = self.owners[shard]
        return None if place is None else self.instances[place]

    def shards_of(self, instance: str) -> tuple[int, ...]:
        """Return the shards that an instance should own, in order; none if the table does not name it."""
        if instance not in self.instances:
            return ()
        place = self.instances.index(instance)
        return tuple(shard for shard, owner in enumerate(self.owners) if owner == place)

    def encode(self) -> bytes:
        """Return the table as it is stored in the cell."""
        return json.dumps({"instances": self.instances, "owners": self.owners}, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, value: bytes) -> Table:
        """Read a stored table. Fields that this version does not know are ignored.

        Raises:
            UnreadableTable: it has another format.
        """
        try:
            fields = json.loads(value)
            instances, owners = fields["instances"], fields["owners"]
            if not (type(instances) is type(owners) is list and len(owners) <= SHARDS_MAX):
                raise TypeError("no lists")
            if {*map(type, instances)} - {str} or {*map(type, owners)} - {int, type(None)}:
                raise TypeError("other types")
            return cls(tuple(instances), tuple(owners))
        except (ValueError, TypeError, KeyError, RecursionError, BadArguments) as error:
            raise UnreadableTable(
                f"the table of shards in the cell cannot be read ({type(error).__name__}: {error}); it starts with "
                f"{value[:40]!r}. Nothing was changed. If a newer version of synod wrote it, upgrade this instance"
            ) from error
