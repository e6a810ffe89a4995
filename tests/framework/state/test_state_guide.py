"""The examples in the guide to state run when they are pasted, and respond as its terminal sessions show."""

import asyncio
import re
import shlex
import sys
from types import ModuleType

import pytest
from starlette.testclient import TestClient

from _docs import example, page, rows
from synod.framework.service.asgi import _problems

GUIDE = page("guide/state")


@pytest.fixture
def shop(synod_cell, monkeypatch):
    monkeypatch.setitem(sys.modules, "shop", module := ModuleType("shop"))
    for name in ("state-shop", "state-save", "state-others", "state-types"):
        exec(example(GUIDE, name), vars(module))
    return module


def test_the_requests_get_the_responses_that_are_shown(shop):
    shown = re.findall(r"^\$ curl (.*)\n(.*)$", GUIDE + page("guide/idempotency"), flags=re.MULTILINE)
    with TestClient(shop.app) as client:
        for command, output in shown:
            *options, url = shlex.split(command)
            headers = dict(option.split(": ") for option in options if ": " in option)
            assert client.request("POST" if "POST" in options else "GET", url, headers=headers).text == output
        assert client.post("/items/sku-17/unlock?code=1").status_code == 403
        assert client.get("/items/sku-17").json() == {"stock": 7, "failures": 1}
        assert client.get("/stock").json() == {"/items/sku-17": 7}
        client.put("/items/sku-17/price?price=1.10")
        assert client.get("/items/sku-17").json() == {"stock": 7, "failures": 1, "price": "1.10"}
        asyncio.run(shop.discontinue("sku-17"))
        assert client.get("/stock").json() == {}


def test_each_status_that_state_causes_is_listed():
    known = set(re.findall(r"^    (\d{3}) .* state\b", _problems.__doc__, flags=re.MULTILINE))
    assert {row[0] for row in rows(GUIDE, "state-problems")} == known
