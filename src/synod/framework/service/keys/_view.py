"""The result of `Service.view`: runs a query in the instance's engine, and turns its rows into models."""

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import unquote

from synod.base import UserError
from synod.framework.conversion import try_load_text
from synod.framework.service.hosting import on_loop
from synod.framework.service.instance import LocalInstance
from synod.framework.state import StateMismatch
from synod.framework.state.models import as_model
from synod.framework.state.queries import Query, ViewSpec, check_time_zones, is_long
from synod.runtime.must_await import must_await

_log = logging.getLogger("synod.state")

_CHARS_PER_TURN: Final = 32_000
"""How much JSON a page parses before it lets other requests run."""

_CHECKED_FIRST: Final = 1000
_CHECKED_EVERY: Final = 251
"""Comparing an item with its stored values costs several times as much as loading it. So a view compares its first items,
and then a sample. The step is a prime, so that the sample reaches every position of a page that is read repeatedly."""


@dataclass
class Page[T]:
    """One page of a list, from `View.find`.

    Attributes:
        items: Each key with a copy of its state, in order.
        next: The cursor to pass as `after` for the next page, in any instance. It is None on the last page.
            It is not encrypted, and contains the last key and its sort value.
        skipped: The keys that belong on this page, but whose state does not fit the model.
    """

    items: list[tuple[str, T]]
    next: str | None
    skipped: list[str]


