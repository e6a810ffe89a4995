"""The books of examples/auction balance through kills, retries and a rolling release, on every store."""

import asyncio
import contextlib
import itertools
import os
import random
import signal
import threading
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from fastapi.testclient import TestClient
from running_example import edited, exported, imported, retried, running
from running_example import store as store

from _cells import synod
from _waiting import PATIENCE_S, wait_for

pytestmark = pytest.mark.slow

USERS = ("first", "second", "third", "fourth")
WELCOME = 1000
"""The money in a new wallet."""

SECOND_RELEASE = {
    "    price: int = 0\n": "    price: int = 0\n    bid_count: int = 0\n",
    "    auction.bidders.add(user)\n": "    auction.bidders.add(user)\n    auction.bid_count += 1\n",
    "index = [": 'index = [("status", "bid_count"), ',
    "Order = Literal[": 'Order = Literal["-bid_count", ',
}
"""Adds a field, an index on that field, and an order that uses the index."""


class Clients:
    """Sends each write twice with one Idempotency-Key, and records what was acknowledged."""

    def __init__(self, http):
        self.http = http
        self.lots, self.bids, self.deposits, self.repeats = [], [], [], []

    def post(self, path, **options):
        options["headers"] = {"Idempotency-Key": uuid.uuid4().hex}
        response = retried(self.http.post, path, **options)
        if response.is_success:
            repeat = retried(self.http.post, path, **options)
            self.repeats.append((response, repeat))
        return response

    def sell(self, user, duration_s):
        response = self.post(f"/auctions?user={user}", json={"title": "Vase", "duration_s": duration_s})
        assert response.status_code == 201, response.text
        self.lots.append(lot := response.json()["id"])
        return lot

    def bid(self, lot, user, amount):
        response = self.post(f"/auctions/{lot}/bids?user={user}&amount={amount}")
        if response.is_success:
            self.bids.append((lot, amount, user))
        return response.status_code

    def deposit(self, user, amount):
        assert self.post(f"/wallets/{user}/deposits?amount={amount}").is_success
        self.deposits.append((user, amount))

    def overview(self, user, order_by="ends_at"):
        response = retried(self.http.get, f"/overview?user={user}&order_by={order_by}")
        assert response.is_success, response.text
        return response.json()


def audit(states, clients, *, now, orders=("ends_at", "-price")):
    """Return the rules that are violated. The rules hold while no write is in flight and no timer is due."""
    auctions = [state for key, state in states.items() if key.startswith("/auctions/")]
    on_sale = [auction for auction in auctions if auction["status"] == "open"]
    wallets = {user: states.get(f"/wallets/{user}", {"available": WELCOME, "holds": {}}) for user in (*USERS, "house")}
    owned = {user: wallet["available"] + sum(wallet["holds"].values()) for user, wallet in wallets.items()}
    holds = {(lot, amount, user) for user, wallet in wallets.items() for lot, amount in wallet["holds"].items()}
    due = Counter(dict.fromkeys(wallets, WELCOME))
    for user, amount in clients.deposits:
        due[user] += amount
    for auction in auctions:
        if auction["status"] == "closed" and auction["leader"]:
            due[auction["seller"]] += auction["price"]
            due[auction["leader"]] -= auction["price"]

    def top_bids(auctions):
        return {(auction["id"], auction["price"], auction["leader"]) for auction in auctions if auction["leader"]}

    def agrees(listed, stored, order_by, limit):
        field, is_descending = order_by.removeprefix("-"), order_by.startswith("-")
        values = sorted((auction.get(field, 0) for auction in stored), reverse=is_descending)[:limit]
        bids = {auction["id"]: (auction["price"], auction["leader"], auction["status"]) for auction in stored}
        return (
            [auction[field] for auction in listed] == values
            and len({auction["id"] for auction in listed}) == len(listed)
            and all(bids.get(item["id"]) == (item["price"], item["leader"], item["status"]) for item in listed)
        )

    def bid_on(user):
        lots = {lot for lot, _, bidder in clients.bids if bidder == user}
        return [auction for auction in auctions if auction["id"] in lots]

    highest = {bid[0]: bid for bid in sorted(clients.bids)}
    rules = {
        "money is conserved": sum(owned.values()) == due.total(),
        "each sale is paid once": owned == due,
        "holds equal the top bids": holds == top_bids(on_sale),
        "no wallet is overdrawn": all(wallet["available"] >= 0 for wallet in wallets.values()),
        "the highest accepted bid leads": top_bids(auctions) == set(highest.values()),
        "each lot has one auction": sorted(clients.lots)
        == sorted(auction["id"] for auction in auctions if auction["seller"] != "house"),
        "a retry gets the first response": all(
            (first.status_code, first.text) == (repeat.status_code, repeat.text) for first, repeat in clients.repeats
        ),
        "auctions close": all(auction["ends_at"] > now for auction in on_sale),
        "the list agrees with the state": all(
            agrees(clients.overview(USERS[0], order)["on_sale"], on_sale, order, 48) for order in orders
        ),
        "my bids agree with the state": all(
            agrees(clients.overview(user)["my_bids"], bid_on(user), "-ends_at", 12) for user in USERS
        ),
    }
    return [rule for rule, is_kept in rules.items() if not is_kept]


