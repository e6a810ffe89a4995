"""Tables of the previous release open whole in this version and back, and transactions of both are serializable together.

They share records, guards, claims for turns, cursors, lifetimes, indexes, published schemas, edits, stored responses, and
pending tasks and timers.
"""

import json
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import httpx2
import pytest

from _waiting import wait_for
from framework.state.state_commands import run
from framework.state.state_databases import sql
from releases import PREVIOUS
from releases.fleet import Fleet, under_load
from releases.processes import (
    NEW,
    PATIENCE_S,
    SIDE_BY_SIDE,
    UPGRADE,
    state_command,
    thorough,
)
from releases.stores import CELL_FIRST, DEPLOYS, POSTGRES, STORES, view_objects
from synod.formats.services import Instance

pytestmark = SIDE_BY_SIDE

SERVICE = Path(__file__).with_name("service_with_tables.py")

ACCOUNTS = [
    {"name": "a", "email": "z@x", "balance": "9.50", "opened_at": "2027-07-01T00:00:00Z", "card": str(UUID(int=11))},
    {"name": "b", "email": "y@x", "balance": "1E+3", "opened_at": "2027-12-01T00:00:00Z", "card": str(UUID(int=2))},
    {"name": "zoë", "email": "x@x", "balance": "10", "plan": "pro", "desk": 7, "card": str(UUID(int=10))},
]
PAGES = {
    "all": [["a", "b"], ["zoë"]],
    "richest": [["b", "zoë"], ["a"]],
    "newest": [["b", "a"], ["zoë"]],
    "cards": [["b", "zoë"], ["a"]],
    "active": [["a", "zoë"], ["b"]],
    "tagged": [["a", "b"], ["zoë"]],
    "emails": [["zoë", "b"], ["a"]],
}
INDEXES = 7


def get(http, path, **query):
    return http.get(path, params=query).raise_for_status().json()


def post(http, path, **query):
    return http.post(path, params=query).raise_for_status().json()


def status(http, path, **query):
    return http.post(path, params=query).status_code


def put(http, **account):
    return http.put("/accounts", json=account).raise_for_status().json()


def state(site, version, *words):
    """Run `synod state bank`. This version's command runs in this process, which saves a start of Python."""
    if version != NEW:
        return state_command(site, version, *words)
    database = site.variables.get("BANK_DATABASE")
    return run("state", "bank", *(["--database", database] if database else []), *words).stdout


def export(site, version):
    return [json.loads(line) for line in state(site, version, "--export").splitlines()]


def entries(http, name):
    return sorted((Decimal(entry["amount"]), entry["by"]) for entry in get(http, f"/accounts/{name}")["entries"])


def published(synod_cell):
    """Return what an instance has published about its tables. A changed digest would count as a changed model."""
    cell = synod_cell.connect_blocking()
    found = {name: json.loads(cell.get(f"/state/bank/{name}")[0]) for name in ("schemas", "lifetimes", "shapes")}
    added = ("indexed", "was_unique")  # 0.12.0 does not publish these
    models = [{name: item for name, item in model.items() if name not in added} for model in found["schemas"]["models"]]
    return found | {"schemas": models}


