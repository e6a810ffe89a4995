"""A restart repeats no write through a `DistributedSystem`, and no commit of SQLAlchemy."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import asyncio
import contextlib
import subprocess
import sys
from typing import Annotated

import fastapi
import httpx
import pytest
import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import synod
from _waiting import wait_until
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing

pytestmark = pytest.mark.usefixtures("synod_cell")

REFUSAL = "was refused, because this code is a transaction"
INSERT = sa.text("INSERT INTO invoices (buyer) VALUES ('ann')")


class Item(BaseModel):
    sku: str
    sold: int = 0


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    buyer: Mapped[str]


class Shop:
    """Each of its `WRITERS` adds one invoice, which `invoices` counts."""

    def __init__(self, address, **options):
        self.api = api = fastapi.FastAPI()
        self.app = app = synod.Service("shop", api, **options)
        self.items = app.table("/items/{sku}", Item)
        self.address, self.engine = address, sa.create_engine(address)
        self.system = synod.AsyncDistributedSystem(["a"], namespace="values")
        self.workers = synod.AsyncDistributedSystem(["a"], namespace="workers", handler=self._handle)
        self._handled, self._handler, self._outside = 0, None, asyncio.current_task().get_context().copy()
        self.runs = 0

        @api.post("/")
        async def run():
            await self._run()

        self.transact = app.transaction(self._run)

    async def _run(self):
        self.runs += 1
        await self._handler()

    async def _handle(self, request, _system):
        self._handled += request.type == "write"

    @contextlib.asynccontextmanager
    async def running(self):
        Base.metadata.create_all(self.engine)
        try:
            async with self.system, self.workers, self.app:
                yield self
        finally:
            Base.metadata.drop_all(self.engine)
            self.engine.dispose()

    async def request(self, handler):
        self._handler = handler
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://shop") as client:
            response = await client.post("/")
        return response.text if response.is_error else None

    async def function(self, handler):
        self._handler = handler
        try:
            await self.transact()
        except synod.NotApplied as error:
            return str(error)

    async def sell(self):
        (await self.items.get("tea") or await self.items.add(Item(sku="tea"))).sold += 1

    async def sell_beside(self):
        await asyncio.create_task(self.app.transaction(self.sell)(), context=self._outside)

    async def sold(self):
        return await self.items.sum("sold")

    async def invoices(self):
        with self.engine.begin() as connection:  # it would commit what another user has left pending
            rows = connection.scalar(sa.select(sa.func.count()).select_from(Invoice))
        return rows + self._handled + sum(count for _, count in await self.system.items())

    async def session(self):
        with Session(self.engine) as session:
            session.add(Invoice(buyer="ann"))
            session.commit()

    async def thread(self):
        def write():
            with self.engine.begin() as connection:
                connection.exec_driver_sql(f"/* select */ {INSERT}")

        await asyncio.get_running_loop().run_in_executor(None, write)

    async def with_clause(self):
        with self.engine.begin() as connection:
            connection.exec_driver_sql(f"WITH one AS (SELECT 1)\n-- select\n{INSERT}")

    async def savepoint(self):
        with Session(self.engine) as session:
            with session.begin_nested():
                session.execute(INSERT)
            session.commit()

    async def text_commit(self):
        with Session(self.engine) as session:
            session.execute(INSERT)
            session.execute(sa.text("COMMIT"))

    async def autocommit(self):
        with self.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            connection.execute(INSERT)

    async def script(self):
        with self.engine.connect() as connection:
            connection.exec_driver_sql(f"{INSERT}; COMMIT")

    async def function_call(self):
        with self.engine.begin() as connection:
            connection.execute(sa.select(sa.func.bill()))

    async def async_engine(self):
        await self._write_async()

    async def async_autocommit(self):
        await self._write_async(isolation_level="AUTOCOMMIT")

    async def _write_async(self, **options):
        engine = create_async_engine(self.address.replace("sqlite:", "sqlite+aiosqlite:"), **options)
        try:
            async with engine.begin() as connection:
                await connection.execute(INSERT)
        finally:
            await engine.dispose()

    async def write(self):
        await self.system.write(f"run-{self.runs}", 1)

    async def write_many(self):
        await self.system.write_many({f"run-{self.runs}": 1})

    async def update(self):
        await self.system.update("count", lambda count: count + 1, default=0)

    async def process_request(self):
        await self.system.process_request(synod.Request("write", f"run-{self.runs}", 1))

    async def worker(self):
        await self.workers.process_request(synod.Request("write", "voucher"))


SQL_WRITERS = [
    Shop.session,
    Shop.thread,
    Shop.with_clause,
    Shop.savepoint,
    Shop.text_commit,
    Shop.autocommit,
    Shop.async_engine,
    Shop.async_autocommit,
]
WRITERS = [*SQL_WRITERS, Shop.write, Shop.write_many, Shop.update, Shop.process_request, Shop.worker]
each_caller = pytest.mark.parametrize("call", [Shop.request, Shop.function])
each_kind = pytest.mark.parametrize("write", [Shop.session, Shop.write])


@pytest.fixture
def address(tmp_path):
    return f"sqlite:///{tmp_path}/shop.db"


@each_caller
@pytest.mark.parametrize("write", WRITERS)
async def test_a_write_after_the_use_of_a_table_is_refused_at_the_first_run(address, call, write):
    async def handler():
        await shop.sell()
        await write(shop)

    async with Shop(address).running() as shop:
        assert REFUSAL in await call(shop, handler)
        assert (shop.runs, await shop.sold(), await shop.invoices()) == (1, 0, 0)


@pytest.mark.parametrize("store", [needing("postgres")])
@pytest.mark.parametrize("write", [*SQL_WRITERS, Shop.script, Shop.function_call])
async def test_a_write_is_refused_with_postgresql_too(request, store, write):
    async def handler():
        await shop.sell()
        await write(shop)

    async def read():
        await shop.sold()
        await shop.invoices()

    database = request.getfixturevalue("url")
    async with Shop(database.replace("postgresql:", "postgresql+psycopg:"), state=database).running() as shop:
        with shop.engine.begin() as connection:
            connection.exec_driver_sql(f"CREATE FUNCTION bill() RETURNS void LANGUAGE sql AS $$ {INSERT} $$")
        assert await shop.request(read) is None
        assert REFUSAL in await shop.request(handler)
        assert (await shop.sold(), await shop.invoices()) == (0, 0)


@each_caller
@each_kind
@pytest.mark.parametrize("has_conflict", [False, True])
async def test_an_attempt_that_has_written_first_never_restarts(synod_cell, address, call, write, has_conflict):
    async def handler():
        await write(shop)
        await shop.sell()
        if has_conflict:
            await shop.sell_beside()

    async with Shop(address).running() as shop:
        synod_cell.restart_transactions()
        error = await call(shop, handler)
        assert "That write stays" in error if has_conflict else error is None
        assert (shop.runs, await shop.sold(), await shop.invoices()) == (1, 1, 1)


@pytest.mark.parametrize("is_first", [False, True])
async def test_a_function_never_restarts_after_a_fenced_block(address, is_first):
    def bill():
        with Session(shop.engine) as session, synod.fenced(session, key="invoices", token=1):
            session.execute(INSERT)

    async def handler():
        if is_first:
            await asyncio.to_thread(bill)
        await shop.sell()
        if not is_first:
            await asyncio.to_thread(bill)
        await shop.sell_beside()

    async with Shop(address).running() as shop:
        assert "after a block of synod.fenced" in await shop.function(handler)
        assert (shop.runs, await shop.sold(), await shop.invoices()) == (1, 1, 1)


@each_caller
async def test_reads_elsewhere_restart_and_a_task_writes(address, call):
    async def handler():
        await shop.sell()
        await shop.invoices()
        with shop.engine.begin() as connection:
            connection.exec_driver_sql("BEGIN IMMEDIATE")
            connection.exec_driver_sql("-- insert\nSELECT 'delete'")
        await shop.workers.process_request(synod.Request("read", "price"))
        bill.send()
        if shop.runs == 1:
            await shop.sell_beside()

    shop = Shop(address)

    @shop.app.task
    async def bill():
        await shop.items.get("tea")
        await shop.session()
        await shop.write()

    async with shop.running():
        assert await call(shop, handler) is None
        await shop.app.run_calls()
        assert (shop.runs, await shop.sold(), await shop.invoices()) == (2, 2, 2)


@each_kind
async def test_a_request_may_write_after_its_own_save(address, write):
    async def handler():
        await shop.sell()
        await synod.current_run().save()
        await write(shop)

    async with Shop(address).running() as shop:
        assert await shop.request(handler) is None
        assert (await shop.sold(), await shop.invoices()) == (1, 1)


async def test_a_dependency_commits_its_session_once_after_a_restart(synod_cell, address):
    shop = Shop(address)

    def database():
        with Session(shop.engine) as session:
            yield session
            session.commit()

    @shop.api.post("/buy")
    async def buy(session: Annotated[Session, fastapi.Depends(database)]):
        shop.runs += 1
        await shop.sell()
        session.execute(INSERT)

    async with shop.running(), httpx.AsyncClient(transport=httpx.ASGITransport(shop.app)) as client:
        synod_cell.restart_transactions()
        assert (await client.post("http://shop/buy")).is_success
        assert (shop.runs, await shop.sold(), await shop.invoices()) == (2, 1, 1)


@each_kind
async def test_a_sent_transaction_cannot_write_first_because_it_is_retried(caplog, address, write):
    shop = Shop(address)

    @shop.app.transaction
    async def buy():
        await write(shop)
        await shop.sell()

    async def handler():
        buy.send()

    async with shop.running():
        await shop.request(handler)
        await wait_until(lambda: "was set aside" in caplog.text)
        assert (REFUSAL in caplog.text, await shop.invoices()) == (True, 0)


@each_kind
async def test_a_transaction_on_keys_does_not_restart_after_a_write(synod_cell, address, write):
    shop, api = Shop(address), fastapi.FastAPI()
    app = synod.Service("carts", api, key="/carts/{name}", state=True, atomic=True)

    @api.post("/carts/{name}")
    async def buy(name: str):
        shop.runs += 1
        synod.state()["is_paid"] = True
        await write(shop)

    async with shop.running(), app, httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        synod_cell.restart_transactions()
        assert (await client.post("http://carts/carts/ann")).is_success
        assert (shop.runs, await shop.invoices()) == (1, 1)


LATE_IMPORT = """
import dataclasses, synod

@dataclasses.dataclass
class Item:
    sku: str

app = synod.Service("shop")
items = app.table("/items/{sku}", Item).blocking

@app.transaction
def buy():
    items.add(Item("tea"))
    import sqlalchemy
    with sqlalchemy.create_engine("sqlite://").begin() as connection:
        connection.exec_driver_sql("CREATE TABLE invoices (buyer)")

buy()
"""


@pytest.mark.slow
def test_a_script_that_imports_sqlalchemy_late_is_refused_too():
    done = subprocess.run([sys.executable, "-c", LATE_IMPORT], capture_output=True, text=True, check=False)
    assert (done.returncode, REFUSAL in done.stderr) == (1, True)
