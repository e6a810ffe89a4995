"""Whatever a transaction ends with, it rests on a state that has existed. `test_tables_simulated` has random histories."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import contextvars

import httpx
import pytest
from pydantic import BaseModel, model_validator

import synod
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, needing, options
from framework.tables.library_world import Library, Loan, Member, guard_all_queries, in_both, in_cell, library, rival
from synod.framework.state import StateMismatch
from synod.framework.state.commit import _committer
from synod.framework.tables._search import TableSearch

SPINS_MAX = 5000


async def is_torn(library, rival):
    """Read two credits that are always equal. In the first attempt, a rival changes both in between."""

    async def pay_both():
        for name in ("ann", "bob"):
            (await rival.members.get(name)).credit += 1

    ann = await library.members.get("ann")
    if not ann.credit:
        await rival.apart(pay_both)
    return ann.credit != (await library.members.get("bob")).credit


@pytest.fixture
async def pair(library):
    await library.put(Member(name="ann"), Member(name="bob"))


async def overdraw(library):
    (await library.members.get("ann")).credit = -1


async def overdraw_and_save(library):
    await overdraw(library)
    await synod.current_run().save()


async def read_a_misfit(library):
    raise StateMismatch("the record does not fit")


async def change_too_much(library):
    for book in range(10):
        await library.loans.put(Loan("ann", book, notes=["x" * 100_000]))


async def forget_an_await(library):
    library.members.delete("ann")


@in_both
@pytest.mark.filterwarnings("ignore:.*never awaited")
@pytest.mark.parametrize("mistake", [overdraw, overdraw_and_save, read_a_misfit, change_too_much, forget_an_await])
async def test_an_error_is_reported_only_if_its_reads_are_true(library, rival, pair, mistake):
    async def only_if_torn():
        if await is_torn(library, rival):
            await mistake(library)

    async def always():
        await is_torn(library, rival)
        await mistake(library)

    assert ((await library.request(only_if_torn, key="1")).status_code, library.runs) == (200, 2)
    assert ((await library.request(only_if_torn, key="1")).status_code, library.runs) == (200, 0)
    assert ((await library.request(always)).status_code, library.runs) == (500, 1)
    if mistake is not overdraw_and_save:
        await library.put(Member(name="ann"), Member(name="bob"))
        await library.transact(only_if_torn)
        with pytest.raises(synod.UserError):
            await library.transact(always)


@in_cell
async def test_an_attempt_that_fails_because_its_twin_has_committed_gets_the_stored_response(library, rival):
    await library.put(Member(name="ann", credit=1))

    async def spend():
        (await rival.members.get("ann")).credit -= 1

    async def spend_late():
        await asyncio.create_task(rival.request(spend, key="1"), context=contextvars.Context())
        (await library.members.get("ann")).credit -= 1

    assert (await library.request(spend_late, key="1")).status_code == 200
    assert await library.credits() == {"ann": 0}


class Share(BaseModel):
    name: str
    parts: int = 1

    @model_validator(mode="after")
    def divide(self):
        _ = 1 / self.parts
        return self


class Incomparable(int):
    """Makes the search for changes raise an exception that is not synod's own."""

    __hash__ = int.__hash__

    def __eq__(self, other):
        raise ArithmeticError


@in_cell
@pytest.mark.parametrize("ending", ["no response", "exception", "exception after the headers", "validator", "encoder"])
async def test_a_plain_application_runs_again_however_it_fails(options, ending):
    runs = []

    async def application(scope, _receive, send):
        if scope["type"] != "http":
            return
        runs.append(share := await shares.get("a"))
        start = {"type": "http.response.start", "status": 200, "headers": []}
        if len(runs) == 1:
            await asyncio.create_task(split(2), context=contextvars.Context())
            if ending == "no response":
                return
            if ending == "exception after the headers":
                await send(start)
            if ending == "validator":
                share.parts = 0
            elif ending == "encoder":
                share.parts = Incomparable(2)
            else:
                raise KeyError
        await send(start)
        await send({"type": "http.response.body", "body": b""})

    app = synod.Service("shares", application)
    shares = app.table("/shares/{name}", Share)

    @app.transaction
    async def split(parts: int):
        await shares.put(Share(name="a", parts=parts))

    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shares") as http:
        await split(1)
        assert ((await http.post("/")).status_code, len(runs)) == (200, 2)


READS = {
    "get": lambda members: members.get("ann"),
    "first": lambda members: members.first(name="ann"),
    "count": lambda members: members.count(credit=0),
}


