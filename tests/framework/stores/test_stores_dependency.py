"""A `synod.fenced` block in a FastAPI dependency, which by default ends after the response was sent."""

import contextlib
import sqlite3
from collections.abc import AsyncIterator
from typing import Literal

import httpx2
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI

import synod
from synod.framework.stores import _log


@pytest.mark.parametrize(("scope", "is_reported"), [("request", True), ("function", False)])
async def test_a_response_before_the_commit_is_reported(
    sqlite: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    scope: Literal["request", "function"],
    is_reported: bool,
) -> None:
    """The commit could still fail. A background task's block, which begins after the response, is no mistake."""
    monkeypatch.setenv("SYNOD_CELL", "local")
    monkeypatch.setattr(_log, "_QUIET_S", 0)
    api = FastAPI()

    async def block() -> AsyncIterator[None]:
        with contextlib.closing(sqlite3.connect(sqlite)) as connection, synod.fenced(connection):
            yield

    async def audit() -> None:
        with contextlib.closing(sqlite3.connect(":memory:")) as connection, synod.fenced(connection):
            pass

    @api.post("/items/{sku}", dependencies=[Depends(block, scope=scope)])
    async def add(sku: str, tasks: BackgroundTasks) -> str:
        tasks.add_task(audit)
        return sku

    app = synod.Service("shop", api, key="/items/{sku}", fenced=True)
    async with app, httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as client:
        assert (await client.post("http://shop/items/a")).status_code == 200
    assert caplog.text.count("the response was sent before") == is_reported
