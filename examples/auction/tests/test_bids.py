"""`run_calls` runs the closing timers early, so these tests never wait."""

import asyncio
import os
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient

os.environ["DATABASE_URL"] = ""  # tests must not change real data

from auction import LAST_CALL_S, app


@pytest.fixture
def client(synod_cell, monkeypatch):
    monkeypatch.setattr("auction.PRINTS", set())  # the house sells nothing
    synod_cell.restart_transactions()  # every handler runs twice, as it can in production
    with TestClient(app) as client:
        yield client


def sell(client, title="Vase", duration_s=60):
    return client.post("/auctions?user=seller", json={"title": title, "duration_s": duration_s}).json()["id"]


def bid(client, lot, user, amount):
    return client.post(f"/auctions/{lot}/bids?user={user}&amount={amount}").status_code


def wallet(client, user):
    return client.get(f"/overview?user={user}").json()["wallet"]


def titles(client, name, **query):
    return [auction["title"] for auction in client.get("/overview", params=query).json()[name]]


def test_a_higher_bid_refunds_the_leader(client):
    lot = sell(client)
    assert bid(client, lot, "first", 100) == 204
    assert bid(client, lot, "second", 100) == 409
    assert bid(client, lot, "second", 150) == 204
    assert wallet(client, "first") == {"user": "first", "available": 1000, "holds": {}}
    assert wallet(client, "second") == {"user": "second", "available": 850, "holds": {lot: 150}}


def test_a_bid_without_the_money_changes_nothing(client):
    lot = sell(client)
    bid(client, lot, "first", 600)
    assert bid(client, lot, "second", 1001) == 402
    assert wallet(client, "first") == {"user": "first", "available": 400, "holds": {lot: 600}}
    assert bid(client, lot, "first", 1000) == 204  # a leader pays only the difference


def test_a_late_bid_extends_the_auction_and_the_seller_is_paid_once(client):
    lot = sell(client, duration_s=LAST_CALL_S / 2)
    bid(client, lot, "first", 100)
    asyncio.run(app.run_calls(within_s=LAST_CALL_S / 2))
    assert bid(client, lot, "second", 150) == 204
    asyncio.run(app.run_calls(within_s=LAST_CALL_S))
    assert bid(client, lot, "first", 200) == 409
    assert wallet(client, "seller") == {"user": "seller", "available": 1150, "holds": {}}
    assert wallet(client, "second") == {"user": "second", "available": 850, "holds": {}}


def test_the_lists_are_sorted_and_current(client):
    lamp, vase, _ = sell(client, "Lamp", 300), sell(client, "Vase", 60), sell(client, "Rug", 120)
    bid(client, lamp, "first", 20)
    bid(client, vase, "first", 10)
    assert titles(client, "on_sale", user="first") == ["Vase", "Rug", "Lamp"]
    assert titles(client, "on_sale", user="first", order_by="-price") == ["Lamp", "Vase", "Rug"]
    asyncio.run(app.run_calls(within_s=60))
    assert titles(client, "on_sale", user="first") == ["Rug", "Lamp"]
    assert titles(client, "my_bids", user="first") == ["Lamp", "Vase"]
    assert titles(client, "my_bids", user="second") == []


def test_invalid_input_is_rejected(client):
    lot = sell(client)
    assert bid(client, uuid4(), "first", 10) == 404
    assert bid(client, lot, "seller", 10) == 403
    assert bid(client, lot, "first", -1) == 422
    assert bid(client, lot, "a%2Fb", 10) == 422
    assert client.post("/auctions?user=seller", json={"title": "", "duration_s": 60}).status_code == 422
    assert client.get("/overview?user=first&order_by=title").status_code == 422
