"""A service whose instances report quickly. A test module imports the fixture `_quickly`."""

import httpx2
import pytest

import synod
from synod.framework.service.instance import _health, _instance_reports
from synod.framework.shards import Ownership
from synod.server.http import _callers


@pytest.fixture(autouse=True)
def _quickly(monkeypatch):
    monkeypatch.setattr(_instance_reports, "PAUSE_S_MIN", 0.05)
    monkeypatch.setattr(_instance_reports, "SCRAPED_PAUSE_S", 0.05)
    monkeypatch.setattr(_callers, "EVERY_S_MAX", 0.1)
    monkeypatch.setattr(_health, "CHECK_S", 0.05)
    monkeypatch.setitem(Ownership.__init__.__kwdefaults__, "count", 8)


def caller(service):
    transport = httpx2.ASGITransport(service, raise_app_exceptions=False)
    return httpx2.AsyncClient(transport=transport, base_url="http://shop", timeout=60)


def shop(running, api, chroot="", **options):
    return synod.Service("shop", api, cell=running.hosts + chroot, session_timeout_ms=30_000, **options)


async def shown(running, condition):
    return await running.until("services", lambda found: condition(one := found["services"][0]) and one)
