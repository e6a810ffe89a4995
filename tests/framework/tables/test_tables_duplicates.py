"""A new `unique=` reports the duplicates that are already stored, and they stay usable."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import fastapi
import pytest
from pydantic import BaseModel

import synod
from _waiting import wait_until
from framework.state.state_databases import server, url
from framework.state.state_stores import few_shards, options
from framework.tables.library_world import accept, in_both, in_cell
from synod.framework.state.queries import _selection_sql
from synod.framework.tables import _duplicates


class User(BaseModel):
    name: str
    email: str | None = None
    logins: int = 0


def release(options, model=User, **table):
    app = synod.Service("club", fastapi.FastAPI(), **options)

    @app.transaction
    async def put(*records):
        for record in records:
            await users.put(record)

    users = app.table("/users/{name}", model, **table)
    return app, users, put


@in_both
@pytest.mark.parametrize("ttl_s", [None, 3600])
async def test_existing_duplicates_are_reported_and_can_be_changed_and_repaired(options, ttl_s, caplog, monkeypatch):
    class Older(User):
        email: str | list[str] | None = None

    monkeypatch.setattr(_selection_sql, "_VALUES_PER_PAGE", 2)
    app, users, put = release(options, Older, ttl_s=ttl_s)
    async with app:
        emails = [None, None, "a", "b", "c", "z", "z", ["odd"]]
        await put(*(Older(name=f"u{number}", email=email) for number, email in enumerate(emails)))
    await accept(release(options)[0])
    app, users, put = release(options, unique=["email"], ttl_s=ttl_s)
    async with app:
        await wait_until(lambda: "as unique" in caplog.text, "the warning")
        assert "/users/{name} declares email as unique" in caplog.text
        assert "such as /users/u5 and /users/u6. " in caplog.text
        await put(User(name="u5", email="z", logins=1), User(name="u6", email="z", logins=1))
        assert await users.count(email="z", logins=1) == 2
        with pytest.raises(synod.Taken):
            await put(User(name="new", email="z"))
        assert await users.migrate(lambda data: data.update(email=data["name"])) == 8


@in_cell
async def test_a_start_searches_only_if_a_release_without_the_declaration_may_have_written(options, monkeypatch):
    searches, ended = [], []
    duplicates, search = _duplicates.duplicates, _duplicates._search

    async def noted_search(*arguments):
        ended.append(await search(*arguments))

    monkeypatch.setattr(_duplicates, "duplicates", lambda *given: searches.append(given) or duplicates(*given))
    monkeypatch.setattr(_duplicates, "_search", noted_search)

    async def searches_of_a_start():
        searches.clear()
        ended.clear()
        async with release(options, unique=["email"])[0]:
            await wait_until(lambda: ended, "the check")
        return len(searches)

    assert [await searches_of_a_start() for _ in range(2)] == [1, 0]
    ended.clear()
    async with release(options)[0]:
        await wait_until(lambda: ended, "the check")
        assert await searches_of_a_start() == 1
    assert [await searches_of_a_start() for _ in range(2)] == [1, 0]
