"""The service of `_service_growth`, for `synod run`. A file in the working directory selects its second release."""

from pathlib import Path
from typing import Final

from fastapi import FastAPI

import synod

NAME: Final = "shop"
SECOND_RELEASE: Final = "second-release"
LARGE_BYTES: Final = 4_000
"""The size of a state under steady load, so that two minutes of writes fill the log several times."""


def create() -> synod.Service:
    """Return a counter. The second release adds an unrelated route with a typed key."""
    api, keys = FastAPI(), ["/items/{sku}"]

    @api.post("/items/{sku}/add")
    async def add() -> dict[str, int]:
        item = synod.state()
        item["count"] = item.get("count", 0) + 1
        return {"count": item["count"]}

    @api.post("/items/{sku}/large")
    async def add_large() -> dict[str, int]:
        synod.state()["padding"] = "x" * LARGE_BYTES
        return await add()

    if Path(SECOND_RELEASE).exists():
        keys.append("/coupons/{number}")

        @api.post("/coupons/{number}")
        async def redeem(number: int) -> None:
            synod.state()["number"] = number

    return synod.Service(NAME, api, key=keys, state=True)
