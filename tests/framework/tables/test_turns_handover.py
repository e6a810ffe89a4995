"""What makes a turn cheap must not make it useless: claims are followed by events, keys are read once, and the release is early."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
from contextvars import Context

import pytest

import synod
from _waiting import wait_until
from framework.state.state_stores import few_shards, in_znodes, options, zookeeper
from framework.tables.library_world import Library, Loan, Member, in_cell, library, rival
from synod.client import Cell
from synod.framework.service.tasks import _outbox
from synod.framework.state.cell import CellCommits
from synod.framework.tables.contention import _contention, _turns

TURNS = "/state/library/turns"


@pytest.fixture(autouse=True)
def _no_deadlines(monkeypatch):
    """On a busy machine, claims and popularity would end by themselves, and every handler would be slow."""
    monkeypatch.setattr(_turns, "CLAIM_S", 90.0)
    monkeypatch.setattr(_contention, "_POPULAR_S", 600.0)
    monkeypatch.setattr(_contention, "_SLOW_S", 600.0)


async def popularity_of(library):
    return (await (await library.members._catalog.engine()).context()).popularity


async def add_popular(library, *names):
    """Add members, who then share their turns in this instance."""
    await library.put(*(Member(name=name) for name in names))
    popularity, keys = await popularity_of(library), [f"/members/{name}" for name in names]
    for key in keys * _contention._POPULAR_LOSSES:
        popularity.note_loss(key, keys, 0.0)


async def publish_claim(cell, key):
    name = f"{TURNS}/other-90000-{_turns.key_item(key)}-"
    return await cell.create(name, ephemeral=True, sequential=True, makepath=True)


# -- following claims -----------------------------------------------------------------------------------


@in_znodes
async def test_an_instance_sees_claims_and_the_signals_of_scripts(options, monkeypatch):
    """Before ZooKeeper 3.9, a second watch on one path replaces the first."""
    monkeypatch.setattr(_outbox, "SCAN_S", 3600.0)
    script = Library(**options)

    async with (library := Library(**options)).app, script.app.connect(), synod.connect(options.get("cell")) as cell:
        turns = (await popularity_of(library)).turns
        for name in ("ann", "bob"):

            async def send(name=name):
                script.mail.send(name)

            await script.transact(send)
            await wait_until(lambda name=name: name in library.mails, "the script's task")
            path = await publish_claim(cell, "/members/ann")
            await wait_until(lambda: turns.is_reserved("/members/ann"), "the claim")
            await cell.delete(path)
            await wait_until(lambda: not turns.is_reserved("/members/ann"), "the end of the claim")


async def test_changes_that_follow_the_first_listing_are_not_overtaken_by_it(synod_cell, monkeypatch):
    children_stat = Cell.children_stat

    async def late_listing(cell, path):
        listing = await children_stat(cell, path)
        await cell.delete(ended)
        await cell.create(f"{TURNS}/new-90000-{_turns.key_item('/new')}-", sequential=True)
        return listing

    async with synod.connect() as cell:
        ended = await publish_claim(cell, "/ended")
        await cell.create(f"{TURNS}/old-90000-{_turns.key_item('/old')}-", sequential=True)
        monkeypatch.setattr(Cell, "children_stat", late_listing)
        with contextlib.closing(_turns.Turns(cell, TURNS)) as turns:
            await wait_until(lambda: turns.is_reserved("/old"), "the listing")
            assert (turns.is_reserved("/ended"), turns.is_reserved("/new")) == (False, True)


# -- reading once ---------------------------------------------------------------------------------------


@in_cell
async def test_a_turn_reads_its_keys_once_and_commits_one_group(library, monkeypatch):
    monkeypatch.setattr("synod.framework.state.commit._committer._HOLD_S", 600.0)
    await add_popular(library, "ann", "bob", "cy")
    reads, groups, read, write = [], [], CellCommits.read, CellCommits.write
    monkeypatch.setattr(CellCommits, "read", lambda self, keys, **kw: reads.append([*keys]) or read(self, keys, **kw))
    monkeypatch.setattr(CellCommits, "write", lambda self, plan: groups.append(plan) or write(self, plan))

    def pay(name):
        async def handler():
            (await library.members.get(name)).credit += 1

        return library.apart(handler)

    await asyncio.gather(*map(pay, ["ann", "bob", "ann", "cy"]))
    assert (reads, len(groups)) == ([["/members/ann", "/members/bob", "/members/cy"]], 1)
    assert await library.credits() == {"ann": 2, "bob": 1, "cy": 1}


@in_cell
async def test_reads_in_several_tasks_all_wait_for_the_turn(library, rival):
    await add_popular(library, "ann", "bob")
    popularity = await popularity_of(rival)
    for _ in range(_contention._POPULAR_LOSSES):
        popularity.note_loss("/members/bob", [], 0.0)
    requests = []

    async def handler():
        for member in await asyncio.gather(library.members.get("ann"), library.members.get("bob")):
            member.credit += 1

    async def earlier_turn():
        (await rival.members.get("bob")).credit += 1
        requests.append(asyncio.create_task(library.request(handler), context=Context()))
        await wait_until(lambda: popularity.turns.is_reserved("/members/ann"), "the later claim")

    await rival.transact(earlier_turn)
    assert ((await requests[0]).status_code, library.runs) == (200, 1)
    assert await library.credits() == {"ann": 1, "bob": 2}


@in_cell
async def test_a_state_that_a_turn_has_kept_is_checked_and_forgotten_after_a_loss(library, rival, monkeypatch):
    await add_popular(library, "ann", "bob")
    monkeypatch.setattr(_turns.Turns, "give_way", lambda *_: asyncio.sleep(0))  # as for a commit that is in flight

    async def handler():
        ann = await library.members.get("ann")
        await library.loans.count(shelf="a")  # so the turn lasts until the outcome, and the next attempt stays in it
        if library.runs == 1:
            await rival.put(Member(name="bob", credit=5))
        ann.credit = (await library.members.get("bob")).credit

    assert ((await library.request(handler)).status_code, library.runs) == (200, 2)
    assert await library.credits() == {"ann": 5, "bob": 5}


@in_cell
@pytest.mark.parametrize("amount", [0, 1], ids=["only read", "changed"])
async def test_a_save_ends_the_turn_and_what_it_has_read(library, rival, amount):
    await add_popular(library, "ann", "bob")
    turns = (await popularity_of(library)).turns

    async def handler():
        (await library.members.get("ann")).credit += amount
        await synod.current_run().save()
        assert not turns.is_reserved("/members/bob")
        await rival.put(Member(name="bob", credit=5))
        (await library.members.get("bob")).credit += 1

    assert ((await library.request(handler)).status_code, library.runs) == (200, 1)
    assert await library.credits() == {"ann": amount, "bob": 6}


# -- the release ----------------------------------------------------------------------------------------


@in_cell
@pytest.mark.parametrize("kind", ["quick", "slow", "has lost", "has saved", "has a query"])
async def test_only_a_quick_first_attempt_releases_its_claim_before_the_outcome(library, rival, monkeypatch, kind):
    """Even then the release follows the commit, which here has to wait for other requests first."""
    await add_popular(library, "ann")
    await library.put(Loan("ann", 1))
    turns, write, seen = (await popularity_of(library)).turns, CellCommits.write, []
    if kind == "slow":
        monkeypatch.setattr(_contention, "_SLOW_S", 0.0)
    monkeypatch.setattr(_turns.Turns, "give_way", lambda *_: asyncio.sleep(0))

    async def late_write(backend, plan):
        await library.app.cell.sync()
        seen.append(turns.is_reserved("/members/ann"))
        await write(backend, plan)
        seen.append(turns.is_reserved("/members/ann"))

    async def handler():
        if kind == "has saved":
            await library.members.put(Member(name="bob"))
            await synod.current_run().save()
        ann = await library.members.get("ann")
        ann.credit += await library.loans.count(shelf="a") if kind == "has a query" else 1
        if kind == "has lost" and library.runs == 1:
            await rival.put(Member(name="ann", credit=5))
        else:
            monkeypatch.setattr(CellCommits, "write", late_write)

    assert (await library.request(handler)).status_code == 200
    assert seen == [True, kind != "quick"]


# -- what makes a key popular ---------------------------------------------------------------------------


@in_cell
async def test_a_lost_query_counts_against_the_records_that_the_loser_updates(library, rival, monkeypatch):
    monkeypatch.setattr(_contention, "_POPULAR_LOSSES", 1)
    await library.put(Member(name="ann"), Member(name="bob"))

    async def handler():
        await library.members.get("bob")
        (await library.members.get("ann")).credit = await library.loans.count(shelf="a") + 1
        await library.members.put(Member(name="new"))
        if library.runs == 1:
            await rival.put(Loan("bob", 1))

    assert ((await library.request(handler)).status_code, library.runs) == (200, 2)
    popularity = await popularity_of(library)
    assert [name for name in ("ann", "bob", "new") if popularity.of(f"/members/{name}")] == ["ann"]


@in_cell
async def test_one_loss_is_enough_for_a_key_that_others_take_turns_for(library):
    popularity = await popularity_of(library)
    await publish_claim(library.app.cell, "/members/ann")
    await wait_until(lambda: popularity.turns.is_reserved("/members/ann"), "the claim")
    for key in ("/members/ann", "/members/bob"):
        popularity.note_loss(key, [key], 0.0)
    assert (bool(popularity.of("/members/ann")), bool(popularity.of("/members/bob"))) == (True, False)


@in_cell
@pytest.mark.parametrize(("pause_s", "is_remembered"), [(30, True), (90, False)])
async def test_one_loss_is_enough_for_a_group_that_was_recently_popular(library, monkeypatch, pause_s, is_remembered):
    await add_popular(library, "ann", "bob")
    popularity = await popularity_of(library)
    later = popularity.now() + _contention._POPULAR_S + pause_s
    monkeypatch.setattr(popularity, "now", lambda: later)
    assert not popularity.of("/members/bob")
    popularity.note_loss("/members/ann", [], 0.0)
    assert bool(popularity.of("/members/bob")) == is_remembered
