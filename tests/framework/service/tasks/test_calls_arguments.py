"""A wrong argument fails the write that sends it, instead of leaving a call that fails forever."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from http import HTTPStatus
from typing import Literal

import pydantic
import pytest

from framework.service.tasks.calls_world import World
from framework.state.state_stores import few_shards
from synod.service import CallFailed

pytestmark = pytest.mark.usefixtures("synod_cell")


@dataclass
class Bid:
    cents: int


class Lot(pydantic.BaseModel):
    name: str


def sending(kind, *arguments, default=...):
    """Return a world in which `count("a")` sends a function with this annotation, and a list of what arrives."""
    world, received = World(), []

    @world.app.writes(key="/k/{k}")
    async def credit(k: str, value: kind = default):
        received.append(value)

    async def send():
        credit.send(*arguments)

    world.hooks["a"] = send
    return world, received


@pytest.mark.parametrize(
    ("kind", "key", "value"),
    [
        (int, None, 5),
        (int, 5, "swapped"),
        (str, "b", None),
        (Decimal, "b", 1.5),
        (datetime | None, "b", "2027-01-01"),
        (Bid, "b", {"cents": 5}),
        (Lot, "b", {"name": "vase"}),
    ],
)
async def test_a_wrong_argument_saves_nothing(kind, key, value):
    world, received = sending(kind, key, value)
    async with world.running():
        with pytest.raises(CallFailed, match="credit was not sent: the argument"):
            await world.count("a")
        assert (await world.applied("a"), await world.pending(), received) == (0, [], [])


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (float, 5),
        (Decimal, 5),
        (str, None),
        (Bid | None, Bid(5)),
        (Bid | Literal["pass"], "pass"),
        (HTTPStatus, HTTPStatus.OK),
        (pydantic.EmailStr, "a@example.com"),
        ("Unresolved", [1]),
    ],
)
async def test_a_usable_argument_arrives(kind, value):
    world, received = sending(kind, 5, value, default=None)
    async with world.running():
        await world.count("a")
        await world.app.run_calls()
    assert received == [value]


async def test_a_delay_may_be_a_timedelta():
    world = World()

    async def send():
        world.count.send_after(timedelta(days=1), "b")

    world.hooks["a"] = send
    async with world.running():
        await world.count("a")
        assert [await world.app.run_calls(within_s) for within_s in (80_000, 86_400)] == [0, 1]
