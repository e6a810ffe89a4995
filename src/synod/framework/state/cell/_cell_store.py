"""State in the cell.

A write loads its key with one read, and saves it with one transaction:

    check    the znode by which the request holds its key (the fence)
    set      the key's znode, at the version that was loaded; or create it, or delete it
    create   the stored response, if the request has an idempotency key
    create   the calls that it has sent; a stored call also deletes its own record (see `state/_calls`)

The saved writes of a key form one sequence, in which each write has read the one before it. The argument needs no clock.
The fence is an ephemeral, sequential znode, so its name never comes back. If it exists when the transaction is applied,
it has existed since before the load, and no other process can have held the key in between.

The version alone would not be enough: a key that is deleted and created again starts at version 0 again. The version
serves another purpose. When the response to a transaction is lost, the same transaction is sent again, and the version
lets at most one attempt succeed. If the later attempt is rejected, the unique id in the znode tells whose write is there.

A write that has lost its fence gets 503, while a request that only outlives the move of its shard keeps its key, and
saves as usual. If the outcome of a save cannot be found out, the caller gets 502. A znode in a different format causes
500.

Reads, and the load before each write, are linearizable even with `reads = "sequential"` or on Apache ZooKeeper, so they
need a majority of the replicas. Only a read-only client, as at an edge site, reads its replica alone. On a ZooKeeper without `zookeeper.extendedTypesEnabled=true`, a service with
`state_ttl_s` does not start. Other services warn at startup, because the responses that an instance stored in its last
10 minutes are never deleted after it stops.

Start with `_CellEntry.save`. `formats.state._layout` describes the znodes, `_batches` combines the requests of
concurrent writes, and `_cell_expiry` recognizes an expired key that the server has not deleted yet.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import secrets
from collections.abc import AsyncIterator, Sequence
from typing import Final, NoReturn

from synod.base import (
    BadVersion,
    LockLost,
    NoAuth,
    NodeExists,
    NoNode,
    NotApplied,
    OutcomeUnknown,
    QuotaExceeded,
    SynodError,
    Unimplemented,
    UserError,
)
from synod.client import Cell, Unavailable
from synod.client._internal import barrier, silence_of
from synod.formats.state import BUCKETS, ID_DIGITS, Layout, RequestId, StateValue, StoredCall
from synod.framework.state import (
    EMPTY,
    RESPONSE_KEPT_S,
    STATE_BYTES_MAX,
    UNCHANGED,
    Borrowed,
    Delivery,
    Holder,
    Identity,
    Loan,
    SharedSave,
    Slot,
    conflict_of,
    unsaved,
)
from synod.wire import CREATE_TTL, Change, Check, Create, Delete, SetData

from ._batches import REQUEST_S, Batches, Found
from ._cell_calls import CellCalls
from ._cell_expiry import delete_expired, has_expired
from ._cell_loans import Terms, fails_if_repeated, revoke, would_pass
from ._quotas import COUNT_DEFAULT, KEY_BYTES_DEFAULT, RESPONSE_BYTES_DEFAULT, WARNING_PERCENT, Quotas
from ._reaper import GRACE_S, ResponseReaper

_log = logging.getLogger("synod.state")

SAVE_ATTEMPTS: Final = 3
"""How often a transaction is sent while its outcome is unknown."""

_BATCHED_CALL_BYTES_MAX: Final = 4096
"""A larger call is not read with its key, because a batch has only the space of a stored response for it."""

_CREATE_BYTES: Final = 512
"""A generous size for the chroot and the ACL of a new znode."""

_RECORDS_PER_READ: Final = 4
"""So many of the largest HTTP responses take the space of one state in a batch."""

FRESH_S: Final = 0.1
"""A key with a lifetime that was loaded longer ago is read again before its save, which would revive an expired key."""

_REAP_S: Final = 1.0
_REAPS_PER_QUOTA_CHECK: Final = 30
_READS_MAX: Final = 100
"""Maximum number of keys in a page, which are read concurrently."""


class CellStore:
    """The states of one service or system, in the cell. Call `open` first.

    Args:
        cell: a started client.
        name: of the service, or `system:NAMESPACE`.
        ttl_s: how long after its last change a key is deleted; None keeps it.
    """

    def __init__(self, cell: Cell, name: str, ttl_s: float | None = None) -> None:
        self.cell = cell
        self.clock = asyncio.get_running_loop().time
        self.layout = Layout(name)
        self.quotas = Quotas(cell)
        self.reaper = ResponseReaper(cell)
        self.batches = Batches(cell)
        self.calls = CellCalls(cell, self.layout, self.batches, self._ensure_directory)
        self.write_ids = itertools.count(int(secrets.token_hex(ID_DIGITS // 2), 16) // 2)
        """Identify the transactions. Their random start separates them from those of other processes.
        Drawing each id at random would cost a system call."""
        self.ttl_ms = None if ttl_s is None else round(ttl_s * 1000)
        self.can_expire = True
        """Whether the server has znodes with a time to live."""
        self._maintenance: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Create what is missing in the cell, and start the background work.

        Raises:
            UserError: keys should expire, but the server cannot do that.
            SynodError: the cell did not respond.
        """
        await self.prepare()
        await self._check_expiry()
        await self._record_ttl()
        self._maintenance = self.cell.run_in_background(self._maintain())

    async def close(self) -> None:
        """Stop the background work."""
        if self._maintenance is not None:
            self._maintenance.cancel()

    async def prepare(self) -> None:
        """Create the directories and their quotas, unless they exist."""
        layout = self.layout
        await self.cell.ensure_path(layout.root)
        existing = await self.cell.children(layout.root)
        # `retries` has no quota: its entries are short-lived, and must not displace the responses that callers rely on.
        sizes_max = {layout.keys: KEY_BYTES_DEFAULT, layout.answers: RESPONSE_BYTES_DEFAULT, layout.retries: None}
        for directory, size_max in sizes_max.items():
            if directory.rpartition("/")[2] not in existing:
                await self._create_buckets(directory)
            if size_max is not None:
                await self._ensure_quota(directory, size_max)

    async def _ensure_directory(self, directory: str, size_max: int) -> None:
        if await self.cell.exists(directory) is None:
            await self._create_buckets(directory)
        await self._ensure_quota(directory, size_max)

    async def _create_buckets(self, directory: str) -> None:
        with contextlib.suppress(NodeExists):
            await self.cell.multi([Create(directory), *(Create(f"{directory}/{one}") for one in BUCKETS)])

    async def _ensure_quota(self, directory: str, size_max: int) -> None:
        try:
            if await self.quotas.usage(directory) is None:
                await self.quotas.create(directory, entries_max=COUNT_DEFAULT, size_max=size_max)
        except Unavailable:
            raise
        except NotApplied as error:
            _log.warning(
                "%s has no quota, so it can fill the memory of the replicas: %s. Have an operator run `synod state %s "
                "--limit-keys N`.",
                directory,
                error,
                self.layout.name,
            )

    async def _check_expiry(self) -> None:
        try:
            with contextlib.suppress(NodeExists):
                await self.cell.create(f"{self.layout.root}/can-expire", b"", ttl_ms=round(GRACE_S * 1000))
        except Unimplemented:
            cure = (
                "A synod cell has them once all its members have connected and are upgraded: check `synod status`, and "
                "then restart the service. Apache ZooKeeper needs extendedTypesEnabled=true."
            )
            if self.ttl_ms is not None:
                raise UserError(
                    f"state_ttl_s needs znodes with a time to live, which the server lacks. {cure}"
                ) from None
            self.can_expire = False
            _log.warning(
                "the server has no znodes with a time to live, so the responses that an instance of %s has stored "
                "remain below %s when it stops. %s",
                self.layout.name,
                self.layout.root,
                cure,
            )

    async def _record_ttl(self) -> None:
        """Warn if `state_ttl_s` has changed, because a znode keeps the time to live that it was created with."""
        current = b"forever" if self.ttl_ms is None else b"%.13g s" % (self.ttl_ms / 1000)
        earlier, _ = await self.cell.get(self.layout.root)
        if earlier == current:
            return
        await self.cell.set(self.layout.root, current)
        if earlier:
            _log.warning(
                "state_ttl_s of %s has changed. A key gets the new lifetime (%s) when its state next changes. Until "
                "then, it keeps the old lifetime (%s). To convert all keys, change each of them once.",
                self.layout.name,
                current.decode(),
                earlier.decode(errors="replace"),
            )

    async def _maintain(self) -> None:
        """Delete expired responses, and warn once whenever a quota becomes almost full."""
        full: set[str] = set()
        while True:
            for directory in (self.layout.keys, self.layout.answers):
                percent, used = await self.fullness(directory)
                if percent < WARNING_PERCENT:
                    full.discard(directory)
                elif directory not in full:
                    full.add(directory)
                    _log.warning(
                        "the state of %s is almost full: it has %s. At the limit, writes fail%s. Raise the limit: see "
                        "`synod state --help`.",
                        self.layout.name,
                        used,
                        " if ZooKeeper has enforceQuota=true" if self.cell.is_apache_zookeeper else "",
                    )
            for _ in range(_REAPS_PER_QUOTA_CHECK):
                await asyncio.sleep(_REAP_S)
                await self.reaper.reap()

    async def fullness(self, directory: str) -> tuple[float, str]:
        """Return how full a directory is, in percent and in words; 0 if that is unknown."""
        what = {self.layout.keys: "keys", self.layout.calls: "pending calls"}.get(directory, "stored responses")
        try:
            usage = await self.quotas.usage(directory)
        except SynodError:
            usage = None
        return (0.0, f"too many {what}") if usage is None else usage.fullest(what)

    async def read(self, key: str) -> bytes:
        """Return the current state of a key."""
        self.cell.check_owner()
        return await self._state_at(key, self.layout.key_path(key))

    async def _state_at(self, key: str, path: str) -> bytes:
        try:
            [found] = await self.batches.read([path])
        except SynodError as error:
            self.raise_unread(key, error)
        return EMPTY if found is None or has_expired(self.cell, found) else StateValue.of(path, found[0]).state

    async def load(self, key: str, holder: Holder, request: RequestId | None) -> _CellEntry:
        """Load a key for a write.

        A write needs the current state too. Its owner may have lost the key without knowing, and if a stale state gives
        it nothing to save, no transaction would check the fence.
        """
        paths = [self.layout.key_path(key)]
        if request is not None:
            # In this order: a transaction between the two reads is either found, or fails the version check.
            paths.append(self.layout.response_path(key, request))
        try:
            found = await self.batches.read(paths)
        except SynodError as error:
            self.raise_unread(key, error)
        return _CellEntry(self, key, holder, request, paths, found)

    async def load_for_call(self, key: str, holder: Holder, call: Delivery) -> _CellEntry | None:
        """Load a key for a stored call, which the save then deletes. Return None if the call is gone."""
        paths = [self.layout.key_path(key), self.layout.call_path(call.name)]
        is_small = call.size <= _BATCHED_CALL_BYTES_MAX
        try:
            found = await self.batches.read(paths if is_small else paths[:1])
            record = found[1] if is_small else await self.cell.exists(paths[1], timeout=REQUEST_S)
        except SynodError as error:
            self.raise_unread(key, error)
        return None if record is None else _CellEntry(self, key, holder, None, paths, found, call.name)

    async def lend(self, key: str, holder: Holder, token: int) -> Loan:
        """Load a key for a transaction. The loan is valid while the holder's fence keeps its present version."""
        path, tried = self.layout.key_path(key), None
        with contextlib.suppress(LockLost):
            while (fence := holder.fence()) != tried:  # a run that outlives its shard gets another fence
                try:
                    found, held = await self.batches.read([path, fence])
                except SynodError as error:
                    self.raise_unread(key, error)
                if held is not None:
                    if found is not None and has_expired(self.cell, found):
                        await self.delete_expired(key, holder, found[1])
                        found = None
                    _, ttl_ms, state = (None, None, EMPTY) if found is None else StateValue.of(path, found[0])
                    version = None if found is None else found[1]
                    return Loan(key, state, token, Terms(fence, held[1], held[0].decode("latin-1"), version, ttl_ms))
                tried = fence
        raise unsaved(NotApplied, f"another process has taken over {key}", retry=True)

    async def revoke(self, loan: Loan) -> None:
        """Make a late commit with this loan fail."""
        await revoke(self.cell, Terms(*loan.terms))

    async def validate(self, key: str, holder: Holder, checks: list[Check]) -> None:
        """Raise `Conflict` unless the holder of a key has its fence, and all checks hold."""
        try:
            is_valid = await would_pass(self.cell, self.batches, [*checks, Check(holder.fence())])
        except LockLost:
            is_valid = False
        except SynodError as error:
            self.raise_unread(key, error)
        if not is_valid:
            raise conflict_of(key)

    async def delete_expired(self, key: str, holder: Holder, version: int) -> None:
        """Delete the znode of an expired key, which this holder holds."""
        try:
            await delete_expired(self.cell, holder, self.layout.key_path(key), version)
        except SynodError as error:
            self.raise_unread(key, error)

    async def has_any_expired(self, keys: Sequence[str]) -> bool:
        """Return whether one of these keys has expired, and still has its znode."""
        try:
            values = await asyncio.gather(*[self.batches.read([self.layout.key_path(key)]) for key in keys])
        except SynodError as error:
            self.raise_unread(keys[0], error)
        return any(has_expired(self.cell, found) for [found] in values)

    async def look_up(self, key: str, requests: Sequence[Identity]) -> list[Slot]:
        """Read the records of several writes to a key."""
        slots, step = [], _RECORDS_PER_READ
        for request in requests:
            if isinstance(request, Delivery):
                slots.append(Slot(self.layout.call_path(request.name), 0.0))
                step = 1 if request.size > _BATCHED_CALL_BYTES_MAX else step
            else:
                slots.append(Slot(self.layout.response_path(key, request), _kept_s(request)))
                step = 1 if request.is_call else step
        paths = [slot.path for slot in slots]
        try:
            parts = await asyncio.gather(
                *[self.batches.read(paths[at : at + step]) for at in range(0, len(paths), step)]
            )
        except SynodError as error:
            self.raise_unread(key, error)
        for slot, found in zip(slots, itertools.chain(*parts), strict=True):
            slot.value = None if found is None else found[0][ID_DIGITS:]
        return slots

    async def keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the keys that start with a prefix, without reading their states. Some may be empty or expired."""
        async for paths in self._key_paths(prefix):
            yield [Layout.key_of(path.rpartition("/")[2]) for path in paths]

    async def _key_paths(self, prefix: str) -> AsyncIterator[list[str]]:
        await barrier(self.cell)
        directories = [f"{self.layout.keys}/{bucket}" for bucket in BUCKETS]
        for first in range(0, len(directories), _READS_MAX // 4):
            some = directories[first : first + _READS_MAX // 4]
            listed = await asyncio.gather(*map(self.cell.children, some))
            paths: list[str] = []
            for one, names in zip(some, listed, strict=True):
                paths += [
                    f"{one}/{name}" for name in sorted(names) if not prefix or Layout.key_of(name).startswith(prefix)
                ]
                await asyncio.sleep(0)  # decoding all names at once would hold up the loop
            yield paths

    async def pages(self, prefix: str = "") -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yield the keys that start with a prefix, with their states."""
        async for paths in self._key_paths(prefix):
            for start in range(0, len(paths), _READS_MAX):
                page = paths[start : start + _READS_MAX]
                states = await asyncio.gather(*(self._state_at(self.layout.name, path) for path in page))
                yield [
                    (Layout.key_of(path.rpartition("/")[2]), state)
                    for path, state in zip(page, states, strict=True)
                    if state != EMPTY
                ]

    def response_change(self, slot: Slot, value: bytes) -> Change:
        """Return the operation that stores a response."""
        if slot.version is not None:
            return SetData(slot.path, value, slot.version)
        ttl_ms = round((slot.kept_s + GRACE_S) * 1000) if self.can_expire else None
        return create_znode(slot.path, value, ttl_ms)

    def note_stored(self, responses: Sequence[tuple[Slot, bytes]]) -> None:
        """Note that a commit has stored these responses."""
        for slot, _ in responses:
            if slot.version is None or slot.value is not None:  # new, or renewed by a later attempt
                self.reaper.add(slot)
            slot.version = 0 if slot.version is None else slot.version + 1

    async def quota_error(self, what: str, error: QuotaExceeded, changes: list[Change]) -> QuotaExceeded:
        """Return the error that names the quota which these changes exceed."""
        layout = self.layout
        cures = {layout.keys: "Delete keys that you no longer need", layout.answers: "Wait until older ones expire"}
        cures[layout.calls] = "Wait until they have run"
        found = [(*await self.fullness(one), cure) for one, cure in cures.items() if _writes_below(one, changes)]
        percent, used, cure = max(found, default=(0.0, "", ""))
        if not percent:  # such as a quota on the chroot
            return unsaved(QuotaExceeded, f"{what} exceeds a limit of the cell", source=error)
        advice = f"{cure}, or raise the limit: see `synod state --help`."
        return unsaved(QuotaExceeded, f"the state of {layout.name} is full: it has {used}", advice)

    def raise_unread(self, key: str, error: SynodError) -> NoReturn:
        """Raise the error for a read that has failed."""
        if not isinstance(error, UserError | NoAuth):
            cause = f"the state of {key} could not be read, because {silence_of(self.cell)}"
            raise unsaved(Unavailable, cause, "Try again later.", source=error, outcome=UNCHANGED) from error
        if self.cell.is_closed:  # a request can still arrive while its instance closes the client
            cause = f"the state of {key} could not be read, because this instance is shutting down"
            raise unsaved(Unavailable, cause, retry=True, outcome=UNCHANGED) from None
        raise error

    async def get(self, path: str) -> Found:
        """Read one znode."""
        try:
            data, stat = await self.cell.get(path, timeout=REQUEST_S)
        except NoNode:
            return None
        return data, stat.version, stat.mtime, stat.ephemeral_owner


