"""With `atomic=True`, instances of the previous release work beside those of this version, and leave and crash there.

They share state with its details, calls that are set aside, and the indexes and cursors of views. Edge sites change their
version too. The service itself checks the details of each value.
"""

import contextlib
import itertools
import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from _cells import free_ports
from _edge_sites import Place, headquarters  # noqa: F401 -- a fixture
from _waiting import wait_for
from releases import PREVIOUS
from releases.processes import (
    NEW,
    PATIENCE_S,
    SIDE_BY_SIDE,
    SYNOD,
    UPGRADE,
    Site,
    state_command,
    thorough,
)
from releases.stores import CELL_FIRST, STORES, view_objects

pytestmark = SIDE_BY_SIDE

SERVICE = Path(__file__).with_name("service_with_transactions.py")
DIRECTIONS = [UPGRADE, thorough(NEW, PREVIOUS, id="rollback")]
LARGE = b"x" * 100_000
"""A body that is forwarded by HTTP, and not on the link."""


def get(http, path, **query):
    return http.get(path, params=query).raise_for_status().json()


def entries(http, *names):
    return [[tuple(entry) for entry in get(http, f"/accounts/{name}")] for name in names]


def amounts(http, *names):
    return [[amount for amount, _ in account] for account in entries(http, *names)]


def accounts_by_owner(synod_cell, http, *, instances):
    """Wait until the shards have stopped moving. Return a function that finds an unused account at a version."""
    cell, names, locks = synod_cell.connect_blocking(), map(str, itertools.count()), "/shards/bank/owners"

    def sessions_at(lock):
        stats = (cell.exists(f"{lock}/{name}") for name in cell.children(lock))
        return tuple(stat.ephemeral_owner for stat in stats if stat)

    def is_balanced():
        shards = Counter(sessions_at(f"{locks}/{shard}") for shard in cell.children(locks))
        return list(map(len, shards)) == [1] * instances and max(shards.values()) - min(shards.values()) <= 1

    def account_at(version):
        return next(name for name in names if http.post(f"/accounts/{name}/owner").raise_for_status().json() == version)

    wait_for(is_balanced, "the handover", PATIENCE_S)
    return account_at


def check_loans(http, account_at, *, borrower, lender):
    """A transaction commits the lent key with its own, or neither. The lender then continues from what was committed."""
    payer, payee = account_at(borrower), account_at(lender)
    for body in (b"", LARGE):
        paid = http.post(f"/accounts/{payer}/pay?to={payee}&amount=10", content=body)
        assert (paid.status_code, paid.json()) == (201, {"by": borrower, "bytes": len(body)})
        assert paid.cookies["paid-by"] == borrower
        assert http.post(f"/accounts/{payer}/pay?to={payee}&amount=500", content=body).status_code == 402
        assert http.post(f"/accounts/{payee}/deposit?amount=1").json() == lender
    assert entries(http, payer, payee) == [[(-10, borrower)] * 2, [(10, borrower), (1, lender)] * 2]

    assert http.post(f"/purchases?payer={payer}&backup={payee}&amount=90").status_code == 200
    assert amounts(http, payer, payee) == [[-10, -10], [10, 1, 10, 1, -90]]


def check_calls(http, account_at, *, source, target):
    """An awaited function runs at its owner, and so does a stored call that the other version has sent."""
    payer, payee = account_at(source), account_at(target)
    assert [get(http, "/call", name=payer, to=payee, amount=amount) for amount in (5, 500)] == ["done", "failed"]
    http.post(f"/accounts/{payer}/send?to={payee}&amount=7").raise_for_status()
    wait_for(lambda: len(*entries(http, payee)) > 1, "the stored call", PATIENCE_S)
    assert entries(http, payer, payee) == [[(-5, source), (-7, source)], [(5, source), (7, target)]]


@pytest.mark.parametrize("store", CELL_FIRST)
def test_both_versions_forward_lend_call_and_send_to_each_other(site, synod_cell):
    """Each kind of write arrives at each version, for keys of each version. Every change is made once."""
    with site.instance(PREVIOUS, SERVICE) as old, site.instance(NEW, SERVICE) as new:
        account_at = accounts_by_owner(synod_cell, new, instances=2)
        for http, (one, other) in itertools.product((old, new), [(PREVIOUS, NEW), (NEW, PREVIOUS)]):
            check_loans(http, account_at, borrower=one, lender=other)
            check_calls(http, account_at, source=one, target=other)

        # Opposite transfers would deadlock, unless both versions agree on the transaction that must restart.
        left, right = account_at(PREVIOUS), account_at(NEW)
        payments = list(itertools.product((old, new), [(left, right), (right, left)])) * 5

        def pay(http, names):
            return http.post("/accounts/{}/pay?to={}&amount=1".format(*names)).status_code

        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(pay, *zip(*payments, strict=True))) == [201] * 20
        assert list(map(sorted, amounts(old, left, right))) == [[-1] * 10 + [1] * 10] * 2


