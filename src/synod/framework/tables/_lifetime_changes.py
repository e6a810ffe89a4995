"""Refuses a new table that would silently keep what `state_ttl_s` was to delete, and warns if a release changes a lifetime.

A table does not inherit `state_ttl_s`, because the users of a service whose carts expire must not expire too.
"""

import logging
from collections.abc import Collection

from synod.base import UserError
from synod.framework.state.location import Locator

from ._catalog import Catalog

_log = logging.getLogger("synod.state")


async def check_lifetimes(
    catalog: Catalog, locator: Locator, *, ttl_s: float | None, shapes: set[str], old_shapes: Collection[str]
) -> None:
    """Raise `UserError` for a new table without `ttl_s` for which `state_ttl_s` was evidently meant.

    Args:
        catalog: the tables.
        locator: of their state.
        ttl_s: the service's `state_ttl_s`.
        shapes: of all keys of this release, including those of its tables.
        old_shapes: the same for the previous start.
    """
    if ttl_s is None:
        return
    recorded = await locator.lifetimes()
    has_only_tables = shapes <= {schema.spec.shape for schema in catalog.schemas}
    for schema in catalog.schemas:
        if schema.has_chosen_lifetime or schema.spec.shape in recorded:
            continue
        if has_only_tables or schema.spec.shape in old_shapes:
            raise UserError(
                f"{catalog.service} cannot start, because state_ttl_s does not apply to tables, so the records of "
                f"{schema.template} would never expire. No record was changed. Pass ttl_s={ttl_s:.13g} to that table, or "
                "ttl_s=None to keep its records."
            )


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
                "changes. If you did not intend that, pass ttl_s=%s to the table.",
                catalog.service,
                schema.template,
                *("forever" if one is None else f"{one:.13g} s" for one in (before, schema.ttl_s)),
                before and f"{before:.13g}",
            )
    if recorded | current != recorded:  # another release may have further tables
        await locator.record_lifetimes(recorded | current)
