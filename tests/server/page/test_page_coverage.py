"""What is in a chroot, or hidden from the viewer, is never reported as empty or healthy."""

import asyncio
import json
from types import SimpleNamespace

import pytest
from page_world import replica
from pydantic import BaseModel

import synod
from _waiting import PATIENCE_S
from synod.admin.findings import diagnose
from synod.base import NoAuth
from synod.client import ACL, PERM_ALL
from synod.core.replica import Rights
from synod.server._status import host_status
from synod.server.page import AuthorizedView, DashboardState, LogEvents, _chroots, _result_cache, _routes
from synod.service import Registration
from synod.tools.cli import _doctor, _page_edits
from synod.tools.cli._settings_list import fetch_settings

ONLY_CLIENTS = [ACL(PERM_ALL, "ip", "127.0.0.1")]
"""An `ip` entry grants nothing on the dashboard."""


class Shop(BaseModel):
    discount: int = 0


@pytest.fixture(autouse=True)
def _without_delays(monkeypatch):
    for module, name in ((_result_cache, "REST"), (_routes, "KEPT_S"), (_doctor, "SETTLE_S")):
        monkeypatch.setattr(module, name, 0)


async def doctor(hosts: str) -> tuple[set[str], str]:
    """Return the keys of the findings, and the text of the report."""
    seen = await asyncio.to_thread(_doctor.observe, hosts, PATIENCE_S)
    found = diagnose(seen)
    lines = _doctor.report_lines(_doctor.report_of(found), is_terminal=False)
    return {one.key for one in found.findings}, "\n".join(lines)


async def test_an_application_in_a_chroot_is_listed_checked_and_controlled(tmp_path):
    """Its job is paused and has no process, and both are reported. Another program's `services` are left alone."""

    async def report():
        pass

    async with (
        replica(tmp_path, edit=_page_edits.edit) as running,
        synod.connect(running.hosts) as outside,
        synod.connect(f"{running.hosts}/team/app") as cell,
        Registration(cell, "shop", "http://127.0.0.1:1"),
        synod.Settings(Shop, "/settings/shop", cell=cell),
    ):
        await outside.create("/other/services/web", b"{}", makepath=True)
        async with synod.Jobs("shop", synod.every(1e9, name="report")(report), cell=cell):
            [job] = await running.until("jobs", lambda found: found["nested"])
            asked = {"app": "shop", "name": job["name"], "chroot": job["chroot"]}
            assert (await running.operate("job", action="pause", **asked))["paused"]
        await running.until("jobs", lambda found: found["nested"][0]["processes"] == 0)
        assert {"job-paused:/team/app/shop/report", "job-no-process:/team/app/shop/report"} <= (
            await doctor(running.hosts)
        )[0]
        assert "job-no-process:shop/report" in (await doctor(f"{running.hosts}/team/app"))[0]
        assert (await running.page("now"))["chroots"] == ["/team/app"]

        assert [one["name"] for one in (await running.page("services"))["nested"]] == ["shop"]
        async with asyncio.timeout(PATIENCE_S):
            while await cell.exists("/callers/shop") is None:
                await running.page("services")

        [settings] = await running.until("settings", lambda found: found["nested"])
        path = settings["chroot"] + settings["path"]
        assert (await running.operate("settings", path=path, values={"discount": 5}))["is_published"]
        assert (await running.page("settings?chroot=/team/app"))["settings"][0]["now"]["values"] == {"discount": "5"}

        keys, said = await doctor(f"{running.hosts}/typo")
        assert ("chroot-missing:/typo" in keys, "healthy" in said) == (True, False)


async def test_a_search_that_gives_up_says_so(tmp_path, monkeypatch):
    """A large directory does not keep it from finding a chroot in a small one."""
    monkeypatch.setattr(_chroots, "ZNODES_MAX", 15)
    async with (
        replica(tmp_path) as running,
        synod.connect(f"{running.hosts}/z/app") as cell,
        Registration(cell, "shop", "http://127.0.0.1:1"),
    ):
        assert (await running.page("now"))["has_all_chroots"]
        await asyncio.gather(*(cell.create(f"/data/{number}", makepath=True) for number in range(20)))
        now = await running.page("now")
        assert (now["chroots"], "chroots-not-searched" in [one["id"] for one in now["notes"]]) == (["/z/app"], True)


async def test_many_locks_and_stored_responses_cause_no_note_about_chroots(tmp_path, monkeypatch):
    """Any busy application has them, also if its author has never heard of a chroot."""
    monkeypatch.setattr(_chroots, "ZNODES_MAX", 15)
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        for directory in ("/locks/default", "/state/shop/retries/00"):
            await asyncio.gather(*(cell.create(f"{directory}/{number}", makepath=True) for number in range(20)))
        assert (await running.page("now"))["has_all_chroots"]


async def test_what_an_acl_hides_is_not_called_empty_or_healthy(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await cell.lock("/locks/a").acquire()
        tabs = ("locks", "services", "jobs", "settings", "state")
        assert [(await running.page(tab))["is_partial"] for tab in tabs] == [False] * 5
        for tab in tabs:
            await cell.create(f"/{tab}/shop", makepath=True)
            await cell.set_acl(f"/{tab}", ONLY_CLIENTS)
        assert [(await running.page(tab))["is_partial"] for tab in tabs] == [True] * 5
        keys, said = await doctor(running.hosts)
        assert {f"access-denied:{tab}" for tab in tabs if tab != "settings"} <= keys
        assert "healthy" not in said
        with pytest.raises(NoAuth, match="no settings that you may read"):
            await asyncio.to_thread(fetch_settings, running.hosts, "", PATIENCE_S)


async def test_a_limited_user_sees_its_own_chroot_and_no_other(tmp_path):
    """Nor does it learn the name of a chroot below a directory that it may not list."""
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        for chroot in ("/app", "/other", "/app/hidden/inner"):
            await cell.create(f"{chroot}/services/shop/a", b'{"address": "10.0.0.7:80"}', makepath=True)
        await cell.set_acl("/app/hidden", ONLY_CLIENTS)
        host = running.server.host
        view = AuthorizedView(host.replica.tree, [], host_status(host), 0, rights=Rights("read", ("/app",)))

        async def ask(_: list[str]) -> None:
            pass

        shared = DashboardState(LogEvents(), ask, None)
        found = json.loads((await _routes._answer("services", SimpleNamespace(query_params={}), view, shared)).body)
        assert ([one["chroot"] for one in found["nested"]], found["is_partial"]) == (["/app"], True)