@pytest.mark.parametrize("store", CELL_FIRST)
@pytest.mark.parametrize(("first", "second"), DIRECTIONS)
def test_a_rolling_deploy_fails_no_write_and_keeps_responses_and_timers(site, synod_cell, first, second):
    """Writes without an `Idempotency-Key` continue while one version leaves. The other version then gets the retries."""

    def post(http, path):
        response = http.post(path, headers={"Idempotency-Key": path})
        return response.status_code, response.json(), response.headers.get("Set-Cookie")

    def keep_paying():
        count = 0
        while not has_left:
            response = staying.post(f"/accounts/{busy}/pay?to={other}&amount=0")
            assert response.status_code == 201, response.text
            count += 1
        return count

    with site.instance(second, SERVICE) as staying, ThreadPoolExecutor() as pool:
        has_left = False
        try:
            with site.instance(first, SERVICE) as leaving:
                account_at = accounts_by_owner(synod_cell, staying, instances=2)
                payer, payee, busy, other = map(account_at, (first, second, first, second))
                paths = [f"/accounts/{payer}/pay?to={payee}&amount={amount}" for amount in (10, 95)]
                paths += [f"/purchases?payer={payer}&backup={payee}&amount=20"]
                paths += [f"/accounts/{payer}/send?to={payee}&amount=30&delay_s=86400"]
                responses = [post(leaving, path) for path in paths]
                assert [status for status, _, _ in responses] == [201, 402, 200, 200]
                assert [post(staying, path) for path in paths] == responses
                paying = pool.submit(keep_paying)
                wait_for(lambda: paying.done() or entries(staying, busy) != [[]], "a payment", PATIENCE_S)
        finally:
            has_left = True
        payments = paying.result()
        assert amounts(staying, busy, other) == [[0] * payments] * 2

        staying.post(f"/accounts/{payer}/deposit?amount=100").raise_for_status()  # the rejection must stay
        assert [post(staying, path) for path in paths] == responses
        assert [get(staying, "/calls", days=days) for days in (0, 2, 2)] == [0, 1, 0]
        assert amounts(staying, payer, payee) == [[-10, -20, -30, 100], [10, 30]]


@pytest.mark.parametrize("store", CELL_FIRST)
@pytest.mark.parametrize(("dying", "surviving"), DIRECTIONS)
def test_the_other_version_finishes_the_writes_of_a_crashed_instance_once(site, synod_cell, dying, surviving):
    """The instance dies as a borrower, as a lender, in a stored call, and between a commit and its response."""
    with (
        site.instance(surviving, SERVICE) as http,
        site.instance(surviving, SERVICE),
        site.instance(dying, SERVICE),
        ThreadPoolExecutor() as pool,
    ):
        account_at = accounts_by_owner(synod_cell, http, instances=3)
        payers, payees = map(account_at, (dying, surviving, surviving)), map(account_at, (surviving, dying, dying))
        pairs, saver = list(zip(payers, payees, strict=True)), account_at(dying)
        try:
            writes = [
                pool.submit(http.post, f"/accounts/{payer}/{route}?to={payee}&amount=10&pauses=1")
                for (payer, payee), route in zip(pairs, ("pay", "pay", "send"), strict=True)
            ]
            wait_for(lambda: len(list(site.folder.glob("paused-*"))) == 3, "three paused writes", PATIENCE_S)
            deposit = http.post(f"/accounts/{saver}/deposit?amount=1&crashes={dying}")
        finally:
            (site.folder / "resume").touch()

        assert deposit.json() == dying if deposit.status_code == 200 else deposit.json()["applied"] != "no"
        assert [write.result().status_code for write in writes] == [201, 201, 200]
        wait_for(lambda: entries(http, pairs[2][1]) != [[]], "the stored call", PATIENCE_S)
        assert get(http, "/calls", days=1) == 0
        assert entries(http, saver) == [[(1, dying)]]
        for payer, payee in pairs:
            assert http.post(f"/accounts/{payee}/pay?to={payer}&amount=1").status_code == 201  # no key stays blocked
            assert entries(http, payer, payee) == [
                [(-10, surviving), (1, surviving)],
                [(10, surviving), (-1, surviving)],
            ]


