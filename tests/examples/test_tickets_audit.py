"""The books of examples/tickets balance after an instance is killed, on every store."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import signal
import sys
import types
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from fastapi.testclient import TestClient
from ticket_sale import FOLDER, mail_server, sale

from _cells import PATIENCE_S, synod, wait_for
from _peers import JVM, ZooKeeper
from framework.stores import postgres_server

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


@pytest.fixture(
    params=["cell", *(pytest.param(name, marks=pytest.mark.requires(name)) for name in ("zookeeper", "postgres"))]
)
def store(request, tmp_path_factory):
    """The environment variables that select a store."""
    if request.param == "zookeeper":
        jvm = (*JVM, "-Dzookeeper.extendedTypesEnabled=true", "-Dzookeeper.enforceQuota=true")
        with ZooKeeper(tmp_path_factory.mktemp("zookeeper"), 1, tick_ms=1_000, jvm=jvm) as zookeeper:
            yield {"SYNOD_CELL": zookeeper.hosts}
        return
    cell = {"SYNOD_CELL": request.getfixturevalue("synod_cell").hosts}
    if request.param == "cell":
        yield cell
    else:
        with postgres_server.server() as socket:
            yield cell | {"DATABASE_URL": f"postgresql://postgres@/postgres?host={socket}"}


def exported(store):
    database = ["--database", store["DATABASE_URL"]] if "DATABASE_URL" in store else []
    done = synod("state", "tickets", "--export", *database, cell=store["SYNOD_CELL"])
    assert done.returncode == 0, done.stderr
    return {line["key"]: line["state"] for line in map(json.loads, done.stdout.splitlines()) if "state" in line}


def post(http, path):
    """Retry as the page does, and return whether the write was accepted."""
    headers = {"Idempotency-Key": uuid.uuid4().hex}

    def attempt():
        with contextlib.suppress(httpx.TransportError):
            response = http.post(path, headers=headers)
            return response.status_code not in (423, 502, 503, 504) and response

    response = wait_for(attempt, f"a response to {path}")
    assert response.status_code in (202, 204, 409), response.text
    return response.is_success


def test_the_books_balance_after_a_kill(tmp_path, store):
    """The mail server is down until the kill, so the killed instance leaves emails behind as well as timers."""
    deposits = {f"buyer-{number}": 1000 * PRICE for number in range(5)} | {"poor": PRICE - 1}
    orders = []
    with (
        mail_server() as mail,
        sale(tmp_path, HOLD_S="3", SMTP_SERVER=mail.address, **store) as (url, instances),
        httpx.Client(base_url=url, timeout=PATIENCE_S, trust_env=False) as http,
        ThreadPoolExecutor(len(deposits)) as pool,
    ):

        def shop(user):
            chance = random.Random(user)
            assert post(http, f"/wallets/{user}/deposit?cents={deposits[user]}")
            for attempt in range(30):
                if (user, attempt) == ("buyer-0", 15):
                    os.kill(instances[0], signal.SIGKILL)
                    mail.is_down = False
                show, seat = f"show-{chance.randrange(12)}", str(chance.randint(1, 12))
                path = f"/shows/{show}/seats/{seat}"
                if post(http, f"{path}/hold?user={user}") and attempt % 3 and post(http, f"{path}/buy?user={user}"):
                    orders.append((show, seat, user))

        mail.is_down = True
        list(pool.map(shop, deposits))
        with contextlib.suppress(AssertionError):  # the assertion below names the violated rules
            wait_for(lambda: not audit(exported(store), deposits, mail.tickets), "the last call")
        assert audit(exported(store), deposits, mail.tickets) == []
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
    module = types.ModuleType("tickets")
    monkeypatch.setitem(sys.modules, "tickets", module)
    monkeypatch.delenv("DATABASE_URL", raising=False)
    source = (FOLDER / "tickets.py").read_text().replace(correct, wrong)
    exec(compile(source, "tickets.py", "exec", dont_inherit=True), vars(module))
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
