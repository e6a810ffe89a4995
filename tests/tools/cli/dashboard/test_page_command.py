"""`synod dashboard`: one browser gets the user's own rights, for as long as any replica runs."""

import asyncio
import contextlib
import http.server
import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx2
import pytest
from dashboard_process import dashboard
from starlette.responses import PlainTextResponse

import synod
from _cells import STEADY, RealCell
from _cells import synod as command
from _tls import TlsCell, user_files
from _waiting import PATIENCE_S, wait_for
from server.page.conftest import browser as browser
from server.page.page_states import stored
from synod.server.page._routes import FILES
from synod.tools.cli.dashboard._gate import Gate
from synod.tools.cli.dashboard._proxy import ROUTES, Proxy


async def echo(_request, path):
    return PlainTextResponse(path)


def client_of(gate):
    return httpx2.AsyncClient(transport=httpx2.ASGITransport(gate), base_url="http://127.0.0.1:8200")


async def test_only_the_first_browser_is_admitted():
    """The URL works once, and neither the path nor the cookie is enough alone."""
    gate = Gate(echo, chroot="/shop")
    async with client_of(gate) as first, client_of(gate) as second:
        for path in ("/", "/?token=", "/?token=é", "/page/now", "//", "/é/"):
            assert (await second.get(path)).status_code == 403
        assert (await first.get(gate.login_path, headers={"Sec-Purpose": "prefetch"})).status_code == 403
        login = await first.get(gate.login_path + "&lang=zh")
        root, query = login.headers["location"].split("?")
        assert query == "chroot=%2Fshop&lang=zh"
        assert f"Path={root};" in login.headers["set-cookie"]
        assert (await second.get(gate.login_path)).status_code == 403
        assert (await second.get(f"{root}page/now")).status_code == 403
        cookie = {"Cookie": login.headers["set-cookie"].partition(";")[0]}
        assert (await second.get("/guess/page/now", headers=cookie)).status_code == 403
        assert (await first.get(f"{root}page/now")).text == "/page/now"


