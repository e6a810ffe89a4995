"""Reads and writes the schemas that a service has published, and checks records by them.

A migration is recorded in a znode of its own, because an instance of 0.12.0 that rewrites the schemas drops the members that it does not know.
"""

import contextlib
import hashlib
from collections.abc import Callable, Iterable

from synod.base import NodeExists, NoNode, UserError
from synod.client import Cell
from synod.formats.state import MIGRATED_PREFIX, Layout, ModelSchema, Schemas
from synod.framework.conversion import Outline, schema_validator

type Checker = Callable[[str, bytes], str | None]
"""Takes a key and its state. Returns the field that does not fit with the reason, or None."""


async def read_schemas(cell: Cell, name: str, *, chroot: str = "") -> tuple[Schemas, int | None]:
    """Return the schemas of a service, and the version of their znode if it exists. A damaged znode has none."""
    try:
        data, stat = await cell.get(Layout(name, chroot=chroot).schemas)
    except NoNode:
        return Schemas(), None
    try:
        return Schemas.decode(data), stat.version
    except ValueError:
        return Schemas(), stat.version


async def write_schemas(cell: Cell, name: str, schemas: Schemas, version: int | None) -> None:
    """Replace what `read_schemas` has returned. Raise `BadVersion` or `NodeExists` if another client was faster."""
    layout = Layout(name)
    if version is not None:
        await cell.set(layout.schemas, schemas.encode(), version=version)
    else:
        acl, _ = await cell.get_acl(layout.root)
        await cell.create(layout.schemas, schemas.encode(), acl=acl)


async def accept_release(cell: Cell, name: str) -> tuple[ModelSchema, ...]:
    """Let the release that was last refused start, and return the models for which it was refused.

    Raises:
        UserError: no refusal is recorded.
    """
    await cell.sync()
    old, version = await read_schemas(cell, name)
    if not old.refused:
        raise UserError(f"{name} has no refused release. Nothing was changed. Start or reload the release first.")
    accepted = (*(model.digest for model in old.refused), *old.accepted)
    withdrawn = tuple(digest for digest in old.withdrawn if digest not in accepted[: len(old.refused)])
    await write_schemas(
        cell, name, old._replace(accepted=accepted, withdrawn=withdrawn, refused=(), refused_ms=0), version
    )
    return old.refused


def model_digest(shape: str, kind: type, *, is_table: bool) -> str:
    """Return what identifies a model. Its schema lacks the validators, and may have a default that differs in each process."""
    outline = Outline()
    with contextlib.suppress(Exception):  # an annotation can be anything
        outline.add(kind, "", ())
    facts = shape, is_table, sorted(outline.accepts), sorted(outline.requires)
    return hashlib.blake2b(ascii(facts).encode(), digest_size=8).hexdigest()


async def record_migration(cell: Cell, name: str, digest: str) -> None:
    """Record that a table's records are stored as a model shows them, unless that model may start anyway."""
    await cell.sync()
    schemas, _ = await read_schemas(cell, name)
    if digest not in schemas.accepted or digest in schemas.withdrawn:
        layout = Layout(name)
        acl, _ = await cell.get_acl(layout.root)
        with contextlib.suppress(NodeExists):
            await cell.create(layout.migrated_path(digest), acl=acl)


async def recorded_migrations(cell: Cell, name: str) -> set[str]:
    """Return the digests that `record_migration` has recorded."""
    children: list[str] = []
    with contextlib.suppress(NoNode):
        children += await cell.children(Layout(name).root)
    return {child.removeprefix(MIGRATED_PREFIX) for child in children if child.startswith(MIGRATED_PREFIX)}


async def forget_migrations(cell: Cell, name: str, digests: Iterable[str]) -> None:
    """Delete the records of some migrations."""
    for digest in digests:
        with contextlib.suppress(NoNode):
            await cell.delete(Layout(name).migrated_path(digest))


def checker_of(model: ModelSchema, *, trusts_code: bool = False) -> Checker:
    """Return what checks records without the application's validators. It ignores a table's IDs, which come from the key.

    Args:
        model: a table or a view.
        trusts_code: accept any value that a validator of the application could convert.

    Raises:
        UserError: pydantic is not installed, or the schema is damaged.
    """
    schema = model.schema
    if model.ids and isinstance(fields := schema.get("properties"), dict):
        schema = schema | {"properties": {name: field for name, field in fields.items() if name not in model.ids}}
    reason_of = schema_validator(schema, trusts_code=trusts_code)
    return lambda _key, state: reason_of(state)
