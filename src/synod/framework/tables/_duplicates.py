"""Warns about records that had equal values before their table declared them unique.

The search reads a whole index. So the znode `/state/NAME/unique` has the declarations of the latest start, each with whether it is
known to hold. That is known after a search during which no process of a release with other declarations could write.
"""

import contextlib
import json
import logging

from synod.base import BadVersion, NodeExists, NoNode, SynodError
from synod.framework.state.location import LocatedStore
from synod.framework.state.queries import duplicates

from ._engine import Engine

_log = logging.getLogger("synod.state")


async def report_duplicates(engine: Engine, located: LocatedStore) -> None:
    """Search for the duplicates of each `unique=` that is not known to hold. An instance does that after its start."""
    try:
        with contextlib.suppress(BadVersion, NodeExists):  # another instance is starting too
            await _search(engine, located)
    except SynodError as error:
        _log.info("%s will search for duplicates of unique values at its next start: %s", engine.catalog.service, error)


async def _search(engine: Engine, located: LocatedStore) -> None:
    cell, path = located.locator.cell, located.locator.layout.unique
    declared = {
        " ".join((one.spec.shape, *fields)): (one, fields) for one in engine.catalog.schemas for fields in one.unique
    }
    try:
        data, stat = await cell.get(path)
    except NoNode:
        if not declared:
            return
        data, stat = b"{}", (await cell.create_stat(path, b"{}"))[1]
    recorded = {}
    with contextlib.suppress(ValueError, TypeError):
        recorded = dict(json.loads(data))
    holds = {name: recorded.get(name) is True for name in declared}
    if holds != recorded:
        stat = await cell.set(path, json.dumps(holds).encode())
    if not (unknown := [name for name in declared if not holds[name]]):
        return
    is_conclusive = not await located.has_others_from_before(stat.mzxid)
    await engine.views().is_loaded.wait()
    for name in unknown:
        schema, fields = declared[name]
        if groups := await duplicates(engine.views(), schema.spec, fields, 3):
            _log.warning(
                "%s: the table %s declares %s as unique, but some stored records are equal in that, such as %.600s. They "
                "remain usable, and no other record can take their values. Change or delete all but one of each group, "
                "in a transaction or with Table.migrate.",
                engine.catalog.service,
                schema.template,
                " with ".join(fields),
                "; ".join(" and ".join(keys[:2]) for keys in groups),
            )
        holds[name] = not groups
    if is_conclusive and any(holds[name] for name in unknown):
        await cell.set(path, json.dumps(holds).encode(), version=stat.version)
