"""What 0.4.0 has stored opens whole, and 0.4.0 reads what this version stores.

The frozen release writes the data: typed state, pending calls and timers, stored results and responses, exports, direct
writes with their receipts, and the file `halted`. The service itself checks the values and types that it gets back, and
responds with the version that made each change of a key. It has no transactions, and also runs on the latest release.
"""

# ruff: noqa: F401 -- imported fixtures

import itertools
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import synod
from _waiting import wait_for
from framework.state.state_databases import server, url
from machine.machine_processes import machines
from releases.processes import LATEST, NEW, PATIENCE_S, SYNOD, Site, state_command, thorough

pytestmark = [pytest.mark.slow, pytest.mark.requires("pure"), pytest.mark.timeout(600)]

OLD = "0.4.0"
SERVICE = Path(__file__).with_name("service_0_4_0.py")


@pytest.fixture(params=["cell", pytest.param("postgres", marks=pytest.mark.requires("postgres"))])
def site(request, synod_cell, tmp_path):
    database = {"BANK_DATABASE": request.getfixturevalue("url")} if request.param == "postgres" else {}
    return Site(tmp_path, SYNOD_CELL=synod_cell.hosts, **database)


def post(http, path):
    """Send a request for which the same path is a retry."""
    return http.post(path, headers={"Idempotency-Key": path, "Authorization": "Bearer ann"})


def writers(http, *keys):
    return [http.get(key).raise_for_status().json() for key in keys]


def run_calls(http, *, days):
    return http.post(f"/calls?days={days}").raise_for_status().json()


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(OLD, NEW, id="upgrade"),
        thorough(NEW, OLD, id="rollback"),
        thorough(LATEST, NEW, id="upgrade-latest"),
        thorough(NEW, LATEST, id="rollback-latest"),
    ],
)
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


@pytest.mark.parametrize("release", [thorough(OLD), LATEST])
def test_an_export_with_typed_state_and_pending_calls_is_imported(site, release, tmp_path):
    with site.instance(release, SERVICE, BANK_OUTAGE="1") as http:
        post(http, "/accounts/ann/pay?to=bob")
        post(http, "/transfers?to=bob")
    export = state_command(site, release, "--export")
    assert ["call" in json.loads(line) for line in export.splitlines()] == [False] * 3 + [True] * 2
    assert state_command(site, NEW, "--export") == export
    (tmp_path / "bank.jsonl").write_text(export)
    state_command(site, NEW, "--delete", "--yes")
    state_command(site, NEW, "--import", "bank.jsonl")
    with site.instance(NEW, SERVICE) as http:
        run_calls(http, days=2)
        assert writers(http, "/accounts/ann", "/accounts/bob", "/loans/bob") == [
            [release],
            [release, NEW],
            [release, NEW],
        ]


@pytest.mark.parametrize("release", [thorough(OLD), LATEST])
def test_both_versions_call_and_send_to_each_other_during_a_rolling_upgrade(site, release):
    """Each request is retried at the other version, and after the old instance has left. Each change is made once."""
    responses, payees, names = {}, [], map(str, itertools.count())

    def account_at(version):
        def attempt():
            name = next(names)
            return new.post(f"/accounts/{name}/owner").json() == version and name

        return wait_for(attempt, f"a key of {version}", PATIENCE_S)

    with site.instance(NEW, SERVICE) as new:
        with site.instance(release, SERVICE) as old:
            for here, there, source, target in [(old, new, release, NEW), (new, old, NEW, release)]:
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


VALUES = {"plain": 5, "a/b é": {"list": [1.5, None]}, "bytes": b"\0\xff"}
SYSTEM = f"""
import sys, synod

system = synod.DistributedSystem(["a", "b", "c"], namespace="shop", data_dir=sys.argv[1] or None)
for key, value in {VALUES!a}.items():
    for each in ("overwritten", value):
        system.process_request(synod.Request("write", key, each))
print(synod.__version__, flush=True)
for key in sys.stdin:
    print(system.process_request(synod.Request("read", key.strip())).value, flush=True)
"""


def old_system(site, data_dir=""):
    words = [sys.executable, "-c", SYSTEM, data_dir]
    return subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **site.options(OLD))


def read_and_overwrite(**options):
    with synod.DistributedSystem(["a", "b", "c"], namespace="shop", **options) as system:
        assert {key: system.process_request(synod.Request("read", key)).value for key in VALUES} == VALUES
        system.process_request(synod.Request("write", "plain", 6))
        assert system.process_request(synod.Request("read", "plain")).value == 6


def test_direct_writes_are_shared_with_an_old_system_whose_receipt_is_respected(synod_cell, tmp_path):
    """The receipt stays as it was written, and keeps `synod state` from deleting the values."""
    site, cell = Site(tmp_path, SYNOD_CELL=synod_cell.hosts), synod_cell.connect_blocking()
    clients = "/state/system:shop/clients"
    with old_system(site) as old:
        assert old.stdout.readline() == f"{OLD}\n"
        [name] = cell.children(clients)
        receipt = cell.get(f"{clients}/{name}")
        assert re.fullmatch(b"[0-9a-f]{16}", receipt[0])
        read_and_overwrite()
        with pytest.raises(AssertionError, match="in use by 1 "):
            site.run(NEW, *SYNOD, "state", "system:shop", "--delete", "--yes")
        assert cell.get(f"{clients}/{name}") == receipt
        assert old.communicate("plain\n")[0] == "6\n"


def test_the_data_directory_of_a_killed_system_opens(tmp_path):
    """Its log has the direct writes, and a session that still owns their receipt."""
    with old_system(Site(tmp_path), "data") as old:
        assert old.stdout.readline() == f"{OLD}\n"
        old.kill()
    read_and_overwrite(data_dir=tmp_path / "data")


HALT = """
from pathlib import Path
from synod.machine._directory import Directory

Directory(Path("data-0"), keyring=None, purpose=()).halt("web2 and web3")
"""


def test_a_halted_machine_stays_halted_and_keeps_its_data(machines, tmp_path):  # noqa: F811
    """No second cell is running, so only the file can tell. The release's own method writes it."""
    entry = machines.list("0")
    site = Site(tmp_path, SYNOD_SECRET=machines.secret.reveal())
    with site.process(OLD, *SYNOD, "up", "--join", entry, SYNOD_HOST=entry, SYNOD_DATA_DIR="data-0") as old:
        machines.running[0] = old
        machines.command("create", "/kept", "value", done_if="exists")
    site.run(OLD, "-c", HALT)

    machines.start(0, listed="0")
    machines.says(0, "has halted its replica")
    machines.says(0, "web2 and web3")
    (tmp_path / "data-0" / "halted").unlink()
    machines.ready(0)
    assert "value" in machines.command("get", "/kept")
