"""The dashboard works below a path prefix, with the manual's configuration of nginx."""

import contextlib
import socket
import subprocess
import urllib.error
import urllib.request

import pytest

import synod
from _cells import STEADY, RealCell, free_ports
from _docs import blocks, page
from _waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.requires("chromium"), pytest.mark.requires("nginx")]


def _listens(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


@pytest.fixture
def proxied(tmp_path):
    """A cell, and the port of an nginx in front of it. At /bare it acts like proxies that add no slash."""
    [location] = blocks("nginx", page("operations/dashboard"))
    with RealCell(tmp_path, settings=STEADY) as cell:
        [port], replica = free_ports(1), f"127.0.0.1:{cell.http_ports[0]}"
        (tmp_path / "users").write_text("anna:{PLAIN}token\n")
        location = location.replace("127.0.0.1:8101", replica).replace("/etc/nginx/synod.htpasswd", f"{tmp_path}/users")
        more = (
            f"location = /bare {{ proxy_pass http://{replica}/; }} location /bare/ {{ proxy_pass http://{replica}/; }}"
        )
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        temporary = "".join(f"{kind}_temp_path {tmp_path}/{kind}; " for kind in kinds)
        server = f"server {{ listen 127.0.0.1:{port}; root {tmp_path}; log_not_found off; {location} {more} }}"
        (tmp_path / "nginx").write_text(
            f"pid {tmp_path}/pid; events {{}} http {{ access_log off; {temporary}{server} }}"
        )
        command = ["nginx", "-c", f"{tmp_path}/nginx", "-e", "stderr", "-g", "daemon off; master_process off;"]
        with subprocess.Popen(command) as nginx:
            try:
                wait_for(lambda: _listens(port), "nginx")
                yield cell, port
            finally:
                nginx.terminate()


def test_the_dashboard_works_behind_a_proxy(proxied, browser):
    """With credentials in the URL, with and without the final slash, and with its actions."""
    cell, port = proxied
    with synod.BlockingCell(cell.hosts) as client:
        lock = client.lock("/locks/stuck")
        lock.acquire()
        shown = browser(f"http://anna:token@127.0.0.1:{port}/synod/#locks:/locks/stuck")
        shown.locator("details.lock").evaluate("row => row.open = true")
        shown.get_by_role("button", name="Break the lock…").click()
        shown.get_by_role("dialog").get_by_role("button", name="Break the lock").click()
        wait_for(lambda: not lock.held, "the broken lock")
    for prefix in ("synod", "bare"):
        shown.goto(f"http://127.0.0.1:{port}/{prefix}?lang=en#now")
        shown.locator(".replica", has_text="this replica").wait_for()
        assert shown.url.endswith(f"/{prefix}/?lang=en#now")
    shown.close()
    assert not [line for line in browser.said if "Content Security Policy" in line]
    browser.said.clear()  # before the slash is added, the browser may ask for files above the prefix

    forwarded = urllib.request.Request(
        f"http://127.0.0.1:{cell.http_ports[0]}/page/now", headers={"Host": "ops.example"}
    )
    with pytest.raises(urllib.error.HTTPError) as refused:
        urllib.request.urlopen(forwarded, timeout=60)
    with refused.value:
        assert b"proxy must send the replica's address" in refused.value.read()