async def test_other_pages_are_refused_even_with_the_cookie():
    gate = Gate(echo, chroot="")
    async with client_of(gate) as client:
        action = (await client.get(gate.login_path)).headers["location"] + "operator/drain"
        assert (await client.post(action, headers={"Origin": "http://127.0.0.1:8200"})).status_code == 200
        for headers in (
            {"Host": "127.0.0.1.example:8200"},
            {"Origin": "http://127.0.0.1:8201"},
            {"Origin": "null"},
            {"Sec-Fetch-Site": "same-site"},
            {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"},
        ):
            assert "own page" in (await client.post(action, headers=headers)).text, headers


@pytest.mark.slow
def test_an_action_whose_response_is_lost_is_not_repeated(tmp_path, monkeypatch):
    """A read is tried on every replica."""
    sent = []

    async def lose(_transport, request):
        sent.append(request.method)
        raise httpx2.ReadError("reset")

    async def use(proxy):
        gate = Gate(proxy.forward, chroot="")
        async with contextlib.aclosing(proxy), client_of(gate) as client:
            root = (await client.get(gate.login_path)).headers["location"]
            lost = (await client.post(f"{root}operator/job", json={})).json()
            assert "may have taken effect" in lost["error"]
            assert "is_unsent" not in lost
            unanswered = (await client.get(f"{root}page/now")).json()
            assert "No replica responds" in unanswered["error"]
            assert unanswered["is_unsent"]

    monkeypatch.setattr(httpx2.AsyncHTTPTransport, "handle_async_request", lose)
    with RealCell(tmp_path, settings=STEADY) as cell:
        asyncio.run(use(Proxy(cell.hosts, PATIENCE_S)))
    assert sent == ["POST", "GET", "GET", "GET"]


class OperatedCell(TlsCell):
    def use_tls(self, id_: int, *more: str) -> None:
        super().use_tls(id_, 'auth = { operators = ["CN=admin,O=prod"] }\n', *more)


@pytest.fixture
def logins(tmp_path):
    """A cell with TLS, and the config files of an operator and of a viewer."""
    files, admin, viewer = user_files(tmp_path, "admin"), tmp_path / "admin.toml", tmp_path / "viewer.toml"
    with OperatedCell(tmp_path, settings=STEADY) as cell:
        admin.write_text(f'cell = "{cell.hosts}"\nca = "{files.ca}"\ncert = "{files.cert}"\nkey = "{files.key}"\n')
        added = command("user", "add", "viewer", "--out", str(viewer), environment={"SYNOD_CONFIG": str(admin)})
        assert added.returncode == 0, added.stderr
        yield admin, viewer


@pytest.mark.slow
def test_the_browser_has_the_rights_of_the_login(logins):
    for login, may_act in zip(logins, (True, False), strict=True):
        with (
            dashboard("--no-browser", SYNOD_CONFIG=str(login)) as url,
            httpx2.Client(trust_env=False, timeout=PATIENCE_S) as client,
        ):
            client.base_url = client.get(url, follow_redirects=True).url
            assert client.get("page/now").json()["may_act"] == may_act
            assert client.post("operator/transfer-leader", json={}).status_code == (200 if may_act else 403)
            assert client.post("operator/record", json={}).status_code == (400 if may_act else 403)
            assert client.post("operator/job", content=bytes(70_000)).status_code == 413
            for path in ("operator/backup", "page/%2E%2E/status", "page/%2E%2E"):
                assert client.post(path, json={}).status_code == client.get(path).status_code == 404


@pytest.mark.slow
@pytest.mark.requires("chromium")
def test_a_viewer_sees_a_record_and_cannot_change_it(logins, browser, monkeypatch):
    async def fill():
        async with synod.connect() as client:
            await stored(client, "shop", {"/items/1": '{"stock":1}'})

    monkeypatch.setenv("SYNOD_CONFIG", str(logins[0]))
    with ThreadPoolExecutor() as thread, dashboard("--no-browser", SYNOD_CONFIG=str(logins[1])) as url:
        thread.submit(asyncio.run, fill()).result()
        page = browser(url)
        page.get_by_role("link", name="Records").click()
        page.get_by_role("button", name="/items/1").click()
        page.locator("pre").get_by_text('"stock": 1').wait_for()
        assert page.get_by_text("you are not logged in as an operator").is_visible()
        assert all(page.get_by_role("button", name=name).is_disabled() for name in ("Edit…", "Delete…"))
        root = page.url.partition("#")[0]
        page.close()
    browser.said[:] = [text for text in browser.said if not text.startswith(root)]


@contextlib.contextmanager
def other_server():
    """Yield the URL of another port of 127.0.0.1, whose page shows the request's headers."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\n" + bytes(self.headers))

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


@pytest.mark.slow
@pytest.mark.requires("chromium")
def test_a_browser_is_opened_privately_and_outlives_its_replica(tmp_path, browser):
    """The command knows only the replica that is then killed."""
    launcher, arguments = tmp_path / "browser", tmp_path / "arguments"
    launcher.write_text(f'#!/bin/sh\necho "$@$SYNOD_CELL" > {arguments}\n')
    launcher.chmod(0o700)

    async def fill(hosts):
        async with synod.connect(hosts) as client:
            await stored(client, "shop", {f"/items/{n:02}": f'{{"stock":{n}}}' for n in range(30)})

    with RealCell(tmp_path, settings=STEADY) as cell, ThreadPoolExecutor() as thread, other_server() as other:
        thread.submit(asyncio.run, fill(cell.hosts)).result()
        leader = cell.wait_leader()
        with dashboard(SYNOD_CELL=f"127.0.0.1:{cell.ports[leader]}", BROWSER=os.fspath(launcher)) as url:
            opened = wait_for(lambda: arguments.exists() and arguments.read_text().strip(), "the browser")
            file = Path(opened.removeprefix("file://"))
            assert url in file.read_text()
            assert file.parent.stat().st_mode & 0o077 == 0
            page = browser(opened)
            page.get_by_text(f"Data from replica {leader + 1}").wait_for()
            page.get_by_text("There are no jobs.").wait_for()
            root = page.url
            action = "import('./page/api.js').then(api => api.operate('transfer-leader', {to: %d}))"
            assert page.evaluate(action % (leader + 1))["leader"] == leader + 1
            cell.processes.kill(leader)
            page.get_by_text(re.compile(f"Data from replica [^{leader + 1}]")).wait_for()

            page.get_by_role("link", name="Records").click()
            page.get_by_role("button", name="Next").click()
            page.get_by_role("button", name="/items/25").click()
            page.locator("pre").get_by_text('"stock": 25').wait_for()
            page.get_by_role("searchbox").fill("/items/0")
            page.get_by_role("button", name="/items/00").wait_for()
            assert page.locator("tr.key").count() == 10

            assert "cookie" not in page.goto(other).text().lower()
            page.close()
            browser.said[:] = [text for text in browser.said if not text.startswith((url, root, other))]
        assert not file.exists()


def test_every_action_of_the_page_is_forwarded():
    script = "".join(file.read_text() for file in FILES.values())
    actions = set(re.findall(r'operate\("([\w-]+)"', script))
    assert len(actions) >= 6
    assert [action for action in actions if not ROUTES.fullmatch(f"POST /operator/{action}")] == []