class View[T]:
    """Filters, sorts and counts the keys of one template. Create it with `Service.view`.

    A result includes every write that was acknowledged before the call. A query raises `UserError` if the calling
    write has an unsaved change to a key of the view. A transaction does not hold the listed keys.

    A filter is `field=value`, or has one of the suffixes `__lt`, `__lte`, `__gt` and `__gte`. A list field has
    `__contains`. Write `limit__eq` for a field that is named like an argument. A value may be text from a URL, such as
    `"5"` or `"true"`. `None` matches an optional field without a value, and is a `BadQuery` in any other filter.
    Equality and `__contains` also match what the field's validators make of the filter's value.

    Comparisons use the stored value, or the constant default of a field that is not stored. Validators do not apply to
    it, nor do default factories other than plain types such as `list`. A view checks a sample of the items that it returns,
    and warns once for each field that they change. A stored value may have any spelling that pydantic loads, such as a
    time with nine decimals, or `"yes"` for a boolean. A default that differs between starts of the same code, such as
    `datetime.now()`, gets a warning, and comparisons keep its second value.

    Text sorts by its code points. Datetimes compare as instants. A filter's time must have a time zone if the field's times
    have one. Otherwise it must have none, or be in UTC. `None` and values of the wrong type sort first, and match no range.

    Example:
        ```python
        page = await auctions.find(status="open", order_by="-price", limit=20)
        mine = await auctions.count(bidders__contains="ann")
        ```
    """

    def __init__(self, spec: ViewSpec, model: type[T], instance: Callable[[], Awaitable[LocalInstance]]) -> None:
        self._spec, self._model, self._instance = spec, model, instance
        self._has_skipped = False
        self._items_loaded = 0
        self._changed_fields: set[str] = set()
        self._missing_indexes: set[tuple[str, ...]] = set()

    @must_await
    async def find(
        self, /, *, order_by: str = "", limit: int | str = 50, after: str | None = None, **filters: object
    ) -> Page[T]:
        """Return a page of the keys that pass all filters.

        Args:
            order_by: A field, with `-` in front for descending order. Keys break ties. The default is the key.
            limit: The maximum number of keys, up to 1,000. The default is 50.
            after: The `next` of the previous page, which had the same `order_by`.
            **filters: Conditions on fields that are in the view's `index`.

        Returns:
            The page. Across pages, a key appears exactly once, unless its sort value changes in between.

        Raises:
            BadQuery: A field, a value, the limit or the cursor is invalid.
            UserError: The service has not started.
            NotApplied: The store did not respond, or the view is still loading.
        """
        await check_time_zones(self._spec, filters, self._forms)
        rows, query = await self._rows(filters, order_by, limit, after)
        has_more = len(rows) > query.limit
        page: Page[T] = Page([], query.cursor(order_by, rows[query.limit - 1]) if has_more else None, [])
        parsed = 0
        for row in rows[: query.limit]:
            key, state = unquote(row[0], errors="surrogatepass"), row[1]
            try:
                value: T | None = try_load_text(state, self._model)
                page.items.append((key, as_model(key, json.loads(state), self._model) if value is None else value))
            except StateMismatch as error:
                page.skipped.append(key)
                if not self._has_skipped:
                    self._has_skipped = True
                    _log.warning("a list omits a key, and `Page.skipped` names any others: %s", error)
            else:
                self._items_loaded += 1
                if self._items_loaded <= _CHECKED_FIRST or not self._items_loaded % _CHECKED_EVERY:
                    self._check_item(*page.items[-1], state)
            if (parsed := parsed + len(state)) > _CHARS_PER_TURN:
                parsed = 0
                await asyncio.sleep(0)
        return page

    async def _rows(
        self, filters: dict[str, object], order_by: str, limit: int | str, after: str | None
    ) -> tuple[list[Any], Query]:
        """Return the rows of a page and one more. If one has a long value, the order of the index is not enough."""
        rows, query = await self._fetch(filters, order_by, lambda query: query.page(order_by, limit, after))
        if not any(is_long(value) for row in rows for value in row[2:]):
            return rows, query
        if len(rows) > query.limit:
            last = rows[-1][2]
            rows, query = await self._fetch(
                filters, order_by, lambda query: query.page(order_by, limit, after, is_exact=True, last=last)
            )
            if len(rows) > query.limit:  # otherwise, keys have gone in between
                return rows, query
        return await self._fetch(filters, order_by, lambda query: query.page(order_by, limit, after, is_exact=True))

    async def _forms(self, name: str, filters: dict[str, object], order_by: str, limit: int) -> list[object]:
        rows, _ = await self._fetch(
            filters, order_by or name, lambda query: query.page(order_by or name, limit, None), warns=False
        )
        return [self._spec.columns[name].form(json.loads(row[1])) for row in rows]

    def _check_item(self, key: str, item: T, state: str) -> None:
        for name in self._spec.changed_by_loading(json.loads(state), item):
            if name not in self._changed_fields:
                self._changed_fields.add(name)
                _log.warning(
                    "lists of %s can miss or misplace keys: they compare the stored value of %s, but a validator or a "
                    "default_factory gives the key %r another value. In a write to each old key, copy that field from "
                    "synod.state(%s) to the dict synod.state(), as JSON.",
                    *(self._spec.shape, name, key, self._model.__name__),
                )

    @must_await
    async def count(self, /, **filters: object) -> int:
        """Count the keys that pass all filters. The cost grows with their number.

        Args:
            **filters: Conditions on fields that are in the view's `index`.

        Returns:
            The number of keys, including those whose state does not fit the model.

        Raises:
            BadQuery: A field or a value is invalid.
            UserError: The service has not started.
            NotApplied: The store did not respond, or the view is still loading.
        """
        await check_time_zones(self._spec, filters, self._forms)
        rows, _ = await self._fetch(filters, "", Query.count)
        return int(rows[0][0])

    async def _fetch(
        self, filters: dict[str, object], order_by: str, sql_of: Callable[[Query], str], *, warns: bool = True
    ) -> tuple[list[Any], Query]:
        instance = await self._instance()

        async def fetch() -> tuple[list[Any], Query]:
            engine = instance.views().engine
            if (dialect := engine.dialects.get(spec := self._spec.queried(filters, order_by))) is None:
                raise UserError("this view was declared after the first list. Declare all views at module level.")
            query = Query(spec, dialect, filters)
            sql = sql_of(query)
            if warns and query.missing_index and query.missing_index not in self._missing_indexes:
                self._missing_indexes.add(query.missing_index)
                _log.warning(
                    "a query of the view %s has no fitting index, so it gets slower as keys are added. Add %r to index=.",
                    self._spec.shape,
                    query.missing_index,
                )
            return await engine.fetch(sql, query), query

        assert instance.loop is not None
        return await on_loop(instance.loop, fetch())
