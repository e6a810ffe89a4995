"""A `--join` deployment of the previous release is upgraded machine by machine, under load."""

import collections
import contextlib
import itertools
import json
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import httpx2
import pytest

from _cells import free_ports
from _waiting import wait_for
from releases import PREVIOUS
from releases.fleet import under_load
from releases.processes import (
    NEW,
    PATIENCE_S,
    SIDE_BY_SIDE,
    SYNOD,
    Site,
)

pytestmark = SIDE_BY_SIDE

SERVICE = Path(__file__).with_name("service_with_state.py")


class Deployment:
    """Three machines on loopback, each with a replica and an instance."""

    def __init__(self, site, http):
        self.site, self.http = site, http
        self.ports = free_ports(18)[::6]  # three for the replica, a public port, and two internal ports
        self.entries = [f"127.0.0.1:{port}" for port in self.ports]
        self.running, self.versions, self.counts = {}, {}, collections.Counter()
        site.variables["SYNOD_SECRET"] = site.run(PREVIOUS, *SYNOD, "secret").strip()
        shutil.copy(SERVICE, site.folder / "shop.py")

    def start(self, number, version):
        port = self.ports[number]
        options = self.site.options(version, SYNOD_HOST=self.entries[number], SYNOD_DATA_DIR=f"data-{number}")
        command = [sys.executable, *SYNOD, "run", "shop:app", "--join", ",".join(self.entries), "--instances=1"]
        command += [f"--port={port + 3}", f"--internal-ports={port + 4}-{port + 5}", "--linger=0"]
        with (self.site.folder / f"{number}.log").open("a") as log:
            self.running[number] = subprocess.Popen(command, stdout=log, stderr=log, **options)
        self.versions[number] = version

    def stop(self, number):
        self.running[number].terminate()
        assert self.running[number].wait(PATIENCE_S) == 0
        del self.running[number], self.versions[number]

    def request(self, number, method, path, **options):
        """Repeat a request only while it was certainly not applied."""

        def attempt():
            assert self.running[number].poll() is None, (self.site.folder / f"{number}.log").read_text()
            with contextlib.suppress(httpx2.ConnectError):
                response = self.http.request(method, f"http://127.0.0.1:{self.ports[number] + 3}{path}", **options)
                if response.json().get("applied") != "no":
                    return response
            return None

        return wait_for(attempt, f"{method} {path} at machine {number}", PATIENCE_S).json()

    def write_in_every_direction(self):
        """Each machine writes to keys of each version: by a route, a call on the link, and a call by HTTP."""
        ways = ["POST /items/{}", "GET /call?sku={}", "GET /call?sku={}&padding=100000"]
        missing = set(itertools.product(self.running, ways, self.versions.values()))
        skus = itertools.cycle(range(60))

        def is_complete():
            sku = next(skus)
            for number, way in itertools.product(self.running, ways):
                response = self.request(number, *way.format(sku).split())
                self.counts[sku] += 1
                assert response.get("count") == self.counts[sku], response
                missing.discard((number, way, response["owner"]))
            return not missing

        wait_for(is_complete, "writes in every direction", PATIENCE_S)

    def keep_writing(self, sku, number):
        """Write as a caller behind a load balancer does: after a failure, at the next machine and with the same key."""
        ports, headers = itertools.cycle(self.ports[number % 3 :] + self.ports), {"Idempotency-Key": str(number)}

        def attempt():
            with contextlib.suppress(httpx2.TransportError):
                response = self.http.post(f"http://127.0.0.1:{next(ports) + 3}/items/{sku}", headers=headers)
                if response.status_code not in (502, 503, 504):
                    return response
            return None

        response = wait_for(attempt, f"write {number} of {sku}", PATIENCE_S)
        self.counts[sku] += 1
        assert response.json().get("count") == self.counts[sku], response.text

    def command(self, version, *words):
        return self.site.run(version, *SYNOD, *words, "--timeout=60", SYNOD_CELL=",".join(self.entries))

    def identities(self):
        return {
            path: path.read_text() for name in ("seat", "identity") for path in self.site.folder.rglob(f"{name}.json")
        }


@pytest.fixture
def deployment(tmp_path):
    with httpx2.Client(trust_env=False, timeout=PATIENCE_S, headers={"Connection": "close"}) as http:
        deployment = Deployment(Site(tmp_path), http)
        yield deployment
    for process in deployment.running.values():
        process.kill()  # the kernel then ends its children
        process.wait()


def test_a_join_deployment_is_upgraded_machine_by_machine(deployment, tmp_path):
    """Every write counts once, both versions call each other's functions, and each machine keeps its seat and disk.

    One machine is then rolled back.
    """

    def pay(number):
        return deployment.request(number, "POST", f"/orders/{'ab' * 16}", headers={"Idempotency-Key": "first"})

    for number in range(3):
        deployment.start(number, PREVIOUS)
    deployment.write_in_every_direction()
    assert pay(0) == {"count": 1, "owner": PREVIOUS}
    history = json.loads(deployment.command(PREVIOUS, "jobs", "history", "shop/migrate", "--json"))
    identities = deployment.identities()
    assert history
    assert len(identities) == 6

    with under_load(*(partial(deployment.keep_writing, f"busy-{name}") for name in "abc")) as wait_for_calls:
        for number, version in [(0, NEW), (1, NEW), (2, NEW), (0, PREVIOUS)]:
            wait_for_calls(5)
            deployment.stop(number)
            wait_for_calls(5)
            deployment.write_in_every_direction()
            deployment.start(number, version)
            deployment.write_in_every_direction()
            assert pay(number) == {"count": 1, "owner": PREVIOUS}
        wait_for_calls(5)

    for sku, count in deployment.counts.items():
        assert deployment.request(0, "GET", f"/items/{sku}") == {"count": count}
    assert deployment.identities() == identities
    assert json.loads(deployment.command(NEW, "jobs", "history", "shop/migrate", "--json")) == history
    assert (tmp_path / "migrations").read_text().split() == [PREVIOUS]
