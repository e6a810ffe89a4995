"""Access control of a replica's HTTP: a real server with TLS, and clients with every kind of login."""

import asyncio
import base64
import json
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from _certificates import replica_files
from _tls import client_context, serving, user_files
from _waiting import PATIENCE_S, wait_until
from server.tls_connections import answer_to, call, close, serial, shown
from synod.client import connect
from synod.core.replica import USERS, digest_identity, token_hash, user_record
from synod.server._run import Server

OPERATORS = {"auth": {"operators": ["CN=admin,O=prod"]}}
JSON = "Content-Type: application/json"
OPEN = ("/healthz", "/readyz", "/stoppable")
TOKEN = "f00d"
LOGINS = ("admin", "app", "token", "wrong token", "nobody")


def basic(name: str, token: str) -> str:
    return f"Authorization: Basic {base64.b64encode(f'{name}:{token}'.encode()).decode()}"


class Web:
    """Sends HTTP requests to a replica with different logins."""

    def __init__(self, server: Server, directory: Path) -> None:
        self.port = server.config.http.port
        self._directory = directory

    def context(self, login: str) -> ssl.SSLContext:
        files = user_files(self._directory, login if login in ("admin", "app") else "app")
        if login in ("admin", "app"):
            return client_context(files)
        return ssl.create_default_context(cafile=str(files.ca))

    async def ask(
        self, login: str | None, path: str, *headers: str, method: str = "GET", body: str = ""
    ) -> tuple[int, str]:
        """Send a request, in plain text if `login` is None. Returns status and text."""
        if login is not None and "token" in login:
            headers = (*headers, basic("app", "beef" if "wrong" in login else TOKEN))
        lines = [
            f"{method} {path} HTTP/1.1",
            "Host: 127.0.0.1",
            "Connection: close",
            f"Content-Length: {len(body)}",
            *headers,
        ]
        asked = "".join(f"{line}\r\n" for line in [*lines, ""]).encode() + body.encode()
        answer = await answer_to(self.port, None if login is None else self.context(login), asked)
        head, _, text = answer.decode().partition("\r\n\r\n")
        return int(head.split()[1]), text

    async def operate(self, login: str | None, action: str = "member-list") -> tuple[int, dict]:
        status, text = await self.ask(login, f"/operator/{action}", JSON, method="POST", body="{}")
        return status, json.loads(text)


@pytest.fixture
async def web(tmp_path) -> AsyncIterator[Web]:
    """A cell of one replica with the user `app`, who has a certificate and a token."""
    async with serving(tmp_path / "cell", alone=True, **OPERATORS) as server:
        made = Web(server, tmp_path / "user")
        hosts = f"127.0.0.1:{server.config.client.port}"
        async with connect(hosts, tls=made.context("admin")) as cell:
            record = user_record(digest_identity(f"app:{TOKEN}".encode()) or b"", [token_hash(TOKEN.encode())])
            await cell.create(USERS.decode())
            await cell.create(f"{USERS.decode()}/app", record)
        yield made


async def test_each_route_demands_its_login(web) -> None:
    """Probes need no login, status and metrics need any, and the operator's actions a certificate of an operator."""
    for login in LOGINS:
        for path in OPEN:
            assert (await web.ask(login, path))[0] != 401, (login, path)
        is_known = login in ("admin", "app", "token")
        for path in ("/metrics", "/status"):
            status, text = await web.ask(login, path)
            assert status == (200 if is_known else 401), (login, path)
            assert is_known or text.startswith("the cell requires a login, and this request has no valid credentials. ")
        status, said = await web.operate(login)
        assert status == {"admin": 200, "app": 403, "token": 403}.get(login, 401), login
        assert login == "admin" or "auth.operators" in said["error"]
    assert "CN=app,O=prod is not an operator of this cell" in (await web.operate("app"))[1]["error"]