@in_both
@pytest.mark.parametrize("read", READS)
async def test_a_loop_over_inconsistent_records_is_stopped(library, rival, pair, read):
    endless = []

    async def spin():
        for _ in range(SPINS_MAX if read == "get" else SPINS_MAX // 10):
            with contextlib.suppress(Exception):
                await READS[read](library.members)
        endless.append(read)

    async def handler():
        if await is_torn(library, rival):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(spin())

    assert ((await library.request(handler)).status_code, library.runs) == (200, 2)
    await library.put(Member(name="ann"), Member(name="bob"))
    await library.transact(handler)
    assert not endless


@in_cell
@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize("reaction", ["raise", "overdraw", "spin"])
async def test_keyed_and_sent_functions_follow_the_same_rule(options, reaction, is_atomic, caplog):
    library, runs = Library(state=True, atomic=is_atomic), []

    async def react():
        runs.append(reaction)
        if await is_torn(library, library):
            await overdraw(library)
            for _ in range(SPINS_MAX * (reaction == "spin")):
                await library.members.get("bob")
            if reaction != "overdraw":
                raise KeyError

    @library.app.writes(key="/desks/{desk}")
    async def keyed(desk: str) -> None:
        synod.state()["is_used"] = True
        await react()

    @library.app.transaction
    async def sent() -> None:
        await react()

    async def send():
        sent.send()

    async def deliver():
        await library.transact(send)
        await library.app.run_calls()

    async def request():
        assert (await library.request(lambda: keyed("1"))).status_code == 200

    async with library.app, library.http:
        for call in (lambda: keyed("1"), request, deliver):
            await library.put(Member(name="ann"), Member(name="bob"))
            runs.clear()
            await call()
            assert len(runs) == 2
    assert "KeyError" not in caplog.text


@in_cell
async def test_a_loop_over_the_stale_result_of_a_query_is_stopped(library, rival, pair):
    async def handler():
        await library.members.find()
        if library.runs == 1:
            await rival.put(Member(name="ann", credit=1))
        for _ in range(SPINS_MAX):
            if (await library.members.get("ann")).credit:
                return
        endless.append(library.runs)

    endless = []
    assert ((await library.request(handler)).status_code, endless) == (200, [])


@in_cell
async def test_an_attempt_that_was_stopped_cannot_commit_even_if_its_reads_are_true_again(library, rival, pair):
    async def handler():
        ann = await library.members.get("ann")
        if library.runs == 1:
            await rival.put(Member(name="ann", credit=1))
            with contextlib.suppress(BaseException):
                for _ in range(SPINS_MAX):
                    await library.members.get("ann")
            await rival.put(Member(name="ann"))
        ann.credit = 10 * library.runs

    await library.request(handler)
    assert (await library.credits())["ann"] == 20


@in_both
async def test_a_long_loop_over_true_records_runs_once_and_lets_others_run(library, rival, pair):
    async def handler():
        await library.members.count(name="ann")
        await rival.put(Member(name="bob", credit=1))
        for _ in range(SPINS_MAX):
            (await library.members.get("ann")).credit += 1
        asyncio.get_running_loop().call_soon(others.append, "ran")
        for _ in range(SPINS_MAX // 5):  # no check is due
            await library.members.get("ann")
        return [*others]

    others = []
    assert ((await library.request(handler)).json(), library.runs) == (["ran"], 1)
    assert await library.credits() == {"ann": SPINS_MAX, "bob": 1}


@pytest.fixture
def guarded():
    with pytest.MonkeyPatch.context() as patch:
        guard_all_queries(patch)
        yield


@in_both
async def test_a_record_that_moves_away_and_back_is_always_somewhere(library, rival, guarded, monkeypatch):
    """It is either a member or a loan. It is a member while the query runs, and also while that is repeated."""
    holds, runs = TableSearch.holds, []

    async def to_members():
        await rival.loans.delete("ann", 1)
        await rival.members.put(Member(name="ann"))

    async def to_loans():
        await rival.members.delete("ann")
        await rival.loans.put(Loan("ann", 1))

    async def move_back_afterward(search):
        monkeypatch.undo()
        result = await holds(search)
        await rival.apart(to_loans)
        return result

    async def is_somewhere():
        runs.append(member := await library.members.get("ann"))
        if len(runs) == 1:
            await rival.apart(to_members)
            monkeypatch.setattr(TableSearch, "holds", move_back_afterward)
        return bool(member or await library.loans.first(member="ann"))

    await rival.apart(to_loans)
    assert await library.transact(is_somewhere)


@pytest.mark.parametrize("options", [needing("postgres")], indirect=True)
async def test_one_query_in_postgresql_needs_no_quiet_moment_but_must_still_hold(
    library, rival, pair, guarded, monkeypatch
):
    holds, repeats, counts = TableSearch.holds, [], []

    async def write_meanwhile(search):
        repeats.append(search)
        await rival.put(Loan("bob", len(repeats)))
        return await holds(search)

    async def read():
        await library.members.get("ann")
        return await library.loans.count(member="ann")

    async def read_and_lose():
        counts.append(await read())
        await rival.put(Loan("ann", 1))

    with monkeypatch.context() as patch:
        patch.setattr(TableSearch, "holds", write_meanwhile)
        assert (await library.transact(read), len(repeats)) == (0, 1)
    await library.transact(read_and_lose)
    assert counts == [0, 1]


@in_cell
async def test_reads_that_would_not_fit_into_a_commit_can_be_checked(library, rival, pair, monkeypatch):
    async def read():
        await rival.put(Loan("bob", 1))
        monkeypatch.setattr(_committer, "COMMIT_BYTES_MAX", 100)
        return await library.loans.count(member="ann"), (await library.members.get("ann")).credit

    assert await library.transact(read) == (0, 0)
