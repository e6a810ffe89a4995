"""An operator's edit, as a running instance applies it: checked, conditional, and ordered with the requests of its keys."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib
import itertools
import json
import logging
import time

import fastapi
import httpx
import pytest
from pydantic import BaseModel, field_validator

import synod
from _waiting import wait_until
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards, needing, options, zookeeper
from framework.tables.library_world import Library, Member, in_both, in_cell, library, rival
from synod.base import BadVersion, NoAuth
from synod.formats.state import EditOutcome, EditRequest, KeyEdit, digest_of
from synod.framework.service.keys.transactions import Borrower
from synod.framework.state.admin import EditTaker, _handoff, submit_edit
from synod.framework.state.location import Locator
from synod.wire import ACL, PERM_ADMIN, PERM_ALL, PERM_READ

on_each_store = pytest.mark.parametrize("options", ["cell", needing("zookeeper"), needing("postgres")], indirect=True)


@pytest.fixture
async def cell(options):
    async with synod.connect(options.get("cell")) as cell:
        yield cell


def edit(key, seen, state, **more):
    return KeyEdit(key, digest_of(json.dumps(seen).encode()), None if state is None else json.dumps(state), **more)


def stored(name, **fields):
    return Member(name=name, **fields).model_dump()


class Count(BaseModel):
    n: int = 0


class Counters:
    """An instance without tables. A request can be held while it has its key."""

    def __init__(self, **options):
        api, self.held, self.resume = fastapi.FastAPI(), asyncio.Event(), asyncio.Event()
        self.app = synod.Service("counters", api, key="/c/{name:int}", **{"state": True, "atomic": False, **options})
        self.view = self.app.view("/c/{name:int}", Count, index=["n"])
        self.http = httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://counters")

        @api.post("/c/{name:int}")
        async def add(name: int, holds: bool = False):
            state = synod.state()
            if holds:
                self.held.set()
                await self.resume.wait()
            state["n"] = state.get("n", 0) + 1
            return state

    async def state(self):
        return await self.app.state_of("/c/1")


@on_each_store
@pytest.mark.parametrize("mode", [{}, {"pipelined": True}], ids=["plain", "pipelined"])
async def test_edits_between_concurrent_writes_lose_no_write_and_are_not_lost(options, cell, mode):
    """Each edit counts in `edits`, and each request in `n`. An overwritten change of either kind leaves a count too low."""
    one, other = Counters(**options, **mode), Counters(**options, **mode)
    writes = edits = refusals = 0

    async def write(instance):
        nonlocal writes
        while not 5 <= refusals <= edits and edits < 40:
            responses = await asyncio.gather(*(instance.http.post("/c/1") for _ in range(3)))
            assert [response.status_code for response in responses] == [200] * 3
            writes += 3
            await wait_until(lambda: refusals <= edits, "an edit that succeeds")

    async def correct():
        nonlocal edits, refusals
        while not 5 <= refusals <= edits and edits < 40:
            seen = await one.state()
            try:
                await submit_edit(cell, "counters", [edit("/c/1", seen, {**seen, "edits": edits + 1})], by="ann")
                edits += 1
            except BadVersion:
                refusals += 1

    async with one.app, other.app, one.http, other.http:
        await asyncio.gather(write(one), write(other), correct())
        assert await one.state() == {"n": writes, "edits": edits}


@in_both
async def test_an_edit_waits_for_the_request_that_holds_its_key(options, cell):
    """Without the loan, the edit would commit first, and the request would fail or overwrite it."""
    async with (one := Counters(**options)).app, one.http:
        await one.http.post("/c/1")
        request = asyncio.create_task(one.http.post("/c/1?holds=true"))
        await one.held.wait()
        editing = asyncio.create_task(submit_edit(cell, "counters", [edit("/c/1", {"n": 1}, {"n": 50})], by="ann"))
        queues = one.app._lifecycle.instance.ownership.queues
        await wait_until(lambda: editing.done() or any(key.waiting for q in queues for key in q.busy_keys()), "a wait")
        one.resume.set()
        assert (await request).json() == {"n": 2}
        with pytest.raises(BadVersion, match=r"/c/1 has changed since it was read\. Nothing was changed"):
            await editing
        await submit_edit(cell, "counters", [edit("/c/1", {"n": 2}, {"n": 50})], by="ann")
        assert (await one.http.post("/c/1")).json() == {"n": 51}


@in_both
async def test_an_edit_reaches_lists_watches_and_feeds_and_is_logged_without_values(options, cell, caplog):
    async with (one := Counters(**options)).app, one.http:
        await one.http.post("/c/1")
        assert await one.view.count(n=1) == 1
        async with contextlib.aclosing(one.app.watch("/c/1")) as watch:
            assert await anext(watch) == {"n": 1}
            await submit_edit(cell, "counters", [edit("/c/1", {"n": 1}, {"n": 4711})], by="ann")
            assert await one.view.count(n=4711) == 1
            assert await anext(watch) == {"n": 4711}
        async with contextlib.aclosing(one.app.changes("/c/")) as feed:
            assert [change.state for change in await anext(feed)] == [{"n": 4711}]
            assert not await anext(feed)
            await submit_edit(cell, "counters", [edit("/c/1", {"n": 4711}, None)], by="ann")
            assert [(change.key, bool(change.state)) for change in await anext(feed)] == [("/c/1", False)]
        assert await one.view.count() == 0
        for key, state, why in (
            ("/c/1", {"n": "x"}, "does not fit Count"),
            ("/c/01", {"n": 1}, "spells that key /c/1"),
        ):
            with pytest.raises(synod.UserError, match=why):
                await submit_edit(cell, "counters", [edit(key, {}, state)], by="ann")
    assert "counters: ann set 1 record: /c/1" in caplog.text
    assert "counters: ann deleted 1 record: /c/1" in caplog.text
    assert "4711" not in caplog.text


@on_each_store
async def test_a_unique_value_goes_to_one_of_many_edits_and_transactions(library, rival, cell):
    async def by_edit(name, email):
        with contextlib.suppress(synod.UserError):
            await submit_edit(cell, "library", [edit(f"/members/{name}", {}, {"email": email})], by="ann")

    async def by_code(instance, name, email, turns):
        for _ in range(turns):  # shifts it across the steps of the edits
            await cell.sync()
        with contextlib.suppress(synod.Taken):
            await instance.put(Member(name=name, email=email))

    for turns in range(0, 24, 3):
        email = f"{turns}@example.com"
        edits = [by_edit(f"edit-{turns}-{number}", email) for number in range(2)]
        await asyncio.gather(*edits, by_code(rival, f"code-{turns}", email, turns))
        assert await library.members.count(email=email) == 1


@in_both
async def test_one_edit_may_swap_unique_values_but_not_repeat_them(library, cell):
    await library.put(Member(name="a", email="1"), Member(name="b", email="2"))

    def emails(of_a, of_b):
        pairs = (("a", "1", of_a), ("b", "2", of_b))
        edits = [edit(f"/members/{name}", stored(name, email=old), {"email": new}) for name, old, new in pairs]
        return submit_edit(cell, "library", edits, by="ann")

    with pytest.raises(synod.UserError, match=r"email must be unique\. /members/a and /members/b would have the same"):
        await emails("3", "3")
    await emails("2", "1")
    assert [member.email for member in await library.members.find()] == ["2", "1"]


@in_both
async def test_a_transaction_that_has_read_a_record_restarts_after_its_edit(library, cell):
    await library.put(Member(name="a"))

    async def handler():
        (await library.members.get("a")).credit += 1
        if library.runs == 1:
            await submit_edit(cell, "library", [edit("/members/a", stored("a"), {"credit": 50})], by="ann")

    assert (await library.request(handler)).status_code == 200
    assert await library.credits() == {"a": 51}


class User(BaseModel):
    id: int
    email: str

    @field_validator("email")
    @classmethod
    def lowercase(cls, email):
        return {"boom": lambda: {}[email]}.get(email, email.lower)()


@in_cell
async def test_a_record_passes_its_model_and_is_stored_in_the_form_of_the_model(cell, options):
    library = Library()
    library.app.table("/users/{id}", User, unique=["email"])

    def create(key, text):
        return submit_edit(cell, "library", [KeyEdit(key, digest_of(b"{}"), text)], by="ann")

    async with library.app:
        created = await create("/users/1", '{"email": "Ann@example.com"}')
        assert created.warning == '/users/1: email was saved as "ann@example.com", not as "Ann@example.com"'
        assert await library.app.state_of("/users/1") == {"id": 1, "email": "ann@example.com"}
        for key, text, why in (
            ("/users/2", '{"email": "ANN@example.com"}', "email must be unique"),
            ("/users/2", '{"email": 5}', "does not fit User: .*email"),
            ("/users/2", '{"email": "boom"}', "does not fit User: .*KeyError"),
            ("/users/2", '{"id": 3, "email": "b"}', "field id of /users/2 must be the ID"),
            ("/users/x", '{"email": "b"}', "does not fit User: .*id"),
            ("/users/2", '{"email": ', "not valid JSON"),
            ("/users/2", '{"email": "b", "n": NaN}', "is nan"),
            ("/users/2", '{"email": "b", "emial": 1}', "User has no field emial .did you mean email"),
            ("/users/2", '{"email": "b", "n": 0.12345678901234567891}', "To keep all digits"),
            ("/users/2", "[1]", "must be a JSON object"),
            ("/users/2", "{}", "is empty"),
        ):
            with pytest.raises(synod.UserError, match=rf"{why}.* Nothing was changed\.$"):
                await create(key, text)
        assert not await library.app.state_of("/users/2")


@in_cell
async def test_only_an_instance_with_the_tables_takes_an_edit(library, cell):
    """An instance of the release before the tables would skip their checks."""
    async with synod.Service("library", fastapi.FastAPI(), key="/members/{name}", state=True):
        for _ in range(8):
            with pytest.raises(synod.UserError, match="does not fit Member"):
                await submit_edit(cell, "library", [edit("/members/a", {}, {"credit": -1})], by="ann")


@in_cell
async def test_an_edit_needs_the_rights_of_its_state_and_has_its_readers(library, cell, monkeypatch):
    seen, outcome_at = [], _handoff._outcome_at

    async def spying(cell, path):
        seen.extend((await cell.get_acl(path))[0])
        return await outcome_at(cell, path)

    monkeypatch.setattr(_handoff, "_outcome_at", spying)
    await cell.set_acl("/state/library", acl := [ACL(PERM_ALL, "ip", "127.0.0.1")])
    await submit_edit(cell, "library", [edit("/members/a", {}, {"credit": 1})], by="ann")
    assert seen == acl
    await cell.set_acl("/state/library", [ACL(PERM_READ | PERM_ADMIN, "world", "anyone")])
    with pytest.raises(NoAuth):
        await submit_edit(cell, "library", [edit("/members/b", {}, {"credit": 1})], by="ann")
    await cell.set_acl("/state/library", acl)
    assert await library.credits() == {"a": 1}


@in_cell
async def test_an_edit_that_no_instance_takes_is_withdrawn(cell, monkeypatch):
    monkeypatch.setattr(_handoff, "TAKE_S", 0.05)
    with pytest.raises(synod.NotApplied, match="no instance of library is running"):
        await submit_edit(cell, "library", [edit("/members/a", {}, {"credit": 1})], by="ann")
    async with Locator(cell, "library").shared():
        with pytest.raises(synod.NotApplied, match=r"no instance of library took the edit.*Nothing was changed"):
            await submit_edit(cell, "library", [edit("/members/a", {}, {"credit": 1})], by="ann")
    assert await cell.children("/state/library") == ["clients"]


@in_cell
@pytest.mark.parametrize("fault", ["dies", "unconfirmed"])
async def test_an_unknown_outcome_is_reported_as_such(cell, monkeypatch, fault):
    monkeypatch.setattr(_handoff, "TAKE_S", 0.5)
    monkeypatch.setattr(_handoff, "APPLY_S", 0.5)

    async def apply(request):
        raise asyncio.CancelledError if fault == "dies" else synod.OutcomeUnknown("lost")

    async with (locator := Locator(cell, "shop")).shared():
        task = asyncio.create_task(EditTaker(locator, lambda: asyncio.sleep(0, True), apply).run())
        with pytest.raises(synod.OutcomeUnknown, match="not known whether the change was saved") as unknown:
            await submit_edit(cell, "shop", [edit("/items/a", {}, {"n": 1})], by="ann")
        task.cancel()
    assert "Nothing was changed" not in str(unknown.value)


@in_cell
@pytest.mark.parametrize("template", ["/users/{id}", "/{kind}/{id}"])
async def test_only_a_record_that_a_function_can_hold_is_borrowed(cell, options, monkeypatch, template):
    """A loan is a request to the key's owner, and an import would make one for each record."""
    library, borrowed, borrow = Library(), [], Borrower.borrow
    users = library.app.table("/users/{id}", User)
    monkeypatch.setattr(Borrower, "borrow", lambda self, key, *rest: borrowed.append(key) or borrow(self, key, *rest))

    @library.app.writes(key=template)
    async def touch(id: int, kind: str = "users") -> None: ...  # noqa: A002 -- the field's name

    async with library.app:
        await submit_edit(cell, "library", [edit("/loans/a/1", {}, None)], by="ann")
        await submit_edit(cell, "library", [edit("/loans/a/2", {}, {"notes": ["x"]})], by="ann")
        await submit_edit(cell, "library", [edit("/users/1", {}, {"email": "a"})], by="ann")
        assert (await library.loans.count(), await users.count()) == (1, 1)
    assert borrowed == ["/users/1"]
