"""A table enforces what its model declares as unique, unless `unique=` decides about those fields."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import pytest

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import in_both, in_cell

sqlalchemy, sqlmodel = pytest.importorskip("sqlalchemy"), pytest.importorskip("sqlmodel")
Field = sqlmodel.Field


class Base(sqlmodel.SQLModel, registry=sqlalchemy.orm.registry()):
    pass


class Person(Base):
    id: int = Field(primary_key=True)
    name: str
    org: str = "north"
    email: str = "ann@example.com"


class Marked(Person):
    email: str = Field("ann@example.com", unique=True)
    steps: list[str] = Field([], unique=True)


class WithColumn(Person, table=True):
    email: str = Field("ann@example.com", sa_column=sqlalchemy.Column("mail", sqlalchemy.String, unique=True))


class WithConstraint(Person, table=True):
    __table_args__ = (sqlalchemy.UniqueConstraint("org", "email"),)


class WithIndex(Person, table=True):
    __table_args__ = (sqlalchemy.Index("by_email", "email", unique=True),)


class WithPartialIndex(Person, table=True):
    __table_args__ = (sqlalchemy.Index("active", "email", unique=True, postgresql_where=sqlalchemy.text("org = ''")),)


class UnmappedColumn(Person):
    email: str = Field("ann@example.com", sa_column=sqlalchemy.Column(sqlalchemy.String, unique=True))


class UnmappedColumnOptions(Person):
    email: str = Field("ann@example.com", sa_column_kwargs={"unique": True})


class UnmappedConstraint(Person):
    __table_args__ = (sqlalchemy.UniqueConstraint("other"), sqlalchemy.UniqueConstraint("org", "email"), {})


class UnmappedIndex(Person):
    __table_args__ = (sqlalchemy.Index("unmapped", "email", unique=True),)


class UnmappedExpression(Person):
    __table_args__ = (sqlalchemy.Index("lower", "org", sqlalchemy.text("lower(name)"), unique=True),)


class BaseOfTable(Person):
    __table_args__ = (sqlalchemy.UniqueConstraint("org", "email"), sqlalchemy.Index("of_base", "name"))


class TableOfBase(BaseOfTable, table=True):
    pass


async def add_twice(options, model, **table):
    app = synod.Service("people", **options)
    people = app.table("/people/{id}", model, **table)

    @app.transaction
    async def add(number):
        await people.add(model(id=number, name=str(number)))

    async with app:
        await add(1)
        await add(2)
        return await people.count()


@in_both
@pytest.mark.parametrize(
    ("model", "table", "fields"),
    [
        (Marked, {}, ("email",)),
        (Marked, {"unique": ["name"]}, ("email",)),
        (WithColumn, {}, ("email",)),
        (WithConstraint, {}, ("org", "email")),
        (WithIndex, {}, ("email",)),
        (UnmappedColumn, {}, ("email",)),
        (UnmappedColumnOptions, {}, ("email",)),
        (UnmappedConstraint, {}, ("org", "email")),
        (UnmappedIndex, {}, ("email",)),
        (BaseOfTable, {}, ("org", "email")),
    ],
)
async def test_a_duplicate_of_a_declared_field_is_refused(options, model, table, fields):
    with pytest.raises(synod.Taken) as raised:
        await add_twice(options, model, **table)
    assert raised.value.fields == fields


@in_cell
@pytest.mark.parametrize(
    ("model", "table"),
    [
        (Marked, {"unique": []}),
        (Marked, {"unique": [("name", "email")]}),
        (WithPartialIndex, {}),
        (UnmappedExpression, {}),
    ],
)
async def test_the_table_decides_about_the_fields_that_it_names(options, model, table):
    assert await add_twice(options, model, **table) == 2
