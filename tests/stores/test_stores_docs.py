"""docs/guide/stores.md: `tests/test_docs.py` runs the examples; here is the one that needs a request."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from synod.shards import Run

TEXT = (Path(__file__).parents[2] / "docs" / "guide" / "stores.md").read_text()


async def test_the_handler_of_a_service_needs_no_lock(tmp_path: Path) -> None:
    """A repeat of the request gets the same answer, and the stock is reduced once."""
    [handler] = re.findall(r"```python\n(import sqlalchemy.*?)```", TEXT, flags=re.DOTALL)
    names: dict[str, Any] = {}
    exec(handler, names)
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")
    async with engine.begin() as connection:
        await connection.execute(sa.text("CREATE TABLE items (sku TEXT PRIMARY KEY, stock INTEGER)"))
        await connection.execute(sa.text("INSERT INTO items VALUES ('a', 5)"))
    for _ in range(2):
        with Run("/items/a", 5, lambda: 1.0, idempotency_key="1").as_current():
            assert await names["reserve"](engine, "a", 2) == {"stock": 3}
    await engine.dispose()
