"""Tables on Apache ZooKeeper, below a chroot, behind PgBouncer, and with limited rights."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio

import pytest

import synod
from _peers import JVM, ZooKeeper
from _waiting import wait_until
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards, needing, options, zookeeper
from framework.tables.library_world import Library, Loan, Member


async def lend_to_one(options):
    """A script precedes the instances, which then race for a unique value, a query's result and a popular record."""
    script, one, other = (Library(**options) for _ in range(3))

    async def seed():
        await script.members.add(Member(name="ann"))
        script.mail.send("ann")

    async def claim(library, number):
        async def handler():
            (await library.members.get("ann")).credit += 1
            if not await library.loans.count():
                await library.loans.add(Loan("ann", number))
            await library.members.add(Member(name=f"m{number}", email=f"{number % 4}@example.com"))

        return (await library.request(handler, key=f"claim-{number}")).status_code

    async with script.app.connect():
        assert await script.members.find() == []
        await script.transact(seed)
        async with one.app, other.app, one.http, other.http:
            statuses = await asyncio.gather(*(claim((one, other)[number % 2], number) for number in range(8)))
            assert sorted(statuses) == [200] * 4 + [409] * 4
            await wait_until(lambda: "ann" in one.mails + other.mails, "the script's task")
        assert (await script.members.count(), await script.loans.count(), (await script.credits())["ann"]) == (5, 1, 4)


@pytest.mark.parametrize("options", [needing("zookeeper"), needing("pgbouncer", "postgres")], indirect=True)
async def test_transactions_are_serializable(options):
    await lend_to_one(options)


async def test_transactions_stay_below_a_chroot(synod_cell):
    cell = synod_cell.connect_blocking()
    before = cell.children("/")
    await lend_to_one({"cell": f"{synod_cell.hosts}/apps"})
    assert {*cell.children("/")} == {*before, "apps"}


def with_sessions(hosts):
    library = Library(cell=hosts)
    library.sessions = library.app.table("/sessions/{name}", Member, ttl_s=3600)
    return library


@pytest.mark.slow
@pytest.mark.requires("zookeeper")
async def test_a_lifetime_on_zookeeper_needs_extended_types(zookeeper, tmp_path):
    library = with_sessions(zookeeper)
    with pytest.raises(synod.UserError, match="extendedTypesEnabled=true"):
        await library.app.start()
    async with library.app.connect():
        with pytest.raises(synod.UserError, match="extendedTypesEnabled=true"):
            await library.transact(lambda: library.sessions.add(Member(name="a")))

    with ZooKeeper(tmp_path, 1, tick_ms=1_000, jvm=(*JVM, "-Dzookeeper.extendedTypesEnabled=true")) as extended:
        async with (library := with_sessions(extended.hosts)).app:
            for _ in range(2):
                await library.transact(lambda: library.sessions.put(Member(name="a")))
            assert await library.sessions.find() == [Member(name="a")]
            assert await library.transact(lambda: library.sessions.delete("a"))


@pytest.mark.slow
@pytest.mark.requires("postgres")
async def test_a_role_that_cannot_create_tables_is_told_the_cure(synod_cell, url):
    async with Library(state=url).app:
        pass
    grant = "GRANT ALL ON ALL TABLES IN SCHEMA public TO plain"
    sql(
        url,
        f"DROP TABLE synod_state_guards CASCADE; CREATE ROLE plain LOGIN; GRANT USAGE ON SCHEMA public TO plain; {grant}",
    )
    plain = {"state": url.replace("user=postgres", "user=plain")}
    with pytest.raises(synod.UserError, match="Have an administrator run") as refusal:
        await Library(**plain).app.start()
    sql(url, f"{str(refusal.value).split('`')[-2]}; {grant}")
    await lend_to_one(plain)