@pytest.mark.parametrize(("store", "first", "second"), DEPLOYS)
def test_records_cursors_indexes_lifetimes_and_schemas_open_in_the_other_version(site, synod_cell, first, second):
    """The other version keeps the indexes and functions in PostgreSQL, and does not restart a lifetime."""
    with site.instance(first, SERVICE) as http:
        assert get(http, "/version") == first
        accounts = [put(http, **account, tags=["café"]) for account in ACCOUNTS]
        post(http, "/logins/long/add", device="laptop")
        pages = {query: get(http, "/accounts", query=query) for query in PAGES}
        created, schemas = view_objects(site, indexes=INDEXES), published(synod_cell)
        post(http, "/codes/short/add", device="phone")

    wait_for(lambda: "/codes/" not in state(site, NEW, "--export"), "the end of a lifetime", PATIENCE_S)
    exported = export(site, first)
    assert [row["key"] for row in exported if "expires_at" in row] == ["/logins/long"]
    with site.instance(second, SERVICE) as http:
        assert get(http, "/version") == second
        assert [get(http, f"/accounts/{account['name']}") for account in accounts] == accounts
        for query, page in pages.items():
            rest = get(http, "/accounts", query=query, after=page["next"])
            assert [page["names"], rest["names"]] == PAGES[query], query
            assert get(http, "/accounts", query=query)["names"] == page["names"]

        assert get(http, "/logins") == ["laptop"]
        assert status(http, "/accounts/a/open") == 409
        assert status(http, "/accounts/new/open", email="z@x") == 409
        assert status(http, "/accounts/new/open", desk=7) == 409
        assert status(http, "/logins/other/add", device="laptop") == 409
        for account in accounts:  # a record is written again as it was
            put(http, **account)
        assert export(site, second) == exported
        assert status(http, "/codes/other/add", device="phone") == 200
        assert published(synod_cell) == schemas
        for before, after in zip(created or (), view_objects(site, indexes=INDEXES) or (), strict=True):
            assert set(before) <= set(after)


@pytest.mark.parametrize(("store", "first", "second"), DEPLOYS)
def test_pending_tasks_and_timers_run_once_in_the_other_version(site, first, second):
    """One task is failing, one is set aside, and two calls are not due. A repeated task keeps its idempotency key."""

    def failed_calls():
        calls = [row for row in export(site, NEW) if "failures" in row]
        return len(calls) == 2 and calls

    with site.instance(first, SERVICE, BANK_OUTAGE="1") as http:
        put(http, name="zoë")
        post(http, "/accounts/zoë/schedule")
        [letter] = [call for call in wait_for(failed_calls, "two failures", PATIENCE_S) if "letter" in call["to"]]

    def booked_within(days):
        get(http, "/calls", days=days)
        return entries(http, "zoë")

    with site.instance(second, SERVICE) as http:
        wait_for(lambda: entries(http, "zoë"), "the failed task", PATIENCE_S)
        assert booked_within(0) == [(1, first)]
        assert booked_within(2) == [(1, first), (4, first)]
        assert booked_within(4) == [(1, first), (4, first), (8, first)]
        state(site, second, "--retry", letter["call"])
        wait_for(lambda: len(entries(http, "zoë")) > 3, "the retried task", PATIENCE_S)
        assert booked_within(4) == [(amount, first) for amount in (1, 2, 4, 8)]
    assert [row.get("key") for row in export(site, NEW)] == ["/accounts/zoë"]
    for amount in (1, 2):
        keys = (site.folder / f"mail-{amount}").read_text().splitlines()
        assert (len(keys) > 1, len(set(keys))) == (True, 1)


def check_conflicts(slow, fast, tag):
    """`fast` commits between the reads and the commit of `slow`, which must notice. `tag` makes the names new."""

    def rival(path):
        return f"{fast.base_url}/accounts/{tag}{path}"

    assert status(slow, f"/accounts/{tag}1/open", rival=rival("1/open")) == 409
    assert status(slow, f"/accounts/{tag}2/open", email=tag, rival=rival(f"3/open?email={tag}")) == 409
    assert status(slow, f"/accounts/{tag}2/open", email=tag * 2, rival=rival(f"1/change?email={tag * 2}")) == 409
    assert status(slow, f"/accounts/{tag}3/change", email=tag * 3, rival=rival(f"4/open?email={tag * 3}")) == 409
    desk = {"branch": tag, "desk": 1}
    assert status(slow, f"/accounts/{tag}2/open", **desk, rival=rival(f"5/open?branch={tag}&desk=1")) == 409

    report = f"/reports/{tag}"
    assert post(slow, report, branch=tag, rival=rival(f"6/open?branch={tag}")) == 2
    assert post(slow, report, branch=tag, rival=rival(f"4/change?branch={tag}")) == 3
    assert post(slow, report, branch=tag, rival=rival("5/close")) == 2
    assert post(slow, report, other=f"{tag}7", rival=rival("7/open")) == 1
    assert post(slow, report, other=f"{tag}7", rival=rival("7/close")) == 0


