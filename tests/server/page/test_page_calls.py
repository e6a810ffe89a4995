"""Stored calls on the dashboard, in the findings and in the metrics, and an operator's retry and drop."""

# ruff: noqa: F401, F811 -- imported fixtures

import asyncio
import json
import re
import time
from types import SimpleNamespace

import httpx
import pytest
from page_world import replica

import synod
from _cells import STEADY, RealCell
from _cells import synod as typed
from framework.state.state_databases import server, url
from server.page.page_calls import ERROR, call, leave_calls, path_of
from synod.client import ACL, PERM_ALL, PERM_READ
from synod.formats.state import StoredCall
from synod.framework.state.postgres import _call_report
from synod.server.http import _call_actions
from synod.server.page import AuthorizedView, _calls

HIDDEN = [ACL(PERM_ALL, "digest", "anna:" + "x" * 28), ACL(PERM_ALL - PERM_READ, "world", "anyone")]


def sample():
    """A failing call, an overdue call, a call that has just become due, and a timer."""
    return [call(1, 600, ERROR), call(2, -300), call(3, 0), call(4, 3600)]


def counts(document):
    return [(row["pending"], row["overdue"], row["failing"]) for row in document["calls"]]


async def counted(running, *, after_s=0):
    """Return the uncached list, as it will be after some time, and how often the pass has offered to yield."""
    checkpoints = []

    async def checkpoint():
        checkpoints.append(None)

    view = AuthorizedView(running.server.host.replica.tree, [], {}, int(1000 * (time.time() + after_s)))
    return {"calls": await _calls.stored_calls(view, SimpleNamespace(checkpoint=checkpoint), ())}, len(checkpoints)


@pytest.fixture(params=["cell", pytest.param("postgres", marks=[pytest.mark.requires("postgres"), pytest.mark.slow])])
def state(request):
    return request.param == "cell" or request.getfixturevalue("url")


@pytest.mark.parametrize("chroot", ["", "/team"])
async def test_calls_are_listed_counted_and_diagnosed_without_an_instance(tmp_path, state, chroot):
    async with replica(tmp_path) as running, httpx.AsyncClient(trust_env=False) as http:
        await leave_calls(running.hosts + chroot, sample(), state)
        page = await running.page("calls")
        assert counts(page) == [(4, 1, 1)]
        listed = [(row["to"][-1], row["is_overdue"], row["error"]) for row in page["calls"][0]["calls"]]
        assert listed == [("1", False, ERROR), ("2", True, ""), ("3", False, ""), ("4", False, "")]
        assert page["calls"][0]["calls"][0]["arguments"] == 'failures=1, error="an argument", token="***", order="<b>1"'
        assert counts(await running.page("calls?chroot=/other")) == []

        metrics = (await http.get(f"http://{running.server.config.http}/metrics")).text
        found = re.findall(rf'synod_calls_(\w+){{chroot="{chroot}",service="shop"}} (\d+)', metrics)
        assert dict(found) == {"pending": "4", "overdue": "1", "failing": "1"}

        doctor = await asyncio.to_thread(typed, "doctor", "--cell", running.hosts, "--json")
        findings = {finding["id"]: finding for finding in json.loads(doctor.stdout)["findings"]}
        assert ERROR in findings["state-calls-failing"]["details"]
        assert "1 of 4" in findings["state-calls-overdue"]["details"]


async def test_a_call_that_is_set_aside_is_listed_first_and_has_its_own_finding(tmp_path, state):
    async with replica(tmp_path) as running:
        await leave_calls(running.hosts, [*sample(), call(5, 0).set_aside("it died")], state)
        [row] = (await running.page("calls"))["calls"]
        assert (row["failing"], row["set_aside"], row["calls"][0]["is_set_aside"]) == (2, 1, True)
        doctor = await asyncio.to_thread(typed, "doctor", "--cell", running.hosts, "--json")
        findings = {finding["id"]: finding["details"] for finding in json.loads(doctor.stdout)["findings"]}
        assert "it died" in findings["state-calls-set-aside"]
        assert ERROR in findings["state-calls-failing"]
        database = () if state is True else ("--database", state)
        listing = await asyncio.to_thread(typed, "state", "shop", "--calls", "--cell", running.hosts, *database)
        assert re.search("set aside +never .*it died", listing.stdout)


