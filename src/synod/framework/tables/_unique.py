"""Unique values. Claiming one is a query that must find nothing, so the commit protects it like any other query.

`Claims.check` decides, by the states that the commit writes. `add` and `put` also look for a holder at once, so that their caller
can catch `Taken`.
"""

import logging
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Mapping
from operator import attrgetter
from typing import Final

from synod.base import UserError
from synod.framework._pace import RECORD_BYTES, gather_in_parts
from synod.framework.state import unsaved
from synod.framework.state.commit import Collision, Versioned
from synod.framework.state.models import EMPTY, decode
from synod.framework.state.queries import Claim as Claim
from synod.framework.state.queries import Selection, unique_claims

from ._schema import Schema
lazy from ._record import Record
lazy from ._transaction import Transaction

_log = logging.getLogger("synod.state")

_UNINDEXED_MAX: Final = 32
"""Up to so many records of a table are all asked whether they have a value."""

_QUERIES_AT_ONCE: Final = 64

type Filters = dict[str, object]


class Taken(UserError):
    """Another record has the same ID or the same unique value. Unless you catch this error, the response is a 409.

    Example:
        ```python
        try:
            await users.add(user)
        except synod.Taken as taken:
            return {"error": f"this {taken.fields[0]} is in use"}
        ```

    Attributes:
        fields: The names of the ID's fields, or of the fields of the entry in `unique`.
    """

    fields: tuple[str, ...] = ()


def taken(schema: Schema, fields: tuple[str, ...], *keys: str) -> Taken:
    """Return the error. It omits the values, which may be personal data."""
    error = unsaved(Taken, f"another {schema.name} has this {' and '.join(fields) or 'key'}")
    error.fields = fields
    if keys:
        error.add_note(f"{' and '.join(keys)} would have the same value.")
    return error


def warn_of_duplicate(service: str, schema: Schema, fields: tuple[str, ...], *keys: str) -> None:
    """Log that two records have become equal through a validator."""
    _log.warning(
        "%s: %.600s have the same %s since a validator of %s converts it. They remain usable. Change or delete one of them.",
        *(service, " and ".join(keys), " and ".join(fields), schema.name),
    )


def claims_of(
    schema: Schema, form_of: Callable[[str], object], *, is_new: bool = True
) -> dict[Claim, dict[str, object]]:
    """Return the unique values of a record, each with the filters that find it."""
    claims = unique_claims(schema.name, schema.spec.columns, schema.unique, form_of, is_new=is_new)
    return {claim: {f"{name}__eq": form_of(name) for name in claim[0]} for claim in claims}


def stored_claims(schema: Schema, key: str, state: bytes) -> dict[Claim, dict[str, object]]:
    """Return the unique values of a state. An old value that does not fit its field is None, so that it can be repaired."""
    return {} if state == EMPTY else claims_of(schema, schema.spec.forms(key, decode(state)), is_new=False)


def new_claims(schema: Schema, key: str, old: bytes, form_of: Callable[[str], object]) -> dict[Claim, Filters]:
    """Return the unique values of a record that its old state lacks."""
    before = stored_claims(schema, key, old)
    return {claim: filters for claim, filters in claims_of(schema, form_of).items() if claim not in before}


class _HolderIndex:
    """The records of a large attempt by the values that they have had in some unique fields.

    It notices an assignment to any field. If a validator derives a value from a list that changes in place, only the commit does.
    """

    def __init__(self, schema: Schema, fields: tuple[str, ...]) -> None:
        sources = fields if {*fields} <= {*schema.independent_fields} else schema.spec.columns
        self._fields, self._attributes_of = fields, attrgetter(*sources)
        self._indexed: dict[Record, tuple[object, object]] = {}  # its object, and the attributes that it had
        self._holders: dict[tuple[Hashable, ...], list[Record]] = {}

    def candidates(self, records: list[Record], values: tuple[Hashable, ...]) -> list[Record]:
        """Return the records that may have these values now."""
        for record in records:
            value, indexed = record.value, self._indexed.get(record)
            attributes = None if value is None else self._attributes_of(value)
            if (indexed is None or indexed[0] is not value or _differs(indexed[1], attributes)) and record.exists:
                self._holders.setdefault(record.unique_values(self._fields), []).append(record)
                self._indexed[record] = value, attributes
        return self._holders.get(values, [])