def stored_responses(site, synod_cell):
    if database := site.variables.get("BANK_DATABASE"):
        return b"".join(bytes(value) for [value] in sql(database, "SELECT value FROM synod_state_responses"))
    cell, root = synod_cell.connect_blocking(), "/state/bank/retries"
    buckets = [f"{root}/{name}" for name in cell.children(root)]
    return b"".join(cell.get(f"{bucket}/{name}")[0] for bucket in buckets for name in cell.children(bucket))


def internal_client(cell, *known):
    """Return a client for the internal port of the instance that is not known yet. Only that port accepts generated keys."""
    root = "/shards/bank/instances"
    entries = [Instance.decode(name, cell.get(f"{root}/{name}")[0]) for name in cell.children(root)]
    [entry] = [one for one in entries if f"http://{one.address}" not in [http.base_url for http in known]]
    headers = {"Connection": "close", "Synod-Secret": entry.secret, "Synod-Forward": "yes"}
    return httpx2.Client(base_url=f"http://{entry.address}", headers=headers, trust_env=False, timeout=PATIENCE_S)


def check_retries(one, other, key):
    """The other version repeats a response and a rejection, and changes nothing."""

    def pay(http, amount):
        headers = {"Idempotency-Key": f"{key}-{amount}"}
        response = http.post(f"/accounts/payer/pay?to=payee&amount={amount}", headers=headers)
        return response.status_code, response.json(), response.headers.get("Set-Cookie")

    put(one, name="payer", balance=10)
    put(one, name="payee")
    paid = pay(one, 3)
    assert (paid[0], pay(other, 3)) == (201, paid)
    rejected = pay(one, 50)
    assert (rejected[0], pay(other, 50)) == (402, rejected)
    assert entries(other, "payee") == [(3, paid[1])]


@pytest.mark.parametrize("store", STORES)
def test_both_versions_see_each_others_conflicts_responses_and_turns(site, synod_cell):
    """Guards, sealed responses and claims only work across versions if both name and encode them alike."""

    def claimed_items(slow, fast):
        wait_for(lambda: not cell.children("/state/bank/turns"), "the end of all claims", PATIENCE_S)
        claims = post(slow, "/journal", name="slow", rival=f"{fast.base_url}/journal?name=fast")
        return {claim.split("-")[2] for claim in claims}

    cell = synod_cell.connect_blocking()
    with Fleet(site, SERVICE) as fleet:
        old, old_internal = fleet.start(PREVIOUS), internal_client(cell)
        new, new_internal = fleet.start(NEW), internal_client(cell, old_internal)
        check_conflicts(old, new, "x")
        check_conflicts(new, old, "y")

        with old_internal, new_internal:
            for one, other in [(old_internal, new_internal), (new_internal, old_internal)]:
                check_retries(one, other, f"synod-retry-{one.base_url.port}")
                stored = stored_responses(site, synod_cell)
                assert (b'["sealed",' in stored, b"secret-of" in stored) == (True, False)
        for one, other in [(old, new), (new, old)]:
            check_retries(one, other, f"client-{fleet.versions[one]}")

        assert claimed_items(old, new) == claimed_items(new, old) != set()
        assert get(old, "/journal").count("slow") == 2


@pytest.mark.parametrize("store", CELL_FIRST)
@pytest.mark.parametrize(("service", "command"), [UPGRADE, thorough(NEW, PREVIOUS, id="rollback")])
def test_the_command_of_one_version_edits_the_records_of_the_other(site, service, command):
    """A running instance checks an edit. Without one, the command uses the schemas that the instance has published."""

    def edit(name, **fields):
        state(site, command, f"/accounts/{name}", "--set", json.dumps(account | {"name": name} | fields))

    def check_refusals():
        with pytest.raises(AssertionError, match="email"):
            edit("cy", email="ann@x")
        with pytest.raises(AssertionError, match="desk"):
            edit("cy", desk="none")

    with site.instance(service, SERVICE) as http:
        account = put(http, name="bob")
        edit("ann", email="ann@x")
        check_refusals()
        state(site, command, "/accounts/bob", "--delete")
        assert get(http, "/accounts", query="all")["names"] == get(http, "/holders", email="ann@x") == ["ann"]

    check_refusals()
    edit("di", email="di@x")
    state(site, command, "--check")
    with site.instance(service, SERVICE) as http:
        assert get(http, "/accounts", query="all")["names"] == ["ann", "di"]
        assert status(http, "/accounts/cy/open", email="di@x") == 409