async def test_doctor_names_the_calls_that_the_latest_release_cannot_run(tmp_path, state):
    async with replica(tmp_path) as running:
        await leave_calls(running.hosts, [call(4, 3600)], state)
        async with synod.Service(name="shop", key="/users/{user}", cell=running.hosts, state=state, atomic=False):
            pass
        doctor = await asyncio.to_thread(typed, "doctor", "--cell", running.hosts, "--json")
        findings = {finding["id"]: finding["details"] for finding in json.loads(doctor.stdout)["findings"]}
        assert "Tasks of charge" in findings["state-calls-incompatible"]


async def test_many_timers_become_overdue_after_the_last_instance_has_stopped(tmp_path, state):
    """The list stays short, and the pass yields within a bucket."""
    async with replica(tmp_path) as running:
        await leave_calls(running.hosts, [call(n, 1000 * (1 + n % 2)) for n in range(4000)], state)
        assert counts((await counted(running))[0]) == [(4000, 0, 0)]
        later, checkpoints = await counted(running, after_s=1500)
        assert counts(later) == [(4000, 2000, 0)]
        assert [row["is_overdue"] for row in later["calls"][0]["calls"]] == [True] * 20
        assert state is not True or checkpoints >= 8


async def test_a_real_failure_appears_while_the_service_runs_and_ends_with_its_cause(tmp_path, state, monkeypatch):
    monkeypatch.setattr(_call_report, "REPORT_S", 0.05)
    async with replica(tmp_path) as running:
        app, is_broken = synod.Service(name="shop", cell=running.hosts, state=state, atomic=False), True

        @app.writes(key="/users/{user}")
        async def charge(user: str):
            if is_broken:
                raise ValueError("declined")

        @app.writes(key="/users/{user}")
        async def buy(user: str):
            charge.send(user)

        async with app:
            await buy("ann")
            await running.until("calls", lambda page: counts(page) == [(1, 0, 1)] and "declined" in str(page))
            is_broken = False
            await running.until("calls", lambda page: counts(page) == [(0, 0, 0)])


@pytest.mark.slow
@pytest.mark.requires("postgres")
async def test_the_report_follows_commands_while_no_instance_runs(tmp_path, url):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await leave_calls(running.hosts, calls := sample()[:2])
        for options, expected in (
            (("--move-to", "postgresql"), [(2, 1, 1)]),
            (("--drop", calls[0].id), [(1, 1, 0)]),
            (("--delete", "--yes"), []),
        ):
            done = await asyncio.to_thread(typed, "state", "shop", *options, "--database", url, "--cell", running.hosts)
            assert counts((await counted(running))[0]) == expected, done.stderr
        assert await cell.exists("/state/shop") is None


@pytest.mark.parametrize("depth", range(2, 7))
async def test_an_acl_at_any_level_hides_a_call(tmp_path, depth):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await leave_calls(running.hosts, [failing := call(1, 600, ERROR)])
        await cell.set_acl("/".join(path_of(failing).split("/")[:depth]), HIDDEN)
        page, now = await running.page("calls"), await running.page("now")
        assert "charge" not in str([page, now])
        assert page["is_partial"]
        assert "state" in now["denied"]


