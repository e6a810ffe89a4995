"""The table `m` of `simulated_tables`, which has every kind of index, and the releases that declare it.

    step                     what it does
    -----------------------  --------------------------------------------------------------------------
    look KEY, drop KEY       calls `get` or `delete`
    stock KEY FIELDS         calls `add`, and catches `Taken`
    move KEY FIELDS          changes fields in place, or creates the record
    tally, list, top FILTERS calls `count`, `find` or `first`
    split NAME FILTERS       calls `count_by`
    admit KEY N FIELD        moves a record to a value, if fewer than N records have that value

`item_values` has the words of fields and filters.
"""

import datetime as dt
from dataclasses import dataclass, field
from decimal import Decimal
from typing import NamedTuple
from uuid import UUID

import synod
from framework.service.keys.saving.state_history import EMPTY
from framework.tables.item_values import (
    DEFAULTS,
    VALUES,
    argument_of,
    first_spelling,
    state_of,
    text_of,
    value_of,
    words_of,
)
from framework.tables.table_history import TableTransaction

ITEM_STEPS = ("look", "drop", "stock", "move", "tally", "list", "top", "split", "admit")


@dataclass
class Item:
    rack: int
    slot: int
    at: dt.datetime
    level: int = 1
    zone: str | None = None
    shelf: int = 0
    tags: list[str] = field(default_factory=list)
    weight: float = 0.0
    price: Decimal | None = None
    token: UUID | None = None
    note: int = 0
    by: int = 0


@dataclass
class OldItem:
    """Has no `level`, and stores a time and a UUID as they are spelled."""

    rack: int
    slot: int
    at: str
    zone: str | None
    shelf: int
    tags: list[str]
    weight: int | float
    price: Decimal | None
    token: str | None
    note: int
    by: int


class Release(NamedTuple):
    """What a process declares.

    Attributes:
        leaves_lifetimes: whether its table `o` has `ttl_s`.
    """

    model: type
    index: tuple[str | tuple[str, ...], ...]
    leaves_lifetimes: bool = False


CURRENT = Release(Item, ("level", ("zone", "shelf"), "tags", "weight", "price", "at", "token"))
REINDEXED = Release(Item, ("note", ("shelf", "zone"), ("level", "weight")))
OLD = Release(OldItem, (), leaves_lifetimes=True)
"""Can only `stock` the table `m`."""


def _id(key: str) -> tuple[int, int]:
    return int(key[1]), int(key[2])


def _state(item: Item | None) -> str:
    if item is None:
        return EMPTY
    return state_of({name: first_spelling(name, getattr(item, name)) for name in VALUES}, item.by)


class ItemSteps:
    """Runs the steps that use the table `m`, and records them in a transaction."""

    def __init__(self, table: synod.Table, release: Release, transaction: TableTransaction) -> None:
        self._table, self._model, self._by, self._steps = table, release.model, transaction.number, transaction.steps

    async def look(self, key: str) -> Item | None:
        item = await self._table.get(*_id(key))
        self._steps.append(("get", key, _state(item)))
        return item

    async def drop(self, key: str) -> None:
        self._steps += [("exists", key, await self._table.delete(*_id(key))), ("set", key, EMPTY, None)]

    async def stock(self, key: str, *fields: str) -> None:
        words = DEFAULTS | words_of(" ".join(fields))
        values = {name: value_of(name, word) for name, word in words.items()}
        if self._model is OldItem:
            words["level"] = DEFAULTS["level"]
            del values["level"]
            values |= {name: text_of(name, words[name]) for name in ("at", "token")}
        try:
            await self._table.add(self._model(*_id(key), **values, by=self._by))
        except synod.Taken:
            self._steps.append(("exists", key, True))
        else:
            self._steps += [("exists", key, False), ("set", key, state_of(words, self._by), None)]

    async def move(self, key: str, *fields: str) -> None:
        if (item := await self.look(key)) is None:
            await self.stock(key, *fields)
            return
        for name, word in words_of(" ".join(fields)).items():
            if name == "tags":
                item.tags[:] = value_of(name, word)
            else:
                setattr(item, name, value_of(name, word))
        item.by = self._by
        self._steps.append(("set", key, _state(item), None))

    async def tally(self, *filters: str) -> int:
        count = await self._table.count(**dict(map(argument_of, filters)))
        self._steps.append(("tally", filters, count))
        return count

    async def split(self, name: str, *filters: str) -> None:
        groups = await self._table.count_by(name, **dict(map(argument_of, filters)))
        self._steps.append(("split", name, filters, groups))

    async def list(self, *filters: str) -> None:
        self._note(filters, None, *await self._table.find(**dict(map(argument_of, filters))))

    async def top(self, *filters: str) -> None:
        self._note(filters, 1, await self._table.first(**dict(map(argument_of, filters))))

    def _note(self, filters: tuple[str, ...], limit: int | None, *items: Item | None) -> None:
        self._steps.append(
            ("select", filters, limit, [(f"m{one.rack}{one.slot}", _state(one)) for one in items if one])
        )

    async def admit(self, key: str, limit: str, value: str) -> None:
        if await self.tally(value.replace("tags=", "tags__contains=")) < int(limit):
            await self.move(key, value)