PAGES = {
    "all": [["a", "b"], ["zoë"]],
    "richest": [["b", "zoë"], ["a"]],
    "booked": [["a", "zoë"], ["b"]],
    "tagged": [["a", "b"], ["zoë"]],
}


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(("first", "second"), DIRECTIONS)
def test_details_views_cursors_and_calls_that_are_set_aside_open_in_the_other_version(site, first, second):
    """The calls wait for an operator's retry. The other version's indexes and functions stay as they are."""

    def export(version):
        return [json.loads(line) for line in state_command(site, version, "--export").splitlines()]

    def set_aside():
        calls = [row for row in export(first) if row.get("due_at", "").startswith("2286")]
        return len(calls) == 2 and sorted(calls, key=lambda row: row["arguments"]["amount"])

    with site.instance(first, SERVICE, BANK_OUTAGE="1") as http:
        for name, amount in [("a", -91), ("b", 900), ("zoë", 5)]:
            http.post(f"/accounts/{name}/deposit?amount={amount}").raise_for_status()
        for amount in (1, 2):
            http.post(f"/accounts/a/refund?amount={amount}").raise_for_status()
        retried, dropped = wait_for(set_aside, "two calls that are set aside", PATIENCE_S)
        pages, created = {query: get(http, "/accounts", query=query) for query in PAGES}, view_objects(site, indexes=4)

    exported = export(first)
    assert export(second) == exported
    assert {"booked_at.details", "memo.details"} <= exported[0]["state"].keys()
    with site.instance(second, SERVICE) as http:
        for query, page in pages.items():
            rest = get(http, "/accounts", query=query, after=page["next"])
            assert [page["names"], rest["names"]] == PAGES[query]
            assert get(http, "/accounts", query=query)["names"] == page["names"]

        assert get(http, "/calls", days=1) == 0
        assert "2 set aside" in state_command(site, second, "--calls")
        state_command(site, second, "--drop", dropped["call"])
        state_command(site, second, "--retry", retried["call"])
        wait_for(lambda: len(*entries(http, "a")) > 1, "the retried call", PATIENCE_S)
        assert entries(http, "a", "b", "zoë") == [[(-91, first), (1, second)], [(900, first)], [(5, first)]]
        for before, after in zip(created or (), view_objects(site, indexes=4) or (), strict=True):
            assert set(before) <= set(after)
    assert ["call" in row for row in export(second)] == [False] * 3


@pytest.mark.parametrize(("first", "second"), DIRECTIONS)
def test_an_edge_site_changes_its_version_offline_and_writes_to_a_cell_of_the_other(headquarters, first, second):  # noqa: F811 -- a fixture
    """One version makes the site's file and directory, and runs the cell. The other version takes the site over."""
    folder, store = headquarters.path, Place(headquarters.path, "store", *free_ports(1))
    operator = Site(folder, SYNOD_CELL=headquarters.cell, SYNOD_SECRET=headquarters.secret.reveal())

    def start_cell():
        headquarters.start(app=SERVICE.read_text(), **operator.variables_of(first))

    def start_site(version):
        words = ["run", "shop:app", "--edge=store.edge", f"--port={store.port}", "--linger=0"]
        store.launch(*words, **Site(folder).variables_of(version))
        store.ready()

    def write(path, *, method="POST", body=None, headers=None):
        """Repeat a write only while it was certainly not applied, as it is until the site has connected."""

        def attempt():
            response = store.ask(path, method, body, headers)
            return None if response.status == 503 and response.json["applied"] == "no" else response

        return wait_for(attempt, f"{method} {path}", PATIENCE_S)

    payment = {"path": "/accounts/a/pay?to=b&amount=10", "headers": {"Idempotency-Key": "first"}}
    start_cell()
    operator.run(first, *SYNOD, "member", "add-edge", "store", f"--timeout={PATIENCE_S}")
    with contextlib.ExitStack() as stack:
        stack.callback(store.kill)
        start_site(first)
        assert write(**payment).status == 201
        store.stop()
        headquarters.stop()

        start_site(second)
        offline = store.ask("/accounts/b")
        assert (offline.json, "synod-age" in offline.headers) == ([[10, first]], True)
        assert store.ask("/accounts?query=richest").json["names"] == ["b", "a"]
        assert store.ask("/accounts/a/deposit?amount=1", "POST").json["applied"] == "no"

        start_cell()
        assert write(**payment).headers["idempotent-replayed"] == "true"
        for body in (b"", LARGE):
            paid = write("/accounts/a/pay?to=b&amount=20", body=body)
            assert (paid.status, paid.json) == (201, {"by": first, "bytes": len(body)})
            assert paid.headers["set-cookie"].startswith(f"paid-by={first}")
        assert write("/accounts/a/pay?to=b&amount=500").status == 402
        assert write("/purchases?payer=a&backup=b&amount=90").json == first
        assert [write(f"/call?name=a&to=b&amount={amount}", method="GET").json for amount in (5, 500)] == [
            "done",
            "failed",
        ]
        assert store.ask("/accounts/a").json == [[amount, first] for amount in (-10, -20, -20, -5)]
        assert store.ask("/accounts/b").json == [[amount, first] for amount in (10, 20, 20, -90, 5)]
