"""A record can be changed only in the open transaction that has loaded or added it. Anywhere else, the change raises at its line."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import asyncio
import contextlib
import copy
from dataclasses import dataclass, field

import fastapi
import flask
import httpx
import pytest
from pydantic import BaseModel

import synod
from _waiting import wait_until
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing

pytestmark = pytest.mark.usefixtures("synod_cell")

REFUSAL = "cannot be changed here"


@dataclass
class Address:
    city: str = "Oslo"


class User(BaseModel):
    name: str
    balance: int = 0
    tags: list[str] = []
    address: Address = Address()


@dataclass
class PlainUser:
    name: str
    balance: int = 0
    tags: list[str] = field(default_factory=list)
    address: Address = field(default_factory=Address)


@dataclass(slots=True)
class SlottedUser:
    name: str
    balance: int = 0
    tags: list[str] = field(default_factory=list)
    address: Address = field(default_factory=Address)


def deposit(user):
    user.balance += 5


def tag(user):
    user.tags.append("new")


def move(user):
    user.address.city = "Rome"


each_model = pytest.mark.parametrize("model", [User, PlainUser, SlottedUser])
each_change = pytest.mark.parametrize("change", [deposit, tag, move])


def refused():
    return pytest.raises(synod.UserError, match=REFUSAL)


class Bank:
    def __init__(self, model=User, **options):
        self.api = api = fastapi.FastAPI()
        self.app = app = synod.Service("bank", api, **options)
        self.users, self.model = app.table("/users/{name}", model), model
        self._handler = None

        @api.api_route("/", methods=["GET", "POST"])
        async def run(background: fastapi.BackgroundTasks):
            self.background = background
            await self._handler()

        @app.transaction
        async def transact(function, *args):
            return await function(*args)

        self.transact = transact

    @contextlib.asynccontextmanager
    async def running(self):
        async with self.app:
            await self.put(self.model(name="ann"))
            yield self

    async def request(self, handler, method="POST"):
        self._handler = handler
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://bank") as client:
            return await client.request(method, "/")

    def ann(self):
        return self.users.get("ann")

    def put(self, user):
        return self.transact(self.users.put, user)

    async def change(self, change):
        async def load_and_change():
            change(await self.ann())

        await self.transact(load_and_change)

    async def send(self, function, *args):
        async def send():
            function.send(*args)

        await self.transact(send)


@pytest.fixture(params=["cell", needing("postgres")])
def store(request):
    return {"state": request.getfixturevalue("url")} if request.param == "postgres" else {}


async def set_aside(caplog):
    await wait_until(lambda: "was set aside" in caplog.text)
    return next(message for message in caplog.messages if "was set aside" in message)


@each_model
@each_change
async def test_a_record_from_outside_a_transaction_refuses_a_change(model, change):
    async with Bank(model).running() as bank:
        [found] = await bank.users.find()
        for user in (
            await bank.ann(),
            found,
            (await bank.users.get_many(["ann"]))["ann"],
            await bank.transact(bank.ann),
        ):
            with refused():
                change(user)
            assert user == model(name="ann")
        await bank.change(change)
        assert await bank.ann() != model(name="ann")


@each_change
@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_a_request_that_changes_a_cached_record_gets_the_error_and_saves_nothing(store, caplog, change, method):
    async def handler():
        if method == "POST":
            await bank.users.add(User(name="bob"))
        change(cached)

    async with Bank(**store).running() as bank:
        cached = await bank.ann()
        response = await bank.request(handler, method)
        assert (response.status_code, REFUSAL in response.json()["detail"]) == (500, True)
        assert [cached] == await bank.users.find() == [User(name="ann")]
    assert f"in {change.__name__}" in caplog.text


def test_flask_shows_the_error_too():
    web = flask.Flask("bank")
    users = (app := synod.Service("bank", web)).table("/users/{name}", User).blocking
    web.get("/", endpoint="show")(lambda: deposit(users.get("ann")))
    app.transaction(lambda: users.add(User(name="ann")))()
    with pytest.importorskip("starlette.testclient").TestClient(app) as client:
        response = client.get("/")
    assert (response.status_code, REFUSAL in response.json()["detail"]) == (500, True)


@each_change
async def test_a_background_task_cannot_change_the_records_of_its_request(change):
    async def handler():
        bank.background.add_task(later, await bank.ann())
        bank.background.add_task(later, await bank.users.add(User(name="bob")))

    def later(user):
        with refused():
            change(user)
        refusals.append(user.name)

    refusals = []
    async with Bank().running() as bank:
        await bank.request(handler)
    assert refusals == ["ann", "bob"]


@each_change
@pytest.mark.parametrize("caller", ["request", "transact"])
async def test_a_change_during_the_commit_is_saved_or_refused(change, caller):
    async def later(user, turns):
        for _ in range(turns):
            await asyncio.sleep(0)
        change(user)

    async def handler():
        user = await bank.users.add(User(name=str(turns)))
        tasks.append(asyncio.create_task(later(user, turns)))

    tasks, outcomes = [], set()
    async with Bank().running() as bank:
        for turns in range(6):
            await getattr(bank, caller)(handler)
            [error] = await asyncio.gather(tasks[-1], return_exceptions=True)
            outcomes.add((error is None, await bank.users.get(str(turns)) != User(name=str(turns))))
    assert (False, False) in outcomes
    assert outcomes <= {(False, False), (True, True)}


@pytest.mark.parametrize("change", [deposit, tag])
async def test_a_record_that_a_rejected_request_has_cached_is_read_only(change):
    async def handler():
        cache.append(await bank.ann())
        raise fastapi.HTTPException(404)

    cache = []
    async with Bank().running() as bank:
        await bank.request(handler)
    with refused():
        change(cache[0])


@each_model
async def test_an_object_stays_the_programs_own_until_it_is_saved(synod_cell, model):
    async def add(user, address, *, is_valid):
        (await bank.ann()).address = address
        address.city += "!"
        tag(await bank.users.add(user))
        if not is_valid:
            raise ValueError

    async with Bank(model).running() as bank:
        bob, address = model(name="bob"), Address()
        tags = bob.tags
        with pytest.raises(ValueError):
            await bank.transact(lambda *args: add(*args, is_valid=False), bob, address)
        tags.clear()
        deposit(bob)
        address.city = "Rome"
        synod_cell.restart_transactions()
        await bank.transact(lambda *args: add(*args, is_valid=True), bob, address)
        assert await bank.users.find() == [
            model(name="ann", address=Address("Rome!")),
            model(name="bob", balance=5, tags=["new"]),
        ]
    with refused():
        deposit(bob)


@each_model
@each_change
async def test_a_lost_commit_leaves_an_argument_writable(model, change):
    async def add(user):
        attempts.append((await bank.ann()).balance)
        if len(attempts) == 1:
            await asyncio.create_task(bank.change(deposit), context=outside)
        change(await bank.users.add(user))

    attempts, outside = [], asyncio.current_task().get_context().copy()
    async with Bank(model).running() as bank:
        await bank.transact(add, bob := model(name="bob"))
        change(expected := model(name="bob"))
        assert (attempts, bob, await bank.users.get("bob")) == ([0, 5], expected, expected)


@each_change
@pytest.mark.parametrize("way", ["lost", "archived", "put back"])
async def test_a_change_to_a_replaced_record_is_saved_or_refused(change, way):
    bank, expected = Bank(), User(name="ann")
    archive = bank.app.table("/archive/{name}", User)

    async def replace():
        old = await bank.ann()
        await bank.users.put(User(name="ann", balance=100))
        if way != "lost":
            await (archive if way == "archived" else bank.users).put(old)
        change(old)

    async with bank.running():
        if way == "lost":
            with pytest.raises(synod.UserError, match="after put had replaced it"):
                await bank.transact(replace)
        else:
            await bank.transact(replace)
            change(expected)
        assert await (archive if way == "archived" else bank.users).get("ann") == expected


@each_change
async def test_the_successor_of_a_record_may_change_the_parts_that_they_share(change):
    async def replace():
        change(await bank.users.put(copy.copy(old := await bank.ann())))
        return old

    async with Bank().running() as bank:
        old = await bank.transact(replace)
        change(expected := User(name="ann"))
        assert await bank.ann() == expected
    with refused():
        deposit(old)


async def test_a_rollback_brings_a_replaced_record_back():
    async def replace(user):
        await bank.users.put(User(name="ann", balance=100))
        tag(user)
        raise ValueError

    async def handler():
        user = await bank.ann()
        tags = user.tags
        with contextlib.suppress(ValueError):
            await bank.transact(replace, user)
        deposit(user)
        tags.append("new")

    async with Bank().running() as bank:
        await bank.request(handler)
        assert await bank.ann() == User(name="ann", balance=5, tags=["new"])


@each_model
async def test_put_of_an_earlier_read_undoes_nothing(store, model):
    async with Bank(model, **store).running() as bank:
        for earlier in (await bank.ann(), await bank.transact(bank.ann)):
            await bank.put(await bank.ann())
            await bank.change(deposit)
            with pytest.raises(synod.NotApplied, match="put would undo that"):
                await bank.put(earlier)
        current = await bank.ann()
        assert current.balance == 10
        await bank.transact(bank.users.delete, "ann")
        with pytest.raises(synod.NotApplied, match="put would undo that"):
            await bank.put(current)
        await bank.transact(bank.users.add, current)
        assert await bank.ann() == current


async def test_a_constant_is_put_again_and_put_returns_a_writable_copy():
    async def reset():
        tag(await bank.users.put(defaults))

    defaults = User(name="ann")
    async with Bank().running() as bank:
        await bank.put(defaults)
        await bank.change(deposit)
        await bank.transact(reset)
        assert (defaults, await bank.ann()) == (User(name="ann"), User(name="ann", tags=["new"]))


@each_model
async def test_the_parts_of_a_read_only_record_can_be_stored_sent_and_searched(synod_cell, model):
    bank, received = Bank(model), []

    @bank.app.task
    async def greet(user: model, tags: list[str]):
        received.append((user, tags))

    async def copy_parts(user, tags, notes):
        twin = copy.copy(user)
        twin.name = "bob"
        await bank.users.add(twin)
        notes.append("copied")
        with refused():
            tags.append("other")
        greet.send(user, tags)

    async with bank.running():
        await bank.change(tag)
        ann, notes = await bank.ann(), []
        synod_cell.restart_transactions()
        await bank.transact(copy_parts, ann, ann.tags, notes)
        await bank.app.run_calls()
        assert await bank.users.find(tags__contains="new") == [ann, model(name="bob", tags=["new"])]
        assert await bank.users.count(name__in=ann.tags) == 0
    assert (notes, received) == (["copied"], [(ann, ["new"])])


async def test_a_rollback_restores_a_list_beside_a_read_only_one():
    async def fail():
        tag(await bank.users.get("carl"))
        raise ValueError

    async def handler():
        await bank.users.add(PlainUser("bob", tags=ann.tags))
        await bank.users.add(PlainUser("carl"))
        with contextlib.suppress(ValueError):
            await bank.transact(fail)

    async with Bank(PlainUser).running() as bank:
        ann = await bank.ann()
        await bank.request(handler)
        assert await bank.users.get("carl") == PlainUser("carl")


@pytest.mark.parametrize("source", ["loaded", "argument"])
@pytest.mark.parametrize("is_async", [True, False], ids=["async", "def"])
async def test_a_task_that_changes_a_record_is_set_aside_at_once(caplog, source, is_async):
    bank, steps = Bank(), []

    def greet(users: dict[str, list[User]]):
        steps.append("mailed")
        tag(bank.users.blocking.get("ann") if source == "loaded" else users["new"][0])
        steps.append("changed")

    async def greet_async(users: dict[str, list[User]]):
        await asyncio.to_thread(greet, users)

    task = bank.app.task(greet_async if is_async else greet)
    async with bank.running():
        await bank.send(task, {"new": [User(name="ann")]})
        assert REFUSAL in await set_aside(caplog)
    assert steps == ["mailed"]


async def test_a_task_follows_the_advice_of_the_error(store):
    bank = Bank(**store)

    @bank.app.transaction
    async def note_greeting(name: str):
        tag(await bank.users.get(name))

    @bank.app.task
    async def greet(name: str):
        user = await bank.users.get(name)
        await bank.change(deposit)
        note_greeting.send(user.name)

    async with bank.running():
        await bank.send(greet, "ann")
        await bank.app.run_calls()
        assert await bank.ann() == User(name="ann", balance=5, tags=["new"])


@pytest.mark.parametrize("kind", ["transaction", "keyed"])
async def test_a_sent_transaction_that_changes_its_argument_in_vain_is_set_aside(caplog, kind):
    bank = Bank(atomic=False)
    declare = bank.app.writes(key="/queues/{queue}") if kind == "keyed" else bank.app.transaction

    @declare
    async def escalate(queue: str, user: User):
        tag(user)

    async with bank.running():
        await bank.send(escalate, "new", User(name="ann"))
        assert "changed User.tags" in await set_aside(caplog)


async def test_a_sent_transaction_undoes_nothing_with_its_changed_argument(caplog):
    bank = Bank()

    @bank.app.transaction
    async def mark(user: User):
        tag(user)
        await bank.users.put(user)

    @bank.app.transaction
    async def replace(user: User):
        await bank.users.put(user)

    async with bank.running():
        for function, user in (
            (mark, User(name="bob")),
            (mark, await bank.ann()),
            (replace, User(name="bob", balance=1)),
        ):
            await bank.send(function, user)
            await bank.app.run_calls()
        assert await bank.users.find() == [User(name="ann", tags=["new"]), User(name="bob", balance=1)]
        earlier = await bank.ann()
        await bank.change(deposit)
        await bank.send(mark, earlier)
        assert "put would undo that" in await set_aside(caplog)
        assert (await bank.ann()).balance == 5


async def test_a_run_of_a_job_fails():
    async def close():
        tag(await bank.ann())

    async with (bank := Bank()).app.connect():
        await bank.put(User(name="ann"))
    with refused():
        async with synod.Jobs("bank", synod.once(revision="1", name="close")(close)):
            pass


async def test_the_record_of_the_requests_own_key_is_read_only_after_the_response(caplog):
    api, refusals = fastapi.FastAPI(), []
    app = synod.Service("bank", api, key="/users/{name}", state=True)
    users = app.table("/users/{name}", User)

    def later(user):
        with refused():
            tag(user)
        refusals.append(user.balance)

    @api.post("/users/{name}")
    async def pay(name: str, background: fastapi.BackgroundTasks):
        deposit(user := await users.get(name) or await users.add(User(name=name)))
        background.add_task(later, user)

    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://bank") as client:
        await client.post("/users/ann")
        await client.post("/users/ann")
    assert (refusals, "was not saved" in caplog.text) == ([5, 10], False)


async def test_a_stream_saves_the_state_of_a_key_that_it_has_loaded_through_its_table():
    api = fastapi.FastAPI()
    app = synod.Service("bank", api, key="/users/{name}", state=True)
    users = app.table("/users/{name}", User)

    @api.post("/users/{name}")
    async def chat(name: str):
        await users.add(User(name=name))

        async def words():
            for _ in range(2):
                tag(synod.state(User))
                yield "word"

        return fastapi.responses.StreamingResponse(words())

    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://bank") as client:
        await client.post("/users/ann")
        assert (await users.get("ann")).tags == ["new", "new"]


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize("has_background_task", [False, True])
async def test_the_record_of_the_own_key_undoes_nothing_after_its_request(is_stream, has_background_task):
    api, kept = fastapi.FastAPI(), []
    app = synod.Service("bank", api, key="/users/{name}", state=True)
    users = app.table("/users/{name}", User)

    @app.transaction
    async def put(user):
        await users.put(user)

    @api.post("/users/{name}")
    async def load(name: str, background: fastapi.BackgroundTasks):
        kept.append(await users.get(name))
        if has_background_task:
            background.add_task(kept.append, None)
        return fastapi.responses.StreamingResponse(iter("ab")) if is_stream else None

    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://bank") as client:
        await put(User(name="ann"))
        await client.post("/users/ann")
        await put(User(name="ann", balance=100))
        for change in (deposit, tag, move):
            with refused():
                change(kept[0])
        with pytest.raises(synod.NotApplied, match="put would undo that"):
            await put(kept[0])
