"""An edge site, since 0.5.0: its file, its data directory, and its place among the members of a `--join` cell."""

import contextlib
import json
from pathlib import Path

import httpx2

from _waiting import wait_for
from stored.sample import PATIENCE_S, Kind

APPLICATION = """
import fastapi, synod

api = fastapi.FastAPI()
app = synod.Service("shop", api, key="/items/{sku}", state=True, atomic=True)

@api.post("/items/{sku}")
async def restock(sku: str):
    synod.state()["stock"] = synod.state().get("stock", 0) + 1
    return synod.state()

@api.get("/items/{sku}")
async def show(sku: str):
    return synod.state()
"""

FILE = Path("store.edge")


class Place:
    """A `synod run` with its public port."""

    def __init__(self, sample, name, *words, **variables):
        self._sample, self._name, self._variables = sample, name, variables
        self._port = sample.free_port()
        # A site's file has the absolute path of the machine's directory, which must not be a path of the sample's author.
        directory = f"/proc/self/cwd/{name}" if sample.is_writing else name
        self._words = ["-m", "synod", "run", "shop:app", f"--data-dir={directory}", f"--port={self._port}", *words]

    @contextlib.contextmanager
    def running(self):
        variables = {"PYTHONDONTWRITEBYTECODE": "1", **self._variables}
        with self._sample.process(self._name, *self._words, "--instances=1", "--linger=0", **variables) as process:
            self._process = process
            self.request("GET", "/.synod/ready")
            yield

    def request(self, method, path, headers=None):
        """Return the response. Repeat a request only while it was certainly not applied."""
        url = f"http://127.0.0.1:{self._port}{path}"

        def attempt():
            assert self._process.poll() is None, f"{self._name} has exited"
            with contextlib.suppress(httpx2.ConnectError):
                response = httpx2.request(method, url, headers=headers, trust_env=False, timeout=PATIENCE_S)
                if response.status_code != 503:
                    return response.raise_for_status()
                assert method == "GET" or response.json()["applied"] == "no", response.text
            return None

        return wait_for(attempt, f"{method} {path} at {self._name}", PATIENCE_S)

    def stock(self, method, idempotency_key=None):
        headers = {"Idempotency-Key": idempotency_key} if idempotency_key else {}
        return self.request(method, "/items/tea", headers).json().get("stock")


class EdgeSite(Kind):
    since = "0.5.0"

    def places(self, sample):
        """Return the only machine of the cell, the site, and the variables of an operator."""
        host, secret = f"127.0.0.1:{sample.fixed_ports[0]}", sample.recorded("secret")
        internal = f"--internal-ports={sample.free_port()}-{sample.free_port()}"
        machine = Place(sample, "machine", f"--join={host}", internal, SYNOD_HOST=host, SYNOD_SECRET=secret)
        site = Place(sample, "site", f"--edge={FILE}", f"--set=limits.stale_max_s={2**32}")
        return machine, site, {"SYNOD_CELL": host, "SYNOD_SECRET": secret}

    def write(self, sample):
        Path("shop.py").write_text(APPLICATION)
        sample.record("secret", sample.synod("secret").stdout.strip())
        machine, site, operator = self.places(sample)
        with machine.running():
            sample.synod("member", "add-edge", "store", f"--timeout={PATIENCE_S}", **operator)
            with site.running():
                assert site.stock("POST", "first") == 1
                wait_for(lambda: site.stock("GET") == 1, "the site's copy", PATIENCE_S)

    def check(self, sample):
        machine, site, _ = self.places(sample)
        member = json.loads(Path("site/edge/site.json").read_text())
        with site.running():
            assert site.stock("GET") == 1  # offline, so from its own directory
            with machine.running():
                assert [site.stock("POST", name) for name in ("first", "second")] == [1, 2]
                assert machine.stock("GET") == 2
        assert json.loads(Path("site/edge/site.json").read_text()) == member
