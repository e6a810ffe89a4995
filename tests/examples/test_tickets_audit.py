"""The books of examples/tickets balance after an instance is killed, on every store."""

import asyncio
import contextlib
import os
import random
import signal
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from fastapi.testclient import TestClient
from running_example import exported, imported, retried, running
from running_example import store as store
from ticket_sale import mail_server

from _waiting import PATIENCE_S, wait_for

pytestmark = pytest.mark.slow

PRICE = 3000


def audit(states, deposits, emails):
    """Return the rules that are violated. Some of them hold only once all stored calls have run."""
    shows = {key.removeprefix("/shows/"): state for key, state in states.items() if key.startswith("/shows/")}
    statuses = {
        (name, seat, booking["user"]): booking["status"]
        for name, show in shows.items()
        for seat, booking in show["seats"].items()
    }
    sold = [ticket for ticket, status in statuses.items() if status == "sold"]
    mailed = list(emails.values())
    spent = Counter(
        {user: cents - states.get(f"/wallets/{user}", {}).get("cents", 0) for user, cents in deposits.items()}
    )
    bought = Counter(user for _, _, user in sold)
    rules = {
        "money is conserved": spent.total() == sum(show["revenue_cents"] for show in shows.values()),
        "buyers pay for their seats": all(spent[user] == PRICE * bought[user] for user in deposits),
        "no seat is sold twice": len({(show, seat) for show, seat, _ in mailed}) == len(mailed),
        "holds expire": "held" not in statuses.values(),
        "payments finish": "paying" not in statuses.values(),
        "each sale has its email": sorted(mailed) == sorted(sold),
    }
    return [rule for rule, holds in rules.items() if not holds]


def post(http, path):
    """Retry as the page does, and return whether the write was accepted."""
    response = retried(http.post, path, headers={"Idempotency-Key": uuid.uuid4().hex})
    assert response.status_code in (202, 204, 409), response.text
    return response.is_success


@pytest.mark.sampled(every=2)
def test_the_books_balance_after_a_kill(tmp_path, store):
    """The mail server is down until the kill, so the killed instance leaves emails behind as well as timers."""
    deposits = {f"buyer-{number}": 1000 * PRICE for number in range(5)} | {"poor": PRICE - 1}
    orders = []
    with (
        mail_server() as mail,
        running("tickets", tmp_path, HOLD_S="3", SMTP_SERVER=mail.address, **store) as sale,
        httpx.Client(base_url=sale.url, timeout=PATIENCE_S, trust_env=False) as http,
        ThreadPoolExecutor(len(deposits)) as pool,
    ):

        def shop(user):
            chance = random.Random(user)
            assert post(http, f"/wallets/{user}/deposit?cents={deposits[user]}")
            for attempt in range(30):
                if (user, attempt) == ("buyer-0", 15):
                    os.kill(sale.instances()[0], signal.SIGKILL)
                    mail.is_down = False
                show, seat = f"show-{chance.randrange(12)}", str(chance.randint(1, 12))
                path = f"/shows/{show}/seats/{seat}"
                if post(http, f"{path}/hold?user={user}") and attempt % 3 and post(http, f"{path}/buy?user={user}"):
                    orders.append((show, seat, user))

        mail.is_down = True
        list(pool.map(shop, deposits))
        with contextlib.suppress(AssertionError):  # the assertion below names the violated rules
            wait_for(lambda: not audit(exported("tickets", store), deposits, mail.tickets), "the last call")
        assert audit(exported("tickets", store), deposits, mail.tickets) == []
    assert mail.tickets
    assert sorted(mail.tickets.values()) == sorted(order for order in orders if order[2] != "poor")


@pytest.mark.parametrize(
    ("correct", "wrong", "rule"),
    [
        ("", "", None),
        ("revenue_cents += cents", "revenue_cents += 1", "money is conserved"),
        ("charge.send(user,", "charge.send('second',", "buyers pay for their seats"),
        ("if seat in seats:", "if False:", "no seat is sold twice"),
        ("expire.send_after(", "(", "holds expire"),
        ("charge.send(", "(", "payments finish"),
        ("mail.send(", "(", "each sale has its email"),
    ],
)
def test_the_audit_finds_a_bug_in_the_sale(correct, wrong, rule, synod_cell, monkeypatch):
    module = imported("tickets", {correct: wrong}, monkeypatch)
    deposits = {"first": PRICE, "second": PRICE}

    async def states():
        return {key: state async for key, state in module.app.states()}

    with mail_server() as mail, TestClient(module.app) as http:
        monkeypatch.setenv("SMTP_SERVER", mail.address)
        for user, cents in deposits.items():
            post(http, f"/wallets/{user}/deposit?cents={cents}")
        for user in deposits:
            for step in ("1/hold", "1/buy", "2/hold"):
                post(http, f"/shows/paxos/seats/{step}?user={user}")
            asyncio.run(module.app.run_calls(within_s=module.HOLD_S))
        violated = audit(asyncio.run(states()), deposits, mail.tickets)
    assert rule in violated if rule else violated == []
