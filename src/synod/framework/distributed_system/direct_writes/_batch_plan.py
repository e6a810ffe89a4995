"""Reads the keys of a batch, and returns the operations that write them by the rules of `write`.

A key is *covered* if the transaction's marker (`_marker`) proves that its lock is free and that it is as it was read. Any other key
gets the proof and the checks of `_direct_commits`.

    the key                                                      its operations
    -----------------------------------------------------------  ---------------------------------------------------
    may have a contender, or holds something else than a value   none: it needs a write of its own
    has the value already, and only a change extends its life    `check`, unless it is covered
    is absent, and is deleted                                    `create` and `delete`, unless it is covered
    keeps its lifetime                                           `set`
    is new, has expired, or gets another lifetime                `delete` if it exists, and `create`
    has its own lifetime, and is not covered                     the same, because no check shows that it still has one
    the same, and has an ACL, which a new znode would lack       none: it needs a write of its own

A direct write of another client relies on the key's bucket to notice a new lifetime, so a `create` that may change one advances the bucket.

No operation can check an ACL's version. So a key with its own lifetime that is not covered loses an ACL that is set between the read and
the transaction, or that its znode was created with. Such a key also loses its ACL when it expires or gets another lifetime.

Start with `BatchPlanner.plan`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from synod.base import UserError
from synod.client._internal import directories
from synod.formats.state import StateValue
from synod.framework.key_locks import Key, key_name
from synod.framework.state.cell import REQUEST_S, BulkReader, CellStore, Found, has_expired, lifetime_mark, znode_ttl_ms
from synod.framework.state.models import EMPTY
from synod.wire import (
    CREATE_TTL,
    ERR_NO_NODE,
    VERSION_ANY,
    Change,
    Check,
    Create,
    Delete,
    GetData,
    MultiRead,
    MultiResult,
    SetData,
    take_multi,
)

from ._direct_commits import bucket_of, holds_value, is_disposable
from ._marker import Marker

_NO_DIRECTORY: Final = MultiResult(0, ERR_NO_NODE)


class Write(NamedTuple):
    """A key, its name in the store, and its new state."""

    key: Key
    name: str
    state: bytes


@dataclass(slots=True)
class BatchPlan:
    """The parts of one transaction, and the writes that it leaves out."""

    write_id: bytes
    included: list[Write] = field(default_factory=list)
    left_out: list[Write] = field(default_factory=list)
    proofs: list[Change] = field(default_factory=list)
    checks: dict[str, Change] = field(default_factory=dict)  # by bucket
    writes: list[Change] = field(default_factory=list)
    advanced: set[str] = field(default_factory=set)  # buckets
    marks: list[Change] = field(default_factory=list)

    def changes(self) -> list[Change]:
        """Return the operations, with those first that are likely to fail."""
        advances = [SetData(bucket, b"") for bucket in sorted(self.advanced)]
        return [*self.checks.values(), *self.proofs, *self.writes, *advances, *self.marks]


class BatchPlanner:
    """Plans the batches of one system."""

    def __init__(self, store: CellStore, namespace: str, marker: Marker) -> None:
        self._store, self._cell, self._namespace, self._marker = store, store.cell, namespace, marker
        self._reader = BulkReader(store.cell)

    def lock_path(self, write: Write) -> str:
        """Return the directory of a key's lock."""
        return f"{self._namespace}/{key_name(write.key)}"

    async def plan(self, writes: Mapping[str, Write], ttls_s: Sequence[float | None] | None) -> BatchPlan:
        """Plan some writes, which are given by the paths of their keys. Raise `SynodError` if the keys cannot be read.

        `ttls_s` has the own lifetime of each key, unless the call has no `ttl_s`.
        """
        skips_unchanged = self._store.ttl_ms is not None and (ttls_s is None or None in ttls_s)
        if skips_unchanged:
            await self._cell.sync(timeout=REQUEST_S)  # no proof shows that an unchanged key has not expired
        locks = self._locks_to_read(writes)
        found = await self._read_directories(locks) if locks else {}
        olds = [old async for _, page in self._reader.pages([*writes]) for old in page]
        plan = BatchPlan(b"%016x" % next(self._store.write_ids))
        for (path, write), old, ttl_s in zip(writes.items(), olds, ttls_s or [None] * len(olds), strict=True):
            stored = None if old is None else _value_in(path, old)
            directory = found[locks[path]] if path in locks else _NO_DIRECTORY
            has_directory = directory.err != ERR_NO_NODE
            is_covered = self._marker.is_placed and not has_directory
            bucket = None if is_covered else found[bucket_of(path)]
            may_have_contender = has_directory and not is_disposable(directory)
            would_lose_acl = ttl_s is not None and not is_covered and _has_acl(old)
            if (old and not stored) or may_have_contender or (bucket and bucket.err) or would_lose_acl:
                plan.left_out.append(write)
                continue
            plan.included.append(write)
            if not is_covered:
                plan.proofs += [] if has_directory else [Create(locks[path])]
                plan.proofs.append(Delete(locks[path], 0))
            if old is None and write.state == EMPTY:
                plan.writes += [] if is_covered else [Create(path), Delete(path)]
            elif skips_unchanged and ttl_s is None and old and stored and self._is_unchanged(write, old, stored):
                plan.writes += [] if is_covered else [Check(path, old[1])]
            else:
                # Without a directory, only direct writes can come between, and they need not conflict with each other.
                version = old[1] if old and has_directory else VERSION_ANY
                same_bucket = None if bucket is None else Check(bucket_of(path), bucket.value[1].version)
                self._add_write(plan, path, write.state, ttl_s, old, stored, version, same_bucket)
        return plan

    def _locks_to_read(self, writes: Mapping[str, Write]) -> dict[str, str]:
        """Return the paths of the locks that may have a directory, by the paths of their keys."""
        if (listed := self._marker.listed) is None:
            return {path: self.lock_path(write) for path, write in writes.items()}
        if not listed:
            return {}
        return {path: self.lock_path(write) for path, write in writes.items() if key_name(write.key) in listed}

    async def _read_directories(self, locks: Mapping[str, str]) -> dict[str, Any]:
        """Read locks and the buckets of their keys. This comes first, so that their checks cover the read of the keys."""
        paths = [self._namespace, *locks.values(), *{bucket_of(path): None for path in locks}]
        request = MultiRead(tuple(map(GetData, paths)))
        results = await self._cell.submit(request, self._namespace, take_multi, timeout=REQUEST_S, repeatable=True)
        if results[0].err == ERR_NO_NODE:
            await directories.make_directory(self._cell, self._namespace)
        return dict(zip(paths, results, strict=True))

    def _is_unchanged(self, write: Write, old: Found, stored: StateValue) -> bool:
        has_own_lifetime = stored.ttl_ms not in (None, self._store.ttl_ms)
        return stored.state == write.state and not has_own_lifetime and not has_expired(self._cell, old)

    def _add_write(
        self,
        plan: BatchPlan,
        path: str,
        state: bytes,
        own_ttl_s: float | None,
        old: Found,
        stored: StateValue | None,
        version: int,
        same_bucket: Check | None,
    ) -> None:
        """Add the operations on one key. `same_bucket` is None if the key is covered."""
        ttl_ms = self._store.ttl_ms if own_ttl_s is None else round(own_ttl_s * 1000)
        data = StateValue(plan.write_id, ttl_ms, state).encoded()
        if stored is not None:
            is_same_znode = stored.ttl_ms == ttl_ms and (ttl_ms is None or not has_expired(self._cell, old))
            if state != EMPTY and is_same_znode and (same_bucket is None or own_ttl_s is None):
                if same_bucket is not None:
                    plan.checks[same_bucket.path] = same_bucket
                plan.writes.append(SetData(path, data, version))
                return
            plan.writes.append(Delete(path, version))
            if stored.ttl_ms is not None:
                self._mark_lifetimes(plan)
        if state == EMPTY:
            return
        if ttl_ms is None:
            plan.writes.append(Create(path, data))
        else:
            plan.writes.append(Create(path, data, flags=CREATE_TTL, ttl_ms=znode_ttl_ms(self._cell, ttl_ms)))
            self._mark_lifetimes(plan)
        if own_ttl_s is not None or (stored is not None and stored.ttl_ms != ttl_ms):
            plan.advanced.add(bucket_of(path))

    def _mark_lifetimes(self, plan: BatchPlan) -> None:
        if self._cell.is_apache_zookeeper and not plan.marks:
            plan.marks = [lifetime_mark(self._store.layout)]


def _has_acl(found: Found) -> bool:
    """Return whether somebody has set the ACL of a key's znode."""
    return found is not None and found[5] != 0


def _value_in(path: str, found: Found) -> StateValue | None:
    """Return what a key's znode holds, or None if a write must not simply replace that."""
    assert found is not None
    try:
        stored = StateValue.of(path, found[0])
    except UserError:
        return None
    return stored if holds_value(stored) else None
