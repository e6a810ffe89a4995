"""`synod state` changes keys safely beside an instance whose session has ended, and which the cell does not count."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import contextlib

import pytest

import synod
from _waiting import wait_until
from framework.state.state_databases import server, sql, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import Member, in_both, library
from synod.framework.state.admin import KeyChange, StateAdmin, change_keys
from synod.framework.state.bulk import PAGE_ROWS, Row
from synod.framework.state.models import EMPTY, encode
from synod.framework.state.postgres import Database, PostgresEdits

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("few_shards")]
in_postgres = pytest.mark.parametrize(
    "options", [pytest.param("postgres", marks=pytest.mark.requires("postgres"))], indirect=True
)
each_command = pytest.mark.parametrize("command", ["set", "import"])


def row(name, email=None, credit=0):
    return Row(key := f"/members/{name}", encode(key, Member(name=name, email=email, credit=credit).model_dump()))


class Operator:
    def __init__(self, synod_cell, instance, admin):
        self.synod_cell, self.instance, self.admin, self.warnings = synod_cell, instance, admin, []

    async def write(self, command, *rows):
        """Write while the instance is cut off from the cell, and has no session."""
        cell, session_id = self.instance.cell, self.instance.cell.session_id
        self.synod_cell.cut(cell, seconds=600)
        self.synod_cell.expire(cell)
        try:
            await self._write(command, rows)
        finally:
            self.synod_cell.cut(cell)
            await wait_until(lambda: cell.state == "connected" and cell.session_id != session_id, "a new session")

    async def _write(self, command, rows):
        admin = self.admin
        if command == "import":
            await admin.import_rows(rows, overwrite=True, warn=self.warnings.append)
        else:
            stored = await admin.rows(await admin.locate())
            changes = [KeyChange(key, await stored.get(key) or EMPTY, value) for key, value, _ in rows]
            await change_keys(admin, changes, "operator", self.warnings.append)


@pytest.fixture
async def operator(options, library, synod_cell):
    async with synod.connect() as cell:
        with contextlib.ExitStack() as stack:
            database = stack.enter_context(contextlib.closing(Database(options["state"]))) if options else None
            yield Operator(synod_cell, library.app, StateAdmin(cell, "library", database))


@pytest.fixture
def before_writes(monkeypatch):
    """Before each write of the command, the first entry of this list is removed, and awaited unless it is None."""
    steps, put = [], PostgresEdits.put

    async def delayed(self, *arguments):
        if steps and (step := steps.pop(0)):
            await step()
        await put(self, *arguments)

    monkeypatch.setattr(PostgresEdits, "put", delayed)
    return steps


@in_both
@each_command
async def test_a_transaction_sees_a_unique_value_that_was_written_after_its_search(library, operator, command):
    await library.put(Member(name="first", email="first"))
    pauses = [lambda: operator.write(command, row("bob", "same"))]

    async def join():
        await library.members.add(Member(name="ann", email="same"))
        if pauses:
            await pauses.pop()()

    with pytest.raises(synod.Taken):
        await library.transact(join)
    assert [member.name for member in await library.members.find(email="same")] == ["bob"]


@in_postgres
@each_command
async def test_a_unique_value_that_was_taken_after_the_check_is_not_written(library, operator, before_writes, command):
    before_writes.append(lambda: library.put(Member(name="ann", email="same")))
    with pytest.raises(synod.BadVersion, match=r"Nothing was changed\. That may be an instance"):
        await operator.write(command, row("bob", "same"))
    assert [member.name for member in await library.members.find()] == ["ann"]
    assert not (await operator.admin.locate()).unfinished


@in_postgres
@each_command
@pytest.mark.parametrize("change", ['value = \'{"name": "ann"}\'', "value = '{}', expires_at = 'epoch'"])
async def test_a_key_that_was_written_after_the_check_is_kept_even_without_guards(
    library, operator, before_writes, url, command, change
):
    await library.put(Member(name="ann"))
    sql(url, "DROP TABLE synod_state_guards CASCADE")
    before_writes.append(lambda: asyncio.to_thread(sql, url, f"UPDATE synod_state SET {change}"))
    with pytest.raises(synod.BadVersion):
        await operator.write(command, row("ann", credit=5))
    assert await library.members.count(credit=5) == 0


@in_postgres
@each_command
async def test_a_key_may_expire_during_the_command(library, operator, before_writes, url, command):
    await library.put(Member(name="ann"), Member(name="bob"))
    await library.transact(lambda: library.members.delete("bob"))
    before_writes.append(lambda: asyncio.to_thread(sql, url, "UPDATE synod_state SET expires_at = now()"))
    await operator.write(command, row("ann", credit=5), row("bob", credit=6))
    assert await library.credits() == {"ann": 5, "bob": 6}


@in_postgres
@each_command
async def test_a_later_batch_stops_only_for_the_writes_of_others(library, operator, before_writes, command):
    before_writes += [None, None, lambda: library.put(Member(name="ann", email="same"))]
    rows = [*(row(f"m{number}") for number in range(2 * PAGE_ROWS)), row("bob", "same")]
    with pytest.raises(synod.BadVersion, match=f"Before that, {2 * PAGE_ROWS} of"):
        await operator.write(command, *rows)
    assert await library.members.count(email="same") == 1


@in_postgres
async def test_a_role_without_access_to_the_guards_writes_with_a_warning(library, operator, url):
    sql(url, "CREATE ROLE plain LOGIN; GRANT USAGE ON SCHEMA public TO plain")
    sql(url, "GRANT ALL ON synod_state, synod_state_names TO plain")
    with contextlib.closing(Database(url.replace("user=postgres", "user=plain"))) as database:
        operator.admin = StateAdmin(operator.admin.locator.cell, "library", database)
        await operator.write("set", row("ann"))
    assert "privileges on synod_state_guards" in operator.warnings[0]
    assert await library.credits() == {"ann": 0}
