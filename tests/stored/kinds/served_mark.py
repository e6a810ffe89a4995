"""The mark of a service that has crashed, since 0.8.0. Without it, the service would count as stopped on purpose."""

import json

from fastapi import FastAPI

import synod
from _waiting import wait_for
from stored.sample import PATIENCE_S, Kind

app = synod.Service("shop", FastAPI(), key="/items/{sku}", state=True, session_timeout_ms=4_000)


class CrashedService(Kind):
    since = "0.8.0"

    def write(self, sample):
        with (
            synod.BlockingCell(sample.cell) as cell,
            sample.process("shop", "-m", "uvicorn", f"{__name__}:app", f"--port={sample.free_port()}") as process,
        ):
            wait_for(lambda: cell.exists("/shards/shop/served"), "the start of the service", PATIENCE_S)
            process.kill()
            wait_for(lambda: not cell.children("/shards/shop/instances"), "the end of its session", PATIENCE_S)

    def check(self, sample):
        def is_reported():
            findings = json.loads(sample.synod("doctor", "--json", code=None, SYNOD_CELL=sample.cell).stdout)[
                "findings"
            ]
            return ("critical", "service-down") in [(finding["level"], finding["id"]) for finding in findings]

        wait_for(is_reported, "the finding service-down")
