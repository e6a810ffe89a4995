"""Callers report what only they know: requests in flight, and instances that they avoid."""

import random

from page_world import replica

import synod
from _waiting import wait_until
from synod.balance import Outcome, make_policy
from synod.framework.http.registry import _reports
from synod.framework.http.transport import _caller_reports
from synod.server.http._callers import ask_callers
from synod.server.page._callers import Callers
from synod.service import Discovery, Registration


async def test_callers_report_while_a_user_looks(tmp_path, monkeypatch):
    """They write nothing before that, and nothing some time after it."""
    monkeypatch.setattr(_caller_reports, "REPORT_S", 0.05)
    balancer = make_policy("round_robin", rng=random.Random(1))
    async with (
        replica(tmp_path) as running,
        synod.connect(running.hosts) as cell,
        synod.connect(running.hosts) as other,
        Registration(cell, "shop", "http://10.0.0.7:80"),
        Registration(cell, "shop", "http://10.0.0.8:80"),
        Discovery(other, "shop", balancer.update, statistics=balancer.statistics),
    ):
        busy = balancer.pick(0)
        for _ in range(10):
            balancer.pick(0, tried=[busy.endpoint.name]).done(Outcome.REFUSED, 0)
        assert await cell.exists("/callers") is None

        def reported(found):
            service = found["services"][0]
            return service["callers"] and {
                one["name"]: (one["in_flight"], one["avoided_by"]) for one in service["instances"]
            }

        found = await running.until("services", reported)
        assert found.pop(busy.endpoint.name) == (1, 0)
        assert list(found.values()) == [(0, 1)]

        monkeypatch.setattr(_reports, "ASKED_S", 1e-3)  # only now, because the cached page could miss a short report
        await ask_callers(running.server.host, ["shop"])
        await running.until("services", lambda found: not found["services"][0]["callers"])
        assert await cell.children("/callers/shop") == []


async def test_a_name_that_is_no_text_hides_no_other_service(tmp_path):
    """Any client can create a znode with such a name beside the services."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await cell.create("/services/shop/a", b'{"address": "http://10.0.0.7:80"}', makepath=True)
        tree = running.server.host.replica.tree
        shown = Callers(lambda names: ask_callers(running.server.host, names))
        shown.looked([{"name": "\ufffd", "instances": [1]}, {"name": "shop", "instances": [1]}])
        await wait_until(lambda: b"/callers/shop" in tree.nodes)


async def test_reports_that_make_no_sense_are_ignored(tmp_path):
    """Other programs can write there, too."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await cell.create("/services/shop/a", b'{"address": "http://10.0.0.7:80"}', makepath=True)
        for number, data in enumerate(
            (
                b"[]",
                b'{"instances": [1]}',
                b'{"instances": {"a": ["x", {}]}}',
                b'{"instances": {"a": [' + b"9" * 4_300 + b", 0]}}",
                b'{"instances": {"a": [2, 1]}}',
            )
        ):
            await cell.create(f"/callers/shop/{number}", data, makepath=True)
        service = (await running.page("services"))["services"][0]
        assert (service["callers"], service["instances"][0]["in_flight"]) == (4, 2)
