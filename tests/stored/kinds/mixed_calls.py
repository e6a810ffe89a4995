"""The results of calls that an instance of 0.4.0 has made to one of 0.3.0, during a rolling upgrade.

Only 0.4.0 gives a call the same idempotency key in every attempt, and only 0.3.0 stores a result without the call's hashes.
"""

import os

from fastapi import FastAPI, HTTPException

import synod
from stored.sample import Kind
from stored.services import Store, post, seen, serving, until

NAMES = [f"n{number}" for number in range(20)]
"""So many that the old instance owns some."""


def create(has_outage=True):
    """In an outage, the request fails after its calls."""
    api = FastAPI()
    app = Store(None, "bank", None).service(api, key="/accounts/{name}", atomic=False)

    @app.writes(key="/accounts/{name}")
    async def debit(name: str):
        synod.state().setdefault("by", []).append(synod.__version__)
        return synod.state()["by"]

    @api.post("/debits")
    @synod.unkeyed()
    async def debit_all():
        results = [await debit(name) for name in NAMES]
        if has_outage:
            raise HTTPException(500, "outage")
        return results

    return app


class ResultsOfAnOlderOwner(Kind):
    since = "0.4.0"
    until = "0.4.0"

    async def write(self, sample):
        from stored.archives import unpack_release

        paths = os.pathsep.join([str(unpack_release("0.3.0", sample.scratch)), os.environ["PYTHONPATH"]])
        server = ["-m", "uvicorn", f"{__name__}:create", "--factory", f"--port={sample.free_port()}"]
        with synod.BlockingCell(sample.cell) as cell, sample.process("old", *server, PYTHONPATH=paths):
            await until(lambda: cell.exists("/shards/bank/table"), "the old instance")
            async with serving(create()) as http:
                assert (await post(http, "/debits", "first")).status_code == 500
        states = {row["key"]: row["state"] for row in Store(sample, "bank", None).export()}
        results = [states[f"/accounts/{name}"]["by"] for name in NAMES]
        assert ["0.3.0"] in results
        sample.record("results", results)

    async def check(self, sample):
        assert sample.cell
        async with serving(create(has_outage=False)) as http:
            retry = seen(await post(http, "/debits", "first"))
            assert retry == (200, sample.recorded("results"), False), retry
