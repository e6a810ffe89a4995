"""An assigned None erases a stored value that a validator hides. Without that assignment, the value stays."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import contextlib
import dataclasses
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import in_both, in_cell


def valid(phone):
    return phone if phone and phone.startswith("+") else None


class Contact(BaseModel):
    name: str
    phone: Annotated[str | None, AfterValidator(valid)] = None


class User(BaseModel):
    id: int
    city: str = ""
    phone: Annotated[str | None, AfterValidator(valid)] = None
    fax: Annotated[str, AfterValidator(lambda fax: valid(fax) or "")] = ""
    pagers: Annotated[list[str], AfterValidator(lambda pagers: [*filter(valid, pagers)])] = []
    plan: Annotated[str, AfterValidator(lambda plan: plan if plan == "free" else "other")] = "free"
    contacts: list[Contact] = []


@dataclasses.dataclass(slots=True)
class PlainUser:
    id: int
    phone: str | None = None

    def __post_init__(self):
        self.phone = valid(self.phone)


class Raw(BaseModel, extra="allow"):
    id: int


STORED = {
    "id": 1,
    "city": "",
    "phone": "555",
    "fax": "556",
    "pagers": ["557"],
    "plan": "team",
    "contacts": [{"name": "a", "phone": "1"}, {"name": "b", "phone": "2"}],
}


@contextlib.asynccontextmanager
async def release(options, model):
    app = synod.Service("users", **options)
    users = app.table("/users/{id}", model)

    @app.transaction
    async def transact(function):
        return await function(await users.get(1), users, transact)

    async with app.connect():
        yield users, transact


async def stored_after(options, change, model=User):
    async with release(options, Raw) as (raw, transact):
        await transact(lambda _, users, __: users.put(Raw(**STORED)))
        async with release(options, model) as (_, transact):
            await transact(change)
        return (await raw.get(1)).model_dump()


@in_both
@pytest.mark.parametrize(
    ("model", "name", "empty"), [(User, "phone", None), (User, "fax", ""), (User, "pagers", []), (PlainUser, "phone", None)]
)  # fmt: skip
async def test_an_assigned_empty_value_is_stored(options, model, name, empty):
    async def erase(user, *_):
        setattr(user, name, empty)

    assert await stored_after(options, erase, model) == STORED | {name: empty}


@in_cell
async def test_a_nested_value_is_erased_even_after_a_query_has_tried_a_save(options):
    async def erase(user, users, _):
        user.city = "Oslo"
        assert await users.count(plan="team") == 1
        user.contacts[1].phone = None
        assert await users.count(plan="team") == 1

    contacts = [{"name": "a", "phone": "1"}, {"name": "b", "phone": None}]
    assert await stored_after(options, erase) == STORED | {"city": "Oslo", "contacts": contacts}


@in_cell
@pytest.mark.parametrize("model", [User, PlainUser])
async def test_a_hidden_value_stays_if_it_is_not_assigned_an_empty_value(options, model):
    async def edit(user, users, _):
        if model is User:
            user.plan = "other"
        await users.put(user)

    assert await stored_after(options, edit, model) == STORED


@in_cell
async def test_an_erasure_is_undone_with_its_nested_transaction(options):
    async def erase_and_fail(user, *_):
        user.phone = None
        raise LookupError

    async def edit(user, _, transact):
        user.fax = ""
        with pytest.raises(LookupError):
            await transact(erase_and_fail)

    assert await stored_after(options, edit) == STORED | {"fax": ""}
