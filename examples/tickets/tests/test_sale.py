"""`run_calls` runs timers and other stored calls early, so these tests never wait."""

import asyncio
import os

import pytest
from fastapi.testclient import TestClient

os.environ["DATABASE_URL"] = ""  # tests must not change real data

from tickets import HOLD_S, app

SEAT = "/shows/paxos/seats/7"


@pytest.fixture
def client(synod_cell, monkeypatch):
    monkeypatch.delenv("SMTP_SERVER", raising=False)
    with TestClient(app) as client:
        assert client.post(f"{SEAT}/hold?user=first").status_code == 204
        yield client


def test_a_hold_keeps_others_out_until_it_expires(client):
    assert client.post(f"{SEAT}/hold?user=second").status_code == 409
    assert client.post(f"{SEAT}/buy?user=second").status_code == 409
    asyncio.run(app.run_calls(within_s=HOLD_S))
    assert client.post(f"{SEAT}/hold?user=second").status_code == 204


def test_a_purchase_is_charged_once_and_does_not_expire(client, caplog):
    client.post("/wallets/first/deposit?cents=10000")
    assert client.post(f"{SEAT}/buy?user=first").status_code == 202
    assert client.post(f"{SEAT}/buy?user=first").status_code == 409
    asyncio.run(app.run_calls(within_s=HOLD_S))
    assert client.get("/wallets/first").json() == {"cents": 7000}
    assert client.post(f"{SEAT}/hold?user=second").status_code == 409
    assert "Your ticket for paxos, seat 7" in caplog.text


def test_a_declined_payment_frees_the_seat(client):
    client.post(f"{SEAT}/buy?user=first")
    asyncio.run(app.run_calls(within_s=0))
    assert client.get("/wallets/first").json() == {"cents": 0}
    assert client.post(f"{SEAT}/hold?user=second").status_code == 204


def test_invalid_input_is_rejected(client):
    assert client.post("/shows/paxos/seats/85/hold?user=first").status_code == 422
    assert client.post("/shows/paxos/seats/8/hold?user=two%0Alines").status_code == 422
    assert client.post("/wallets/first/deposit?cents=-1").status_code == 422
