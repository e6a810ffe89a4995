"""The rows of "End access" in the security page, against a real `--join` cell with a service and an edge site."""

import asyncio
import contextlib
import tomllib
from collections.abc import Iterator

import httpx2
import pytest

import synod
from _edge_sites import PATIENCE_S, Headquarters
from _waiting import wait_until
from synod.client._internal import credentials_in
from synod.formats.services import Instance
from synod.framework.http.peers import NotSent, Peer, PeerClient, peer_of

pytestmark = pytest.mark.slow

SESSION_TIMEOUT_MS = 6_000


@pytest.fixture(scope="module")
def cell(tmp_path_factory) -> Iterator[Headquarters]:
    with contextlib.closing(Headquarters(tmp_path_factory.mktemp("cell"))) as made:
        made.start()
        assert made.command("user", "add", "other").returncode == 0
        yield made


async def advice(cell: Headquarters, words: str) -> str:
    """Run an operator's command, and return what it says is left to do."""
    done = await asyncio.to_thread(cell.command, *words.split())
    assert done.returncode == 0, done.stderr
    return done.stderr


def client(cell: Headquarters, user: str, hosts: str | None = None, **options) -> synod.Cell:
    login = credentials_in(cell.path / f"{user}.toml")
    options = {"timeout": PATIENCE_S, "session_timeout_ms": SESSION_TIMEOUT_MS, **options}
    return synod.connect(hosts or cell.cell, tls=login.tls(), auth=login.auth(has_tls=True), **options)


async def internal_port(reader: synod.Cell) -> Peer:
    """Return what a reader of the cell learns about the service's instance."""
    (name,) = await reader.children("/shards/shop/instances")
    return peer_of(Instance.decode(name, (await reader.get(f"/shards/shop/instances/{name}"))[0]))


async def accepts(port: Peer) -> bool:
    async with contextlib.aclosing(PeerClient()) as sender:
        try:
            async with await sender.request(port, "GET", b"/items/tea") as response:
                return response.status == 200
        except NotSent:
            return False


@pytest.mark.parametrize(
    ("before", "ending"),
    [
        (["user add leaver"], "user remove leaver"),
        (["user add leaked", "user renew leaked --out leaked.toml"], "user renew leaked --out leaked.toml"),
        (["user add narrowed --read-only"], "user set narrowed --below /reports"),
        (["member add-edge stolen"], "member remove stolen"),
    ],
    ids=["user", "token", "rights", "site"],
)
async def test_an_internal_port_rejects_the_secret_from_before_access_ended(cell: Headquarters, before, ending) -> None:
    """Meanwhile, each write of another user succeeds, and is applied once."""
    async with (
        client(cell, "other", session_timeout_ms=40_000) as other,
        httpx2.AsyncClient(transport=synod.Transport(other), timeout=PATIENCE_S) as web,
    ):
        url = f"http://shop/items/{before[0].split()[2]}"

        async def write_until_rejected(port: Peer) -> None:
            async with asyncio.timeout(60):
                while await accepts(port):
                    stock = (await web.get(url)).json().get("stock", 0)
                    assert (await web.post(url)).json()["stock"] == stock + 1

        first = await internal_port(other)
        for words in before:
            await advice(cell, words)
        if ending.startswith("member"):  # adding a site renews the secret too
            await write_until_rejected(first)
        known = await internal_port(other)
        assert await accepts(known)
        await advice(cell, ending)
        await write_until_rejected(known)
        assert await accepts(await internal_port(other))


async def test_a_removed_user_loses_its_lock_and_its_calls(cell: Headquarters) -> None:
    await advice(cell, "user add partner")
    async with (
        client(cell, "other", session_timeout_ms=40_000) as other,
        client(cell, "partner") as partner,
        httpx2.AsyncClient(transport=synod.Transport(partner), timeout=PATIENCE_S) as web,
    ):
        lock = partner.lock("/locks/removed")
        await lock.acquire()
        assert (await web.get("http://shop/process")).status_code == 200
        assert "renew the secrets of their internal ports" in await advice(cell, "user remove partner")
        assert await other.lock("/locks/removed").acquire(timeout=PATIENCE_S)
        assert not lock.is_valid
        await wait_until(lambda: partner.refusal)
        with pytest.raises(httpx2.ConnectError, match="no longer accepts its credentials"):
            await web.get("http://shop/process")


async def test_only_the_second_renewal_ends_a_token(cell: Headquarters, caplog) -> None:
    await advice(cell, "user add billing")
    async with client(cell, "billing", session_timeout_ms=40_000) as billing:
        assert "If it has leaked" in await advice(cell, "user renew billing --out billing.toml")
        await billing.create("/renewed")
        assert "renew the secrets of their internal ports" in await advice(
            cell, "user renew billing --out billing.toml"
        )
        await wait_until(lambda: "no longer accepts this client's credentials" in caplog.text)
        with pytest.raises(synod.Unavailable, match="because the cell no longer accepts its credentials"):
            await billing.wait_connected()


async def test_a_user_that_becomes_read_only_loses_its_lock_and_keeps_reading(cell: Headquarters) -> None:
    await advice(cell, "user add reports")
    async with client(cell, "other", session_timeout_ms=40_000) as other, client(cell, "reports") as reports:
        lock = reports.lock("/locks/narrowed")
        await lock.acquire()
        assert "end each session of reports" in await advice(cell, "user set reports --read-only")
        assert await other.lock("/locks/narrowed").acquire(timeout=PATIENCE_S)
        assert not lock.is_valid
        assert await reports.exists("/locks")


async def test_an_edge_site_closes_the_connections_of_a_removed_user(cell: Headquarters) -> None:
    """A read-only session exists only at the site."""
    await advice(cell, "user add till")
    site = await asyncio.to_thread(cell.add)
    site.start()
    await asyncio.to_thread(site.ready)
    own = tomllib.loads((site.data_dir / "client.toml").read_text())["cell"]
    async with client(cell, "till", own, read_only=True) as till:
        assert await till.exists("/shards")
        await advice(cell, "user remove till")
        await wait_until(lambda: till.refusal)
    assert "renew the secrets of their internal ports" in await advice(cell, "member remove store-17")
