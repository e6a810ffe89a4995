"""An operator's edit of records: the checks of a transaction, for states that come as JSON instead of from code."""

import hashlib
from typing import Any

from synod.base import UserError
from synod.framework.conversion import DETAILS_SUFFIX, dump, has_violations, load
from synod.framework.state.commit import Commit, Versioned
from synod.framework.state.models import EMPTY, check_size, decode, encode, origins

from ._engine import Engine
from ._record import Record
from ._schema import Schema
from ._transaction import Transaction
from ._unique import Taken, stored_claims


def edited_record(schema: Schema, key: str, data: dict[str, Any]) -> bytes:
    """Return the state that a transaction would save for these fields. Raise `Mismatch` or `UserError` if they do not fit.

    The fields may violate a dataclass's constraints, because only the caller knows whether the stored record does so too.
    """
    filled = {**data}
    schema.fill_ids(key, filled)
    if other := [name for name in data if filled[name] != data[name]]:
        raise UserError(f"the field {other[0]} of {key} must be the ID in that key. Correct it, or leave it out.")
    if completed := schema.load_completed(key, encode(key, filled)):
        check_size(key, len(completed[0]))
        return completed[0]
    value = load(filled, schema.model)
    record = Record(schema, key, Versioned(encode(key, filled) if has_violations(dump(value), schema.model) else EMPTY))
    record.put(value)
    saved, form = decode(state := record.change() or record.versioned.state), dump(record.value)
    objects, has_others = {id(part): raw for part, raw in origins(form, saved)}, False
    for part, raw in origins(form, filled):  # another release may need the members that this one lacks
        known = {*part, *(name for names in part.spellings.values() for name in names)}
        if others := {name: item for name, item in raw.items() if name.removesuffix(DETAILS_SUFFIX) not in known}:
            objects.get(id(part), {}).update(others)
            has_others = True
    return encode(key, saved) if has_others else state


async def commit_edit(engine: Engine, commit: Commit, *, is_check: bool) -> dict[str, str]:
    """Make one attempt, as `Transaction.commit` does. With `is_check`, only return the unique values that the keys would take."""
    transaction = Transaction(engine, await engine.context())
    try:
        await (transaction.claims.check(commit.reads, commit.writes) if is_check else transaction.commit(commit))
    except Taken as error:
        raise UserError(f"the {' and '.join(error.fields)} must be unique. {error.__notes__[0]}") from None
    finally:
        transaction.close()
        transaction.contention.close()
    claims = {}
    if is_check:
        for key, new in commit.writes.items():
            if (schema := engine.catalog.schema_of(key)) is not None:
                before = stored_claims(schema, key, commit.reads[key].state)
                for fields, values in stored_claims(schema, key, new.state).keys() - before:
                    digest = hashlib.blake2b(ascii((schema.template, values)).encode(), digest_size=16).hexdigest()
                    claims[f"{' and '.join(fields)}:{digest}"] = key
    return claims
