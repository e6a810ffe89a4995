"""A key that can be written can be read, and cannot forge a log line."""

import contextlib
import enum
import logging
from dataclasses import dataclass
from datetime import date

import pytest

import synod

pytestmark = pytest.mark.usefixtures("synod_cell")


class Plan(enum.Enum):
    PAID = "paid"


@pytest.mark.parametrize(
    "template", ["/w/{plan}/{day}/{user}", "/w/{user}/{plan}/{day}", "/w/{plan}/{day}/{user:path}"]
)
async def test_a_function_builds_the_key_that_it_writes(template):
    app = synod.Service("bank", state=True, atomic=False, session_timeout_ms=20_000)

    @app.writes(key=template)
    async def credit(user: str, plan: Plan, day: date, cents: int):
        synod.state()["cents"] = cents

    async with app:
        for cents, user in enumerate(
            ["ab", "ab/cd==", "ab/", "/ab", "a//b", "a b?#%41", "{user}", "..", "é\\1", "a\tb"]
        ):
            arguments = {"user": user, "plan": Plan.PAID, "day": date(2026, 1, 2)}
            await credit(**arguments, cents=cents)
            key, state = credit.key_for(**arguments), {"cents": cents}
            assert (key, state) in [pair async for pair in app.states(key)]
            assert await app.state_of(key) == await anext(app.watch(key)) == state
        with pytest.raises(synod.UserError, match="exactly the parameters"):
            credit.key_for(user="ab")
        with pytest.raises(synod.UserError, match=r"%2F.*key_for"):
            await app.state_of("/x/ab/cd")


async def test_a_traceback_has_no_raw_key_whoever_logs_it(caplog):
    app = synod.Service("shop", state=True, atomic=False, session_timeout_ms=20_000)

    @dataclass
    class Item:
        stock: int

    @app.writes(key="/items/{sku}")
    async def count(sku: str):
        return synod.state(Item).stock

    sku = "a\nforged\x1b[31m"
    async with app:
        with contextlib.suppress(synod.SynodError):
            await count(sku)
    own = ValueError("two\nlines")
    own.__cause__ = synod.NotApplied(sku)
    logging.getLogger("shop").error("failed: %s", synod.UserError(sku), exc_info=ExceptionGroup("tasks", [own]))
    assert caplog.text.count("forged") == caplog.text.count(r"a\nforged\x1b") >= 3
    assert str(own) == "two\nlines"
