"""Retries, models, stores and WSGI applications work together."""

# ruff: noqa: F401, F811 -- imported fixtures

import subprocess
import sys
from dataclasses import dataclass
from decimal import Decimal

import pytest
from a2wsgi import WSGIMiddleware
from fastapi import FastAPI
from flask import Flask

import synod
from _cells import clean_environment
from framework.state.state_databases import server, url
from framework.state.state_world import accept_generated_keys, once, serving

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("synod_cell")]


@dataclass
class Wallet:
    balance: Decimal = Decimal(10)


@pytest.mark.requires("postgres")
@pytest.mark.parametrize("key", ["one", "synod-retry-1"])
@pytest.mark.parametrize("refunds", [False, True])
async def test_a_retry_with_models_in_postgresql(url, key, refunds, monkeypatch):
    accept_generated_keys(monkeypatch)
    api, failures = FastAPI(), [ValueError()]
    app = synod.Service("shop", api, key="/orders/{order}", state=url, atomic=False)

    @app.writes(key="/wallets/{user}")
    async def add(user: str, amount: Decimal) -> Wallet:
        synod.state(Wallet).balance += amount
        return synod.state(Wallet)

    @api.post("/orders/{order}")
    async def pay():
        wallet = await add("ann", Decimal("-1.5"))
        if failures:
            if refunds:
                await add("ann", Decimal("1.5"))
            raise failures.pop()
        return wallet.balance

    async with serving(app, raise_app_exceptions=False) as client:
        statuses = [(await client.post("/orders/1", headers=once(key))).status_code for _ in range(2)]
        assert statuses == [500, 409 if refunds else 200]
        assert await app.state_of("/wallets/ann", Wallet) == Wallet(Decimal("10" if refunds else "8.5"))


async def test_removing_an_adapter_does_not_hide_stored_keys():
    flask = Flask(__name__)

    @flask.post("/items/<int:sku>")
    def add(sku):
        synod.state()["count"] = 1
        return synod.current_run().key

    async with serving(synod.Service("shop", WSGIMiddleware(flask), key="/items/{sku}", state=True)) as client:
        assert (await client.post("/items/07")).text == "/items/07"
    with pytest.raises(synod.UserError, match="hide stored keys such as '/items/07'"):
        await synod.Service("shop", flask, key="/items/{sku}", state=True).start()


DJANGO = """
import synod
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path
from starlette.testclient import TestClient

def item(request, sku):
    if request.method == "POST":
        synod.state()["count"] = synod.state().get("count", 0) + int(request.body)
    return JsonResponse(synod.state())

@synod.writes(key="/items/{sku}")
def restock(request, sku):
    return item(request, sku)

settings.configure(ROOT_URLCONF="__main__", ALLOWED_HOSTS=["*"])
urlpatterns = [path("items/<int:sku>", item), path("restock/<int:sku>", restock)]
with TestClient(synod.Service("shop", get_wsgi_application(), key="/items/{sku}", state=True, cell="local")) as client:
    for target in ("/items/7", "/items/07", "/restock/7"):
        client.post(target, content="1").raise_for_status()
    print(client.get("/items/7").text)
"""


def test_the_wsgi_handler_of_django_has_its_converters_and_decorators():
    command = [sys.executable, "-c", DJANGO]  # Django's settings are global
    done = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == '{"count": 3}\n', done.stderr
