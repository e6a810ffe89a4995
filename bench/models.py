"""The CPU time of a write to a model with 200 entries: `python -m bench.models`, with pydantic installed.

A write goes from the stored bytes to the new bytes, without a cell or HTTP. It uses `synod.state(Model)`, or the dict
with `model_validate` and `model_dump`. Those two calls are also measured alone, without JSON text.
"""

import asyncio
import enum
import json
import time
from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final, cast
from uuid import UUID

from pydantic import BaseModel

import synod
from synod.framework.state.saves import saves_of

ENTRIES: Final = 200
ROUNDS: Final = 100


class _Status(enum.Enum):
    OPEN = "open"


class _Seller(BaseModel):
    name: str = "seller"


class _Entry(BaseModel):
    title: str = "lamp"
    ends_at: datetime = datetime(2030, 1, 2, tzinfo=UTC)


class _RichEntry(_Entry):
    price: Decimal = Decimal("1.50")
    status: _Status = _Status.OPEN
    seller: _Seller | None = _Seller()


class _Listing(BaseModel):
    version: int = 0
    entries: dict[UUID, _Entry] = {}


class _RichListing(BaseModel):
    version: int = 0
    entries: dict[UUID, _RichEntry] = {}


class _Key:
    """A key that is stored in memory."""

    state = b"{}"

    async def save(self, state: bytes, _response: object) -> None:
        self.state = state

    async def write(self, handler: Callable[[], object]) -> float:
        """Make the calls that a service makes for a write, and return their CPU seconds."""
        began = time.process_time()
        state = saves_of("/listing", cast("Any", self))
        with state:
            handler()
            await state.save()
        assert not state.has_changes
        return time.process_time() - began


async def _measure(model: type[_Listing | _RichListing]) -> dict[str, float]:
    def typed() -> None:
        listing: Any = synod.state(model)
        listing.version += 1

    def with_dict() -> None:
        listing = model.model_validate(synod.state())
        listing.version += 1
        synod.state().update(listing.model_dump(mode="json"))

    def alone() -> float:
        began = time.process_time()
        model.model_validate(data).model_dump(mode="json")
        return time.process_time() - began

    first, second = _Key(), _Key()
    full = model.model_validate({"entries": {UUID(int=number): {} for number in range(ENTRIES)}})
    await first.write(lambda: synod.set_state(full))
    second.state, data = first.state, json.loads(first.state)
    rounds = [(await first.write(typed), await second.write(with_dict), alone()) for _ in range(ROUNDS)]
    typed_us, dict_us, alone_us = (round(1e6 * min(times)) for times in zip(*rounds, strict=True))
    return {"typed_us": typed_us, "dict_us": dict_us, "pydantic_us": alone_us, "ratio": round(typed_us / dict_us, 2)}


def main() -> None:
    """Measure, and print the fastest round of each way."""
    for name, model in ("plain", _Listing), ("rich", _RichListing):
        print(json.dumps({"model": name, **asyncio.run(_measure(model))}))


if __name__ == "__main__":
    main()
