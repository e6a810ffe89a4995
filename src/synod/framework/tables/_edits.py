"""An operator's edit of records: the checks of a transaction, for states that come as JSON instead of from code."""

from __future__ import annotations

import hashlib
from typing import Any

from synod.base import UserError
from synod.framework.conversion import DETAILS_SUFFIX, class_fields, load
from synod.framework.state import EMPTY, Commit, Seen, decode, encode

from ._engine import Engine
from ._record import Record
from ._schema import Schema
from ._unique import Taken, stored_claims
from ._work import Work


def edited_record(schema: Schema, key: str, data: dict[str, Any]) -> bytes:
    """Return the state that a transaction would save for these fields. Raise `Mismatch` or `UserError` if they do not fit."""
    filled = {**data}
    schema.fill_ids(key, filled)
    if other := [name for name in data if filled[name] != data[name]]:
        raise UserError(f"the field {other[0]} of {key} must be the ID in that key. Correct it, or leave it out.")
    record = Record(schema, key, Seen(EMPTY))
    record.put(load(filled, schema.model))
    state = record.change() or EMPTY
    others = {name: data[name] for name in unknown_fields(schema, data)}  # another release may need them
    return encode(key, others | decode(state)) if others else state


def unknown_fields(schema: Schema, data: dict[str, Any]) -> list[str]:
    """Return the members of a state that are not fields of its table's model."""
    known = {name for field in class_fields(schema.model) for name in (field.name, *field.keys)}
    return [name for name in data if name.removesuffix(DETAILS_SUFFIX) not in known]


async def commit_edit(engine: Engine, commit: Commit, *, is_check: bool) -> dict[str, str]:
    """Make one attempt, as `Work.commit` does. With `is_check`, only return the unique values that the keys would take."""
    work = Work(engine, await engine.writer())
    try:
        await (work.check_unique(commit.reads, commit.writes) if is_check else work.commit(commit))
    except Taken as error:
        raise UserError(f"the {' and '.join(error.fields)} must be unique. {error.__notes__[0]}") from None
    finally:
        work.close()
        work.contention.close()
    claims = {}
    for key, new in commit.writes.items() if is_check else ():
        if (schema := engine.catalog.schema_of(key)) is not None:
            before = stored_claims(schema, key, commit.reads[key].state)
            for fields, values in stored_claims(schema, key, new.state).keys() - before:
                digest = hashlib.blake2b(ascii((schema.template, values)).encode(), digest_size=16).hexdigest()
                claims[f"{' and '.join(fields)}:{digest}"] = key
    return claims