def trade(clients, user, stop):
    """Sell, deposit and bid until `stop` is set. Bids compete for the lots that end next, so they race with the timers."""
    chance = random.Random(user)
    for step in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
        if step % 8 == 0:
            clients.sell(user, chance.uniform(0.5, 2))
        if step % 8 == 4:
            clients.deposit(user, 100)
        accepted = {lot: amount for lot, amount, _ in sorted(clients.bids)}
        on_sale = clients.overview(user)["on_sale"]
        assert all(auction["price"] >= accepted.get(auction["id"], 0) for auction in on_sale), "a stale list"
        for auction in chance.sample(on_sale[:5], min(1, len(on_sale))):
            amount = auction["price"] + chance.choice([1, 2, 3, 4, 100_000])
            assert clients.bid(auction["id"], user, amount) in (204, 402, 403, 409)


@pytest.mark.sampled(every=3)
def test_the_books_balance_through_kills_and_a_release(tmp_path, store):
    stop = threading.Event()
    limits = httpx.Limits(max_keepalive_connections=0)  # so that requests reach every instance
    with (
        running("auction", tmp_path, LAST_CALL_S="0.1", **store) as house,
        httpx.Client(base_url=house.url, timeout=PATIENCE_S, limits=limits, trust_env=False) as http,
        ThreadPoolExecutor(len(USERS)) as pool,
    ):
        clients = Clients(http)
        assert clients.bid(clients.sell("first", 3600), "second", 10) == 204  # a hold that outlasts the test
        traders = [pool.submit(trade, clients, user, stop) for user in USERS]

        def wait_for_bids():
            goal = len(clients.bids) + 15
            wait_for(lambda: len(clients.bids) >= goal or any(trader.done() for trader in traders), "more bids")

        try:
            for instance in house.instances():
                wait_for_bids()
                os.kill(instance, signal.SIGKILL)
            wait_for(lambda: len(house.instances()) == 4, "the replacements")
            (tmp_path / "auction.py").write_text(edited("auction", SECOND_RELEASE))
            reloaded = synod("reload", str(house.pid))
            assert reloaded.returncode == 0, reloaded.stderr
            wait_for_bids()
        finally:
            stop.set()
        for trader in traders:
            trader.result()

        states = violated = None

        def is_balanced():
            nonlocal states, violated
            states = exported("auction", store)
            violated = audit(states, clients, now=time.time() + 2, orders=("ends_at", "-price", "-bid_count"))
            return not violated

        with contextlib.suppress(AssertionError):  # the assertion below names the violated rules
            wait_for(is_balanced, "the last timer")
        assert violated == []
    assert any(state.get("status") == "closed" and state["leader"] for state in states.values())
    assert any(state.get("bid_count") for state in states.values())


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("correct", "wrong", "rule"),
    [
        ("outbid.holds.pop(", "outbid.holds.get(", "holds equal the top bids"),
        ("wallet.available -= amount", "pass", "money is conserved"),
        ("wallet_of(auction.seller)", "wallet_of('third')", "each sale is paid once"),
        ("", "", None),
        ("wallet.available < amount", "False", "no wallet is overdrawn"),
        ("amount <= auction.price", "False", "the highest accepted bid leads"),
        ("    return await sell", "    await sell(user, lot)\n    return await sell", "each lot has one auction"),
        (
            "    return await sell(user, lot)",
            "    return await sell(user, lot.model_copy(update={'title': 5000 * 'x'}))",  # too large to store
            "a retry gets the first response",
        ),
        ("close.send_after(", "(", "auctions close"),
        ('status="open", order_by', "order_by", "the list agrees with the state"),
        ("auction.bidders.add(user)", "auction.bidders = {user}", "my bids agree with the state"),
    ],
)
def test_the_audit_finds_a_bug_in_the_auction(correct, wrong, rule, synod_cell, monkeypatch):
    module = imported("auction", {correct: wrong}, monkeypatch)
    module.PRINTS = set()

    async def states():
        return {key: state async for key, state in module.app.states()}

    with TestClient(module.app, raise_server_exceptions=False) as http:
        clients = Clients(http)
        short, long = clients.sell("first", 60), clients.sell("first", 3600)
        clients.deposit("second", 100)
        for lot in (short, long):
            for user, amount in (("third", 10), ("second", 30), ("third", 20)):
                clients.bid(lot, user, amount)
        clients.bid(long, "fourth", WELCOME + 1)
        asyncio.run(module.app.run_calls(within_s=60))
        violated = audit(asyncio.run(states()), clients, now=time.time() + 60)
    assert rule in violated if rule else violated == []
