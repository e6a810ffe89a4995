"""An internal port replaces its secret when access ends, and no request of a caller with the current entry fails."""

import asyncio
import contextlib

import pytest

import synod
from _waiting import wait_until
from framework.http.peers.peer_world import echo, exchange, port_of, respond
from synod.formats.services import Instance
from synod.framework.http.peers import Links, NotSent, Peer, encode_request
from synod.framework.http.serving import SecretRenewal, _secret_renewal

HEAD = encode_request({"method": "POST", "path": "/", "headers": []}, b"", [])


async def accepts(peer: Peer) -> bool:
    async with exchange() as sender:
        with contextlib.suppress(NotSent):
            async with await sender.request(peer, "POST", b"/", body=b"a") as response:
                return response.status == 200
    return False


def entry_of(peer: Peer) -> Instance:
    return Instance("owner", peer.address, secret=peer.secret)


async def test_an_old_link_finishes_its_requests_and_takes_no_more():
    started, release, sent = asyncio.Event(), asyncio.Event(), []

    async def app(scope, receive, send):
        started.set()
        await release.wait()
        await respond(send)

    async def keep(message):
        sent.append(message)

    async with port_of(app) as port:
        with contextlib.closing(Links(60)) as links, contextlib.closing(Links(60)) as newer_links:
            old = entry_of(port.peer)
            link = await links.open(old)
            call = link.call(HEAD, b"")
            await started.wait()
            port.renew_secret()
            newer = await newer_links.open(entry_of(port.peer))
            port.revoke_earlier_secrets()
            await wait_until(lambda: link.is_retired, patience_s=10)
            release.set()
            await call.pass_back(keep)
            await newer.call(HEAD, b"").pass_back(keep)
            assert [message["status"] for message in sent if "status" in message] == [200, 200]
            with pytest.raises(NotSent):
                await links.open(old)


async def test_the_old_secret_is_valid_until_the_new_one_is_published(monkeypatch):
    """So an outage of the cell does not cut an instance off from its callers."""
    version, asked, written = [1], asyncio.Event(), asyncio.Event()

    async def access_version(_cell):
        return version[0]

    async def publish(_secret):
        asked.set()
        await written.wait()

    async def is_rejected():
        return not await accepts(old)

    monkeypatch.setattr(_secret_renewal, "access_version", access_version)
    monkeypatch.setattr(_secret_renewal, "has_logins", lambda _: True)
    monkeypatch.setattr(_secret_renewal, "OVERLAP_S", 0)
    async with synod.local() as local, local.connect() as cell, port_of(echo) as port:
        old, renewal = port.peer, SecretRenewal(cell, port, publish)
        await renewal.prepare()
        version[0] = 2  # while the first entry is written
        running = asyncio.create_task(renewal.run())
        try:
            async with asyncio.timeout(10):
                await asked.wait()
                assert port.peer != old
                assert (await accepts(old), await accepts(port.peer)) == (True, True)
                written.set()
                while not await is_rejected():
                    pass
            assert await accepts(port.peer)
        finally:
            running.cancel()