async def test_a_report_may_be_hidden_or_hold_anything(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        reports = [b"\xff", b'{"pending":"x","due":7,"calls":[1,{"due_ms":9e15,"failures":[]}]}', b'{"pending":1}']
        for name, report in zip("abc", reports, strict=True):
            await cell.create(f"/state/{name}/location", b'{"store":"postgresql"}', makepath=True)
            await cell.create(f"/state/{name}/call-report", report)
        await cell.set_acl("/state/c/call-report", HIDDEN)
        page = await running.page("calls")
        assert (counts(page), page["is_partial"]) == ([(0, 0, 0)] * 3, True)
        refused = await running.operate("call", path="/state/a", id="0" * 32, action="drop")
        assert f"synod state a --drop {'0' * 32} --database URL" in refused["error"]


async def test_a_finding_comes_before_sends_are_refused(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await leave_calls(running.hosts, [call(n, 600) for n in range(7)])
        await cell.set("/zookeeper/quota/state/shop/calls/zookeeper_limits", b"countHardLimit=267")
        [finding] = [one for one in (await running.page("now"))["troubles"] if one["id"].startswith("state")]
        assert (finding["kind"], finding["advice"][0][1]) == ("look", "synod state shop --limit-calls 20")


async def test_retry_keeps_the_call_and_its_acl_and_drop_deletes_it(tmp_path):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await leave_calls(running.hosts, [failing := call(1, 600, ERROR)])
        await cell.set_acl(path_of(failing), acl := [ACL(PERM_READ, "world", "anyone")])
        asked = {"path": "/state/shop", "id": failing.id}
        for _ in range(2):
            assert "error" not in await running.operate("call", action="retry", **asked)
        [retried] = map(StoredCall, await cell.children("/state/shop/calls/00"))
        assert retried.due_ms <= 1000 * time.time()
        assert (retried.id, (await cell.get(path_of(retried)))[0]) == (failing.id, failing.value)
        assert list((await cell.get_acl(path_of(retried)))[0]) == acl
        for wrong in ({"action": "run"}, {"id": "1"}, {"path": "/shop"}):
            assert "needs" in (await running.operate("call", **{"action": "drop", **asked, **wrong}))["error"]
        assert "error" not in await running.operate("call", action="drop", **asked)
        assert "no task" in (await running.operate("call", action="retry", **asked))["error"]


@pytest.mark.parametrize("meanwhile", ["applied", "moving"])
async def test_a_late_retry_never_duplicates_a_call(tmp_path, monkeypatch, meanwhile):
    async with replica(tmp_path) as running, synod.connect(running.hosts) as cell:
        await leave_calls(running.hosts, [failing := call(1, 600, ERROR)])
        send = _call_actions.send_as_operator

        async def delayed(*arguments):
            if meanwhile == "applied":
                await cell.delete(path_of(failing))
            else:
                await cell.create("/state/shop/clients/command")
            await send(*arguments)

        monkeypatch.setattr(_call_actions, "send_as_operator", delayed)
        result = await running.operate("call", path="/state/shop", id=failing.id, action="retry")
        assert set(await cell.children("/state/shop/calls/00")) <= {failing.name}
        assert "not applied" in result["error"]


@pytest.fixture
def dashboard(tmp_path, url):
    """The URL of a cell with calls of its own, and with calls in PostgreSQL."""
    with RealCell(tmp_path, settings=STEADY) as cell:
        asyncio.run(leave_calls(cell.hosts, sample()))
        asyncio.run(leave_calls(f"{cell.hosts}/team", sample()[:2], url))
        yield f"http://127.0.0.1:{cell.http_ports[0]}/"


@pytest.mark.slow
@pytest.mark.requires("chromium", "postgres")
def test_an_operator_follows_the_finding_and_retries_and_drops_in_a_browser(dashboard, browser):
    page = browser(dashboard)
    page.locator(".trouble", has_text=ERROR).first.get_by_role("link").click()
    in_cell, in_database = page.locator(".calls").first, page.locator(".calls").last
    in_cell.get_by_text("4 pending, 1 overdue, 1 failing").wait_for()
    assert ERROR in in_cell.inner_text()
    assert "synod state shop --retry ID --database URL --cell HOSTS/team" in in_database.inner_text()
    assert in_database.get_by_role("button").count() == page.locator("main img, .call b").count() == 0

    for section, others in ((in_cell, 3), (in_database, 1)):
        groups = [" ".join(text.split()) for text in section.locator(".row.task-group").all_inner_texts()]
        assert groups == [f"charge {ERROR} 1", f"charge has not failed {others}"]

    timer = in_cell.locator(".row", has_text="charge/<b>4")
    assert re.search(r'error="an argument".*in 5\d min', timer.inner_text(), re.DOTALL)
    assert in_cell.get_by_role("button", name="Retry…").count() == 1
    timer.get_by_role("button", name="Run now…").click()
    page.get_by_role("dialog").get_by_role("button", name="Run now").click()
    timer.get_by_text("ago").wait_for()

    page.get_by_role("button", name="English / 中文").click()
    in_cell.get_by_role("button", name="丢弃…").first.click()
    page.get_by_role("dialog").get_by_role("button", name="丢弃").click()
    in_cell.get_by_text(re.compile(r"3 个待执行.*0 个失败")).wait_for()
    page.close()
