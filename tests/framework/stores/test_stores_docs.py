"""The application of docs/guide/database-writes.md serves requests. `tests/docs` runs the other examples."""

import runpy
from pathlib import Path

import httpx2
import pytest
import sqlalchemy as sa

from _docs import example, page

TEXT = page("guide/database-writes")


async def test_the_application_pays_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A retry gets the first response, and nothing is logged as a mistake."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SYNOD_CELL", "local")
    (tmp_path / "store.py").write_text(example(TEXT, "fenced-store"))
    store = runpy.run_path("store.py")
    async with store["engine"].begin() as connection:
        await connection.run_sync(store["Base"].metadata.create_all)
        await connection.execute(sa.text("INSERT INTO orders VALUES (1, 0)"))
    async with store["app"] as app, httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as client:
        responses = [
            await client.post("http://store/orders/1/payments?amount=5", headers={"Idempotency-Key": key})
            for key in ("one", "one", "two")
        ]
    await store["engine"].dispose()
    assert [response.json()["paid"] for response in responses] == [5, 5, 10]
    assert f"`{responses[0].text}`" in TEXT
    assert [record.message for record in caplog.records if record.name == "synod.stores"] == []
