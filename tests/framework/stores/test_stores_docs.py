"""The application of docs/guide/idempotency.md serves requests. `tests/docs` runs the other examples."""

from __future__ import annotations

import runpy
from pathlib import Path

import httpx2
import pytest
import sqlalchemy as sa

from _docs import example, page

TEXT = page("guide/idempotency")


async def test_the_application_creates_and_pays_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A retry gets the first response, although the login has used the session, and nothing is logged as a mistake."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SYNOD_CELL", "local")
    (tmp_path / "shop.py").write_text(example(TEXT, "shop"))
    shop = runpy.run_path("shop.py")
    async with shop["engine"].begin() as connection:
        await connection.run_sync(shop["Base"].metadata.create_all)
        await connection.execute(sa.text("INSERT INTO users VALUES ('ada')"))
    requests = [("/orders", "1")] * 2 + [("/orders", "2")] + [("/orders/1/payments?amount=5", "3")] * 2
    async with shop["app"] as app, httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as client:
        responses = [
            await client.post(f"http://shop{path}", headers={"X-User": "ada", "Idempotency-Key": key})
            for path, key in requests
        ]
    await shop["engine"].dispose()
    assert [tuple(response.json().values()) for response in responses] == [(1, 0), (1, 0), (2, 0), (1, 5), (1, 5)]
    assert f"`{responses[-1].text}`" in TEXT
    assert [record.message for record in caplog.records if record.name == "synod.stores"] == []
