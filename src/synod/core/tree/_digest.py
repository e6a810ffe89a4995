"""The digest of the state, which replicas compare to verify that equal logs produced equal states.

The digest is the sum modulo 2**128 of one blake2b-128 hash per *entity* (a znode or a session), plus one for the
remaining state. So it is independent of order, and each change costs one hash.

A digest starts with a *freeze*, which sets aside the entities that have changed since the previous freeze. They are
hashed in small steps while new batches are applied. If a frozen entity is about to change, it is hashed first, or its
old content is kept if it is large (`touched`). So the result does not depend on when the steps run.

Each freeze starts a new *era*. An entity whose era is at least that of the last freeze has changed since that freeze.
An entity whose era is between the last two freezes is in the frozen set.
"""

import hashlib
from collections.abc import Iterator
from typing import Final

from synod.base._internal import mark_acyclic

from ._session import Session
from ._znode import Znode

type Entity = Znode | Session

BYTES_PER_COST: Final = 1024
"""Hashing or loading this many bytes takes about as long as everything else that is done for an entity."""

FROZEN_LEFT_MAX: Final = 1_000
"""Maximum remaining cost (see `cost_of`) of a digest that the next freeze finishes in one step: about 2 ms on each
replica."""

MODULUS_MASK: Final = (1 << 128) - 1

PERSON_ZNODE: Final = b"znode"
PERSON_SESSION: Final = b"session"
PERSON_HEAD: Final = b"head"


def hash_of(record: bytes, kind: bytes) -> int:
    """Hash one record. `kind` makes the hashes of a znode and a session with equal bytes different."""
    return int.from_bytes(hashlib.blake2b(record, digest_size=16, person=kind).digest(), "big")


def entity_hash(entity: Entity) -> int:
    """Hash the current content of an entity."""
    if isinstance(entity, Znode):
        return hash_of(entity.record(), PERSON_ZNODE)
    return hash_of(entity.record(), PERSON_SESSION)


def cost_of(entity: Entity) -> int:
    """Cost of hashing or loading an entity: 1 for a small one, which is about 2 microseconds, and 1 more per KiB."""
    if isinstance(entity, Znode):
        data = entity.data
        size = len(entity.path) + len(entity.acl.wire) + (0 if data is None else len(data))
    else:
        size = sum([len(identity) for _, identity in entity.identities])
    return 1 + size // BYTES_PER_COST


class Digest:
    """The running sum of hashes, and the frozen entities that are being hashed while `pending` is set.

    `value` and `slot` describe the last completed digest.

    Invariant: `_dirty` holds every entity whose `era` is at least `_freeze_era`, and every one deleted since then.
    Invariant: `_frozen` and `_kept` hold the content that remains to be hashed.
    """

    __slots__ = (
        "_dirty",
        "_freeze_before",
        "_freeze_era",
        "_frozen",
        "_head",
        "_kept",
        "_slot",
        "_sum",
        "pending",
        "slot",
        "value",
    )

    def __init__(self) -> None:
        self.value = 0
        self.slot = 0
        self.pending = False
        self._sum = 0
        self._dirty: list[Entity] = []
        self._frozen: list[Entity] = []
        self._kept: list[tuple[Znode, bytes, bytes]] = []  # old content of large frozen znodes that have changed
        self._freeze_era = 0
        self._freeze_before = 0
        self._head = 0
        self._slot = 0
        mark_acyclic(self._dirty)

    def added(self, entity: Entity) -> None:
        """Note a new entity."""
        self._dirty.append(entity)

    def touched(self, entity: Entity) -> None:
        """Prepare for a change of an entity of an older era: hash or keep its content if the freeze needs it.

        Large values are kept, and `step` hashes them: one batch can delete hundreds of them.
        """
        era = entity.era
        if era < self._freeze_era:
            if era >= self._freeze_before and self.pending:
                if isinstance(entity, Znode) and cost_of(entity) > 1:
                    self._kept.append((entity, entity.record_head(), entity.data or b""))
                else:
                    self._settle(entity)
            self._dirty.append(entity)

    def freeze(self, slot: int, head: bytes, era: int) -> None:
        """Begin a digest of the state at this slot.

        `era` starts now. `head` encodes everything besides the entities.
        """
        while self.step(FROZEN_LEFT_MAX):
            pass
        self._frozen, self._dirty = self._dirty, []
        mark_acyclic(self._dirty)
        self._freeze_before, self._freeze_era = self._freeze_era, era
        self._head = hash_of(head, PERSON_HEAD)
        self._slot = slot
        self.pending = True

    @property
    def frozen_slot(self) -> int:
        """Slot of the last freeze."""
        return self._slot

    @property
    def backlogged(self) -> bool:
        """Whether so much of the last digest is left that another freeze would have to hash too much in one step."""
        if len(self._frozen) > FROZEN_LEFT_MAX:
            return True
        cost = sum([self._cost_left(entity) for entity in self._frozen])
        return cost + sum([_cost_of_kept(head, data) for _, head, data in self._kept]) > FROZEN_LEFT_MAX

    def release(self) -> Iterator[int]:
        """Free the entities one by one, after the state was dropped. Yields the cost of each."""
        for entities in (self._dirty, self._frozen):
            while entities:
                yield cost_of(entities.pop())
        while self._kept:
            _, head, data = self._kept.pop()
            yield _cost_of_kept(head, data)

    def step(self, budget: int) -> bool:
        """Hash frozen entities until their cost (see `cost_of`) reaches the budget.

        Returns whether there is more to do.
        """
        if not self.pending:
            return False
        frozen, kept = self._frozen, self._kept
        # Remove them one by one: freeing a list of a million entities in one step would delay every request.
        while kept and budget > 0:
            znode, head, data = kept.pop()
            budget -= _cost_of_kept(head, data)
            hashing = hashlib.blake2b(head, digest_size=16, person=PERSON_ZNODE)
            hashing.update(data)
            self._count(znode, int.from_bytes(hashing.digest(), "big"))
        while frozen and budget > 0:
            entity = frozen.pop()
            budget -= self._cost_left(entity)
            era = entity.era
            if (era if era >= 0 else -1 - era) < self._freeze_era:
                self._settle(entity)
        if frozen or kept:
            return True
        self.value = (self._sum + self._head) & MODULUS_MASK
        self.slot = self._slot
        self.pending = False
        return False

    def _cost_left(self, entity: Entity) -> int:
        """Remaining cost of a frozen entity. If it was deleted or has changed since, it is not hashed any more."""
        return cost_of(entity) if 0 <= entity.era < self._freeze_era else 1

    def _settle(self, entity: Entity) -> None:
        """Update the sum for one entity. A second call changes nothing."""
        self._count(entity, entity_hash(entity) if entity.era >= 0 else 0)

    def _count(self, entity: Entity, new: int) -> None:
        self._sum = (self._sum + new - entity.hash) & MODULUS_MASK
        entity.hash = new


def _cost_of_kept(head: bytes, data: bytes) -> int:
    return 1 + (len(head) + len(data)) // BYTES_PER_COST