class Claims:
    """What an attempt has found out about unique values since its latest save."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._searched: set[tuple[Schema, Claim]] = set()
        self._indexes: dict[tuple[Schema, tuple[str, ...]], _HolderIndex] = {}

    async def search(self, schema: Schema, claim: Claim, filters: Filters, holders: Collection[str] = ()) -> None:
        """Make every record that has a unique value a record of the attempt. `holders` are known to have it."""
        if (schema, claim) not in self._searched:
            await self._transaction.fetch_holders(schema, Selection(schema.spec, filters), holders)
            self._searched.add((schema, claim))

    def check_free(self, taker: Record, claim: Claim) -> None:
        """Raise `Taken` if another record of the attempt has a value now."""
        schema, (fields, values) = taker.schema, claim
        records = self._transaction.known(schema)
        if len(records) > _UNINDEXED_MAX:
            index = self._indexes.setdefault((schema, fields), _HolderIndex(schema, fields))
            own = self._transaction.own  # `synod.state()` changes that record without its object
            shared = [] if own is None else [record for record in records if record.key == own[1].key]
            records = index.candidates(records, values) + shared
        is_held = any(
            record is not taker and record.exists and record.unique_values(fields) == values for record in records
        )
        if is_held and not taker.showed(claim):
            raise taken(schema, fields)

    async def check(self, reads: Mapping[str, Versioned], writes: Mapping[str, Versioned]) -> None:
        """Raise `Taken` if the new states would repeat a unique value. Two records may swap theirs."""
        claims: dict[Schema, dict[Claim, tuple[str, Filters]]] = {}
        kept: dict[Schema, dict[str, dict[Claim, Filters]]] = {}
        catalog = self._transaction.engine.catalog
        for key, versioned in writes.items():
            if (state := versioned.state) != EMPTY and (schema := catalog.schema_of(key)) and schema.unique:
                await self._transaction.pace.spend(RECORD_BYTES + len(state))
                new = new_claims(schema, key, reads[key].state, schema.spec.forms(key, decode(state)))
                for claim, filters in new.items():
                    if claims.setdefault(schema, {}).setdefault(claim, (key, filters))[0] != key:
                        self._refuse_duplicate(schema, claim, holder=claims[schema][claim][0], taker=key)
                if schema.ttl_s:
                    held = stored_claims(schema, key, state)
                    kept.setdefault(schema, {})[key] = {claim: held[claim] for claim in held if claim not in new}
        for schema, by_key in kept.items():
            await self._check_kept(schema, by_key)
        for schema, wanted in claims.items():
            await self._check_new(schema, wanted, writes)

    async def _check_new(
        self, schema: Schema, wanted: dict[Claim, tuple[str, Filters]], writes: Mapping[str, Versioned]
    ) -> None:
        unsearched = [claim for claim in wanted if (schema, claim) not in self._searched]
        await gather_in_parts(lambda claim: self.search(schema, claim, wanted[claim][1]), unsearched, _QUERIES_AT_ONCE)
        for key, claims in (await self._held(schema, writes)).items():
            for claim in claims:
                if claim in wanted and wanted[claim][0] != key:
                    self._refuse_duplicate(schema, claim, holder=key, taker=wanted[claim][0])

    async def _check_kept(self, schema: Schema, kept: dict[str, dict[Claim, Filters]]) -> None:
        """Changed records may expire, and lose their values, just before the commit. Older duplicates are still there."""
        searches = [(claim, filters, [key]) for key, claims in kept.items() for claim, filters in claims.items()]
        await gather_in_parts(lambda search: self.search(schema, *search), searches, _QUERIES_AT_ONCE)
        known = await self._held(schema, {})
        holders = Counter(claim for claims in (known | kept).values() for claim in claims)
        if shared := [key for key, claims in kept.items() if any(holders[claim] > 1 for claim in claims)]:
            current = await self._transaction.context.committer.backend.read(shared, is_current=True)
            for key, now in zip(shared, current, strict=True):
                if now.state == EMPTY:
                    raise Collision(key)

    async def _held(self, schema: Schema, writes: Mapping[str, Versioned]) -> dict[str, dict[Claim, Filters]]:
        """Return the unique values that the records of the attempt have in the store after some writes."""
        held = {}
        for record in self._transaction.known(schema):
            if (state := writes.get(record.key, record.versioned).state) != EMPTY:
                await self._transaction.pace.spend(RECORD_BYTES + len(state))
                held[record.key] = stored_claims(schema, record.key, state)
        return held

    def _refuse_duplicate(self, schema: Schema, claim: Claim, *, holder: str, taker: str) -> None:
        """Raise `Taken`, unless a newer validator has made the two records equal. Like older duplicates, they remain usable."""
        if not any(record.showed(claim) for record in self._transaction.known(schema) if record.key == taker):
            raise taken(schema, claim[0], holder, taker)
        warn_of_duplicate(self._transaction.engine.catalog.service, schema, claim[0], holder, taker)


def _differs(one: object, other: object) -> bool:
    try:
        return one != other
    except ValueError, TypeError, ArithmeticError:  # as for an array of NumPy
        return True
