"""Warns if a release gives stored records another lifetime, as a table does that is declared over keys with `state_ttl_s`."""

from __future__ import annotations

import logging
from collections.abc import Collection

from synod.framework.state.location import Locator

from ._catalog import Catalog

_log = logging.getLogger("synod.state")


async def record_new_lifetimes(catalog: Catalog, locator: Locator, old_shapes: Collection[str]) -> None:
    """Record the lifetimes of new tables. Call this before their shapes are recorded.

    To another instance, a shape without a lifetime is that of keys with `state_ttl_s`.
    """
    if new := {schema.spec.shape: schema.ttl_s for schema in catalog.schemas if schema.spec.shape not in old_shapes}:
        await locator.record_lifetimes(await locator.lifetimes() | new)


async def report_lifetimes(
    catalog: Catalog, locator: Locator, old_shapes: Collection[str], ttl_s: float | None
) -> None:
    """Record the lifetimes of the tables. `old_shapes` are those of the previous start, and `ttl_s` is `state_ttl_s`."""
    recorded, current = await locator.lifetimes(), {schema.spec.shape: schema.ttl_s for schema in catalog.schemas}
    for schema in catalog.schemas:
        if schema.spec.shape in old_shapes and (before := recorded.get(schema.spec.shape, ttl_s)) != schema.ttl_s:
            _log.warning(
                "%s: the records of %s had the lifetime %s, and now have %s. A record gets the new lifetime when it next "
                "changes. If you did not intend that, pass ttl_s=%s to the table, which does not inherit state_ttl_s.",
                catalog.service,
                schema.template,
                *("forever" if one is None else f"{one:.13g} s" for one in (before, schema.ttl_s)),
                before and f"{before:.13g}",
            )
    if recorded | current != recorded:  # another release may have further tables
        await locator.record_lifetimes(recorded | current)