class Races:
    """In each race, callers at all instances want one address. Half of them add an account, and half change one."""

    CALLERS = 4

    def __init__(self, fleet, pool):
        self._fleet, self._pool = fleet, pool
        self.winners, self.holders, self.versions_that_met = [], {}, set()

    def _claim(self, number, name, email):
        with self._fleet.balanced(number) as http:
            return http.post(f"/accounts/{name}/claim", params={"email": email}), self._fleet.versions[http]

    def run(self, number):
        """The callers never retry. Every other race is for the address of an account that has just been closed."""
        email, names = f"{number // 2}@x", [f"{number}-{caller}" for caller in range(self.CALLERS)]
        with self._fleet.balanced(number // 2) as http:
            if email in self.holders:
                assert post(http, f"/accounts/{self.holders[email]}/close")
            for name in names[: self.CALLERS // 2]:
                post(http, f"/accounts/{name}/open")

        claims = [self._pool.submit(self._claim, number + at, name, email) for at, name in enumerate(names)]
        responses, versions = zip(*(claim.result() for claim in claims), strict=True)
        statuses = [response.status_code for response in responses]
        assert sorted(statuses) == [200] + [409] * (self.CALLERS - 1), [response.text for response in responses]
        self.winners.append(winner := names[statuses.index(200)])
        self.holders[email] = winner
        self.versions_that_met.add(frozenset(versions))
        with self._fleet.balanced(number) as http:
            assert get(http, "/holders", email=email) == [winner]


@pytest.mark.parametrize("store", [thorough("cell"), pytest.param("postgres", marks=POSTGRES)])
@pytest.mark.parametrize(("instances", "races_per_step"), [(1, 8), thorough(2, 100)])
def test_a_rolling_upgrade_and_its_rollback_keep_values_unique(site, instances, races_per_step):
    """Each race has one winner, whose sent call runs once. Payments between two other accounts continue meanwhile."""
    payments = []

    def pay(number):
        payer, payee = ("left", "right") if number % 4 < 2 else ("right", "left")
        with fleet.balanced(number) as http:
            payments.append((payer, post(http, f"/accounts/{payer}/pay", to=payee, amount=1)))
            if len(get(http, "/accounts/left")["entries"]) >= 20:
                audit_payments(http)

    def audit_payments(http):
        """Compare both accounts with the responses, and then empty them, so that they stay small."""
        for name in ("left", "right"):
            assert entries(http, name) == sorted((-1 if payer == name else 1, by) for payer, by in payments)
            put(http, name=name, balance=100)
        payments.clear()

    with Fleet(site, SERVICE) as fleet, ThreadPoolExecutor(Races.CALLERS) as pool:
        races = Races(fleet, pool)
        for _ in range(instances):
            http = fleet.start(PREVIOUS)
        for name in ("left", "right"):
            put(http, name=name, balance=100)
        with under_load(races.run, pay) as wait_for_calls:
            for version in [NEW] * instances + [PREVIOUS] * instances:
                http = fleet.start(version)
                wait_for_calls(races_per_step)
                fleet.stop_oldest()
                wait_for_calls(races_per_step)
        audit_payments(http)
        wait_for(lambda: len(get(http, "/journal")) >= len(races.winners), "the sent calls", PATIENCE_S)
        assert sorted(get(http, "/journal")) == sorted(races.winners)

    assert races.versions_that_met == {frozenset(versions) for versions in ([PREVIOUS], [PREVIOUS, NEW], [NEW])}
    rows = export(site, NEW)
    assert [row for row in rows if "call" in row] == []
    held = [(row["state"]["email"], row["state"]["name"]) for row in rows if row["state"].get("email")]
    assert sorted(held) == sorted(races.holders.items())
