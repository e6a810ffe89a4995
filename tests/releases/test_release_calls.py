"""Without transactions, the previous release and this version finish each other's calls, and call each other's functions.

They store typed state, pending calls and timers, results and responses, and exports. The service itself checks the values
and types that it gets back, and responds with the version that made each change of a key.
"""

import itertools
import json
from pathlib import Path

import pytest

from _waiting import wait_for
from releases import PREVIOUS
from releases.processes import (
    NEW,
    PATIENCE_S,
    ROLLBACK,
    SIDE_BY_SIDE,
    UPGRADE,
    state_command,
)
from releases.stores import STORES

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("store", STORES)]

SERVICE = Path(__file__).with_name("service_with_calls.py")


def post(http, path):
    """Send a request for which the same path is a retry."""
    return http.post(path, headers={"Idempotency-Key": path, "Authorization": "Bearer ann"})


def writers(http, *keys):
    return [http.get(key).raise_for_status().json() for key in keys]


def run_calls(http, *, days):
    return http.post(f"/calls?days={days}").raise_for_status().json()


@pytest.mark.parametrize(("first", "second"), [UPGRADE, ROLLBACK])
def test_one_version_finishes_what_the_other_has_begun(site, first, second):
    """Retries get the stored responses and results, a failed call runs by itself, and a timer keeps its delay."""
    payment, transfers = "/accounts/ann/pay?to=zo%C3%AB", ["/transfers?to=bob", "/accounts/cy/transfers?to=di"]
    with site.instance(first, SERVICE, BANK_OUTAGE="1") as http:
        assert post(http, payment).json() == [first]
        assert [post(http, path).status_code for path in transfers] == [500, 500]
        wait_for(lambda: '"failures"' in state_command(site, first, "--export"), "a failed call", PATIENCE_S)

    with site.instance(second, SERVICE) as http:
        retry = post(http, payment)
        assert (retry.status_code, retry.headers["Paid-By"], retry.json()) == (201, first, [first])
        assert [post(http, path).json() for path in transfers] == [[[first], [first]]] * 2
        assert writers(http, "/accounts/ann", "/accounts/bob", "/loans/bob", "/loans/di") == [[first]] * 4

        wait_for(lambda: writers(http, "/accounts/zoë") != [[]], "the failed call", PATIENCE_S)
        assert (run_calls(http, days=0), run_calls(http, days=2), run_calls(http, days=2)) == (0, 1, 0)
        assert writers(http, "/accounts/zoë", "/loans/zoë", "/accounts/cy") == [[second]] * 3
        assert http.post("/transfers?to=bob").json() == [[first, second]] * 2


def test_an_export_with_typed_state_and_pending_calls_is_imported(site, tmp_path):
    with site.instance(PREVIOUS, SERVICE, BANK_OUTAGE="1") as http:
        post(http, "/accounts/ann/pay?to=bob")
        post(http, "/transfers?to=bob")
    export = state_command(site, PREVIOUS, "--export")
    assert ["call" in json.loads(line) for line in export.splitlines()] == [False] * 3 + [True] * 2
    assert state_command(site, NEW, "--export") == export
    (tmp_path / "bank.jsonl").write_text(export)
    state_command(site, NEW, "--delete", "--yes")
    state_command(site, NEW, "--import", "bank.jsonl")
    with site.instance(NEW, SERVICE) as http:
        run_calls(http, days=2)
        assert writers(http, "/accounts/ann", "/accounts/bob", "/loans/bob") == [
            [PREVIOUS],
            [PREVIOUS, NEW],
            [PREVIOUS, NEW],
        ]


def test_both_versions_call_and_send_to_each_other_during_a_rolling_upgrade(site):
    """Each request is retried at the other version, and after the old instance has left. Each change is made once."""
    responses, payees, names = {}, [], map(str, itertools.count())

    def account_at(version):
        def attempt():
            name = next(names)
            return new.post(f"/accounts/{name}/owner").json() == version and name

        return wait_for(attempt, f"a key of {version}", PATIENCE_S)

    with site.instance(NEW, SERVICE) as new:
        with site.instance(PREVIOUS, SERVICE) as old:
            for here, there, source, target in [(old, new, PREVIOUS, NEW), (new, old, NEW, PREVIOUS)]:
                account, payee = f"/accounts/{account_at(source)}", account_at(target)
                payees.append(payee)
                for route in ("/transfers", f"{account}/transfers", f"{account}/pay"):
                    path = f"{route}?to={payee}"
                    responses[path] = post(here, path).raise_for_status().json()
                    assert post(there, path).json() == responses[path]
                run_calls(here, days=0)
        assert {path: post(new, path).json() for path in responses} == responses
        assert run_calls(new, days=2) == 2
        for payee in payees:
            assert list(map(len, writers(new, f"/accounts/{payee}", f"/loans/{payee}"))) == [3, 3]