async def test_an_invalid_authorization_is_no_login(web) -> None:
    """A malformed or wrong `Authorization` header is no login."""
    name = base64.b64encode(f"app:{TOKEN}".encode()).decode()
    for header in (
        "Basic",
        "Basic !",
        "Basic YXBw",
        f"Bearer {name}",
        f"Basic {name}!",
        basic("", TOKEN),
        basic("app", ""),
    ):
        value = header.removeprefix("Authorization: ")
        assert (await web.ask("nobody", "/status", f"Authorization: {value}"))[0] == 401, header
    assert (await web.ask("nobody", "/status", f"authorization: basic {name}"))[0] == 200


async def test_plain_text_is_answered_with_what_to_do(web, caplog) -> None:
    """A request in plain text is refused with the hint to use https, also one of a probe."""
    status, text = await web.ask(None, "/healthz")
    assert status == 400
    assert text == "the client at 127.0.0.1 uses plaintext, but this port accepts only TLS. Use https://\n"
    assert "rejected a client: the client at 127.0.0.1 uses plaintext" in caplog.text


async def test_a_cell_that_changes_to_tls_can_be_watched_in_plain_text(tmp_path) -> None:
    """With `accept_plain`, status and metrics are served in plain text; the operator's actions always need a certificate."""
    async with serving(tmp_path, accept_plain=["clients"], **OPERATORS) as server:
        web = Web(server, tmp_path / "user")
        assert (await web.ask(None, "/status"))[0] == 200
        assert (await web.operate(None))[0] == 401
        assert (await web.operate("admin"))[0] == 200
        server.host.security.plain = frozenset()
        assert (await web.ask(None, "/status"))[0] == 400


async def test_without_tls_a_login_is_needed_only_if_the_config_says_so(tmp_path) -> None:
    """Without TLS, HTTP needs a login only if the config demands one."""
    for required, status in ((False, 200), (True, 401)):
        async with serving(tmp_path / str(required), tls={}, auth={"required": required}) as server:
            web = Web(server, tmp_path / "user")
            assert (await web.ask(None, "/healthz"))[0] == 200
            assert [(await web.ask(None, path))[0] for path in ("/metrics", "/status")] == [status] * 2
            assert (await web.operate(None))[0] == status


async def test_metrics_can_be_opened(tmp_path) -> None:
    """`auth.open_metrics` opens `/metrics` only, for a collector without a login."""
    async with serving(tmp_path, auth={"open_metrics": True}) as server:
        web = Web(server, tmp_path / "user")
        assert (await web.ask("nobody", "/metrics"))[0] == 200
        assert (await web.ask("nobody", "/status"))[0] == 401


async def test_a_renewed_certificate_is_shown_to_the_next_caller(tmp_path, caplog) -> None:
    """HTTPS uses a renewed certificate without a restart, as the other ports do."""
    caplog.set_level("INFO", "synod.server")
    async with serving(tmp_path) as server:
        port, context = server.config.http.port, client_context(user_files(tmp_path / "user"))
        assert await shown(port, context) == serial(replica_files(tmp_path / "tls", 1))
        new = serial(replica_files(tmp_path / "tls", 1, days=400))
        server.reload()
        await wait_until(lambda: "a new certificate is in use, valid until" in caplog.text)
        assert await shown(port, context) == new


async def test_idle_connections_are_closed_and_limited(tmp_path, monkeypatch, caplog) -> None:
    """Idle connections and incomplete requests are closed and connections are limited, so that probes get through."""
    monkeypatch.setattr("synod.server.http._https.GREETING_S", 0.05)
    monkeypatch.setattr("synod.server.http._https.CONNECTIONS_MAX", 2)
    async with serving(tmp_path) as server:
        web = Web(server, tmp_path / "user")
        for context in (None, web.context("nobody")):
            reader, writer = await call(web.port, context)
            if context is not None:
                writer.write(b"GET /healthz HTTP/1.1\r\n")
            assert await asyncio.wait_for(reader.read(), PATIENCE_S) == b""
            await close(writer)
        monkeypatch.setattr("synod.server.http._https.GREETING_S", 60)
        kept = [await call(web.port, None) for _ in range(2)]
        assert await answer_to(web.port, web.context("nobody"), b"GET /healthz HTTP/1.0\r\n\r\n") == b""
        assert "rejected a new connection" in caplog.text
        for _, writer in kept:
            await close(writer)