class _CellEntry:
    """A key as one write has loaded it, with the versions that its transaction expects."""

    __slots__ = (
        "_delivered",
        "_expired_version",
        "_fresh_until",
        "_holder",
        "_key",
        "_paths",
        "_store",
        "_ttl_ms",
        "_version",
        "response",
        "slot",
        "state",
    )

    def __init__(
        self,
        store: CellStore,
        key: str,
        holder: Holder,
        request: RequestId | None,
        paths: list[str],
        found: list[Found],
        delivered: str | None = None,
    ) -> None:
        self._delivered: Sequence[str] = () if delivered is None else (delivered,)
        self._store = store
        self._key = key
        self._holder = holder
        self._paths = paths
        self.state = EMPTY
        self._version: int | None = None
        self._ttl_ms: int | None = None
        self._expired_version: int | None = None
        self._fresh_until = store.clock() + FRESH_S
        if found[0] is not None and has_expired(store.cell, found[0]):
            self._expired_version = found[0][1]  # only a save may delete it: some loads do not hold their key
        elif found[0] is not None:
            _, self._ttl_ms, self.state = StateValue.of(paths[0], found[0][0])
            self._version = found[0][1]
        self.response = None if request is None or found[1] is None else found[1][0][ID_DIGITS:]
        self.slot = (
            None if request is None else Slot(paths[1], _kept_s(request), self.response, found[1] and found[1][1])
        )

    async def look_up(self, requests: Sequence[Identity]) -> list[Slot]:
        """Read the records of other writes to this key."""
        return await self._store.look_up(self._key, requests)

    async def admit(self, calls: Sequence[StoredCall]) -> None:
        """Raise `QuotaExceeded` if a request may not send these calls."""
        await self._store.calls.admit(calls)

    async def save(
        self,
        state: bytes | None,
        response: bytes | None,
        calls: Sequence[StoredCall] = (),
        shared: SharedSave | None = None,
        borrowed: Borrowed = (),
    ) -> None:
        """Store the state, the response and the calls in one transaction."""
        responses: Sequence[tuple[Slot, bytes]] = ()
        if shared is not None:
            self._holder, responses, self._delivered = shared
        elif response is not None:
            assert self.slot is not None, "only a request with an idempotency key stores a response"
            responses = ((self.slot, response),)
        if state is not None and self._expired_version is not None:
            await self._store.delete_expired(self._key, self._holder, self._expired_version)
            self._expired_version = None
        if (borrowed or (self._ttl_ms and state is not None)) and self._store.clock() > self._fresh_until:
            await self._refuse_if_expired(borrowed)
        write = b"%0*x" % (ID_DIGITS, next(self._store.write_ids))
        changes = (
            [] if state is None else self._state_changes(write, state, self._paths[0], self._version, self._ttl_ms)
        )
        version = self._version if state is None else _version_after(changes[-1])
        for slot, value in responses:
            changes.append(self._store.response_change(slot, write + value))
        if calls and shared is None and not self._delivered:
            await self._store.calls.admit(calls)
        if borrowed:
            await self._commit_with_loans(write, changes, calls, borrowed)
        elif calls or self._delivered:
            await self._commit_with_calls(changes, calls)
        else:
            await self._commit(changes, is_alone=shared is not None and _is_large(changes))
        if state is not None:
            self._version = version
            self._ttl_ms = self._store.ttl_ms
            self._fresh_until = self._store.clock() + FRESH_S
        if responses:
            self._store.note_stored(responses)

    async def _refuse_if_expired(self, borrowed: Borrowed) -> None:
        """Fail as the commit would if the server had already deleted the keys that have expired since their load."""
        keys = [loan.key for loan, _ in borrowed if Terms(*loan.terms).ttl_ms]
        if self._version is not None and self._ttl_ms:
            keys.append(self._key)
        if keys and await self._store.has_any_expired(keys):
            cause = f"the state of {self._key} expired while this request ran"
            raise conflict_of(self._key) if borrowed else unsaved(NotApplied, cause, retry=True)

    def _state_changes(
        self, write: bytes, state: bytes, path: str, version: int | None, had_ms: int | None
    ) -> list[Change]:
        ttl_ms = self._store.ttl_ms
        value = StateValue(write, ttl_ms, state).encoded()
        if version is None:
            return [create_znode(path, value, ttl_ms)]
        if state == EMPTY:
            return [Delete(path, version)]
        if ttl_ms != had_ms:  # a znode keeps the time to live that it was created with
            return [Delete(path, version), create_znode(path, value, ttl_ms)]
        return [SetData(path, value, version)]

    async def _commit_with_calls(self, changes: list[Change], calls: Sequence[StoredCall]) -> None:
        """Commit, and resend only if something other than the new calls makes a duplicate fail.

        A new call cannot do that, because it may have run and been deleted by then.
        """
        of_calls = self._store.calls.changes(self._delivered, calls)
        may_resend = bool(self._delivered) or any(map(self._rejects_duplicate, changes))
        # The last operation is the evidence for `_was_applied`.
        whole = [*of_calls, *changes] if may_resend else [*changes, *of_calls]
        await self._commit(whole, may_resend=may_resend, is_alone=_is_large(whole))
        self._delivered = ()

    async def validate(self, loans: Sequence[Loan]) -> None:
        """Check that this key and the lent keys had their loaded states at one moment."""
        await self._store.validate(self._key, self._holder, self._checks(loans))

    def _checks(self, loans: Sequence[Loan]) -> list[Check]:
        """Return the conditions of a transaction, apart from the holder's fence: see `_cell_loans`."""
        checks = []
        if self._ttl_ms and self._version is not None:
            checks.append(Check(self._paths[0], self._version))
        for loan in loans:
            fence, fence_version, _, version, ttl_ms = loan.terms
            if ttl_ms:
                checks.append(Check(self._store.layout.key_path(loan.key), version))
            checks.append(Check(fence, fence_version))
        return checks

    async def _commit_with_loans(
        self, write: bytes, own: list[Change], calls: Sequence[StoredCall], borrowed: Borrowed
    ) -> None:
        layout, loans = self._store.layout, [loan for loan, _ in borrowed]
        changes = self._store.calls.changes(self._delivered, calls)
        for loan, state in borrowed:
            _, _, _, version, ttl_ms = loan.terms
            if state is not None and (version is not None or state != EMPTY):
                changes += self._state_changes(write, state, layout.key_path(loan.key), version, ttl_ms)
        changes += own
        if not changes:
            await self.validate(loans)
            return
        changes.sort(key=lambda change: not isinstance(change, Delete))  # the last is the evidence for `_was_applied`
        written = {change.path for change in changes}
        whole = [*[check for check in self._checks(loans) if check.path not in written], *changes]
        await self._commit(whole, may_resend=fails_if_repeated(layout, changes), is_alone=_is_large(whole))
        self._delivered = ()

    def _rejects_duplicate(self, change: Change) -> bool:
        """The presence or absence of a key that expires says nothing about an earlier attempt."""
        may_expire = change.path == self._paths[0] and (self._ttl_ms or self._store.ttl_ms)
        return isinstance(change, SetData) or not may_expire

    async def _commit(self, changes: list[Change], *, may_resend: bool = True, is_alone: bool = False) -> None:
        """Send a transaction until its outcome is known."""
        is_uncertain = False
        for _ in range(SAVE_ATTEMPTS):
            try:
                if is_uncertain or is_alone or not await self._store.batches.commit(self._holder, changes):
                    await self._store.cell.multi([Check(self._holder.fence()), *changes], timeout=REQUEST_S)
            except (LockLost, NotApplied) as error:
                if not is_uncertain:
                    raise await self._explained(error, changes) from error
                if isinstance(error, Unavailable):
                    continue
                if await self._was_applied(changes):
                    return
                break
            except OutcomeUnknown:
                is_uncertain = True
                if not may_resend:
                    if await self._was_applied(changes):
                        return
                    break
            else:
                return
        raise OutcomeUnknown(
            f"the cell did not confirm whether the state of {self._key} was saved. Retry the request with the same "
            "Idempotency-Key, or read the key to find out."
        )

    async def _was_applied(self, changes: list[Change]) -> bool:
        """Return whether it is certain that an earlier attempt of a transaction has succeeded."""
        last = changes[-1]
        if isinstance(last, Delete) and _has_loans(changes):
            return False  # an expiry, or a lender after its revocation, may have deleted this znode alone
        try:
            found = await self._store.get(last.path)
            if isinstance(last, Create | SetData):
                return found is not None and found[0] == last.data  # the value contains this transaction's unique id
            return found is None and await self._is_held()  # no other process can have deleted it
        except SynodError:
            return False

    async def _is_held(self) -> bool:
        try:
            return await self._store.get(self._holder.fence()) is not None
        except LockLost:
            return False

    async def _explained(self, error: SynodError, changes: list[Change]) -> NotApplied:
        """Return the error for a transaction that was certainly not applied, in terms of the key."""
        store, key = self._store, self._key
        if isinstance(error, QuotaExceeded):
            return await store.quota_error(f"the state of {key}", error, changes)
        if not isinstance(error, LockLost | NoNode | NodeExists | BadVersion):
            kind = UserError if isinstance(error, UserError) else NotApplied
            return unsaved(kind, f"the state of {key} could not be saved", source=error)
        cause = f"another process has taken over {key}"
        with contextlib.suppress(SynodError):
            if await self._is_held():
                await store.prepare()  # an operator may have deleted all state
                if _writes_below(store.layout.calls, changes):
                    await store.calls.prepare()
                cause = f"the state of {key} expired or was replaced while this request ran"
        return conflict_of(key) if _has_loans(changes) else unsaved(NotApplied, cause, retry=True)


def _kept_s(request: RequestId) -> float:
    return request.retry_window_s or request.kept_s or RESPONSE_KEPT_S


def create_znode(path: str, value: bytes, ttl_ms: int | None) -> Create:
    """Return the operation that creates a znode, with or without a lifetime."""
    return Create(path, value) if ttl_ms is None else Create(path, value, flags=CREATE_TTL, ttl_ms=ttl_ms)


def _has_loans(changes: list[Change]) -> bool:
    return isinstance(changes[0], Check)


def _is_large(changes: list[Change]) -> bool:
    """Return whether a transaction needs more than its share of a batch."""
    sizes = [
        len(change.path) + (len(change.data) if isinstance(change, (Create, SetData)) else 0) for change in changes
    ]
    return _CREATE_BYTES * len(changes) + sum(sizes) > STATE_BYTES_MAX


def _version_after(change: Change) -> int | None:
    """Return the version of a znode after a change; None if it was deleted."""
    return change.version + 1 if isinstance(change, SetData) else 0 if isinstance(change, Create) else None


def _writes_below(directory: str, changes: list[Change]) -> bool:
    return any(change.path.startswith(f"{directory}/") for change in changes if not isinstance(change, Check))
