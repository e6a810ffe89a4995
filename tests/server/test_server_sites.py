"""What the certificate of an edge site is good for. Voters and sites are real servers in this process."""

import asyncio
import contextlib
import ssl
from dataclasses import replace

import pytest

from _waiting import PATIENCE_S, wait_until
from server.site_cell import CELL_ID, KEYRING, Cell
from server.site_cell import cell as cell
from synod.base import LoginRequired, NoAuth
from synod.certs import Keyring, Pair, Pem, Secret, SiteId, client_context
from synod.client import connect
from synod.core.replica import USERS, decode_message, encode_message
from synod.server._peers import LEFT, REFUSED
from synod.server._run import Server
from synod.server._site_trust import rotation_warnings
from synod.server.http._operator import operator_routes
from synod.server.http._page_actions import Refused

pytestmark = pytest.mark.slow

INSTANCES = "CN=instances,O=synod"


def login(pair: Pair) -> ssl.SSLContext:
    return client_context(Pem(KEYRING.authorities, "ca"), (Pem(pair.cert, "cert"), Pem(pair.key, "key")))


def as_site(id_: int, incarnation: int = 1, cell_id: str = CELL_ID) -> ssl.SSLContext:
    return login(KEYRING.issue_site(SiteId(cell_id, id_, incarnation)))


def client(server: Server, tls: ssl.SSLContext):
    return connect(f"127.0.0.1:{server.config.client.port}", tls=tls)


def edited(hello: bytes, **fields: int) -> bytes:
    return encode_message(replace(decode_message(hello), **fields))


async def closes(reader: asyncio.StreamReader) -> None:
    with contextlib.suppress(ConnectionError):
        await asyncio.wait_for(reader.read(), PATIENCE_S)


async def http_status(server: Server, tls: ssl.SSLContext, method: str, path: str) -> int:
    reader, writer = await asyncio.open_connection("127.0.0.1", server.config.http.port, ssl=tls)
    head = "Host: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: 2"
    writer.write(f"{method} {path} HTTP/1.1\r\n{head}\r\n\r\n{{}}".encode())
    line = await reader.readline()
    writer.transport.abort()
    return int(line.split()[1])


async def test_the_certificate_of_a_site_is_a_login_only_at_that_site(cell: Cell) -> None:
    """So it has no client or HTTP connection that a removal would have to close, also not in a restored cell."""
    await cell.begin()
    voter, site = cell.running[1], await cell.add(16)
    assert await http_status(site, as_site(16), "GET", "/status") == 200
    async with client(site, as_site(16)) as local:
        assert ("x509", INSTANCES) in await local.who_am_i()
    of_another_cell = as_site(16, cell_id="0" * 32)
    for server, tls in ((voter, as_site(16)), (voter, of_another_cell), (site, as_site(17)), (site, as_site(16, 2))):
        assert await http_status(server, tls, "GET", "/status") == 401
        with pytest.raises(LoginRequired):
            async with client(server, tls) as refused:
                await refused.get("/")


async def test_a_site_has_no_operator_rights_whatever_its_config_says(cell: Cell) -> None:
    await cell.begin()
    voter, site = cell.running[1], await cell.add(16, auth={"operators": [INSTANCES]})
    paths = [route.path for route in operator_routes(voter.host, None, None)]
    assert {"/operator/member-add", "/backup/download"} < set(paths)
    for path in paths:
        assert [await http_status(server, as_site(16), "POST", path) for server in (voter, site)] == [401, 403], path
    async with client(site, as_site(16)) as local:
        with pytest.raises(NoAuth):
            await local.create(USERS.decode())
    async with client(voter, KEYRING.context()) as operator:
        await operator.create(USERS.decode())


async def test_a_site_cannot_vote(cell: Cell) -> None:
    await cell.begin(3)
    sites = [await cell.add(16), await cell.add(255)]
    leader, operator = await cell.leader(), await cell.operator()
    me = leader.config.id
    other, last = (id_ for id_ in (1, 2, 3) if id_ != me)
    with pytest.raises(Refused, match="never votes"):
        await operator.member_promote({"id": 16})
    with pytest.raises(Refused, match="can only be an observer"):
        await operator.member_add({"id": 4, **dict.fromkeys(("address", "client", "http"), "x.edge.invalid:1")})
    hello = cell.running[other].host.replica.hello(me)
    for tls in (as_site(16), as_site(other)):  # the second one is from a time when a site had this id
        assert (await cell.greet(me, tls, hello))[0].startswith(REFUSED)
    await cell.stop(other, last)
    await wait_until(lambda: not leader.host.replica.can_read)
    assert all(site.config.id in leader.host.replica.peers.connected for site in sites)


async def test_a_removal_closes_the_connections_also_at_a_replica_that_was_down(cell: Cell) -> None:
    await cell.begin(3)
    site = await cell.add(16)
    hellos = {id_: site.host.replica.hello(id_) for id_ in (1, 2, 3)}
    await cell.stop(16)
    up = (await cell.leader()).config.id
    down, third = (id_ for id_ in (1, 2, 3) if id_ != up)
    async with client(cell.running[down], KEYRING.context()) as writer:  # the log then records that the site is chosen
        await writer.create("/later")
    await cell.stop(down)
    first, stream = await cell.greet(up, as_site(16), hellos[up])
    assert not first.startswith(REFUSED)
    await (await cell.operator()).member_remove({"id": 16})
    await closes(stream)
    assert (await cell.greet(up, as_site(16), hellos[up]))[0].startswith(REFUSED + LEFT)

    await cell.stop(up, third)
    await cell.start(down)
    first, stream = await cell.greet(down, as_site(16), hellos[down])
    assert not first.startswith(REFUSED)
    await cell.start(up)
    await closes(stream)
    assert (await cell.greet(down, as_site(16), hellos[down]))[0].startswith(REFUSED + LEFT)


async def test_a_file_stays_revoked_when_its_id_and_name_are_used_again(cell: Cell) -> None:
    await cell.begin()
    voter = cell.running[1].host.replica
    for incarnation in (1, 2):
        site = await cell.add(16)
        async with client(site, as_site(16, incarnation)) as local:
            await local.create(f"/by-{incarnation}")
        if incarnation == 1:
            await (await cell.operator()).member_remove({"id": 16})
            await asyncio.wait_for(site.wait_stopped(), PATIENCE_S)
            await cell.stop(16)
    assert voter.configuration.retired == ()
    hello = site.host.replica.hello(1)
    await cell.stop(16)
    assert (await cell.greet(1, as_site(16), edited(hello, incarnation=1)))[0].startswith(REFUSED + LEFT)
    assert b"presented the certificate of the edge site" in (await cell.greet(1, as_site(16), hello))[0]
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await cell.greet(1, as_site(16, 2, cell_id="0" * 32), hello)
    assert not (await cell.greet(1, as_site(16, 2), hello))[0].startswith(REFUSED)


async def test_a_rotation_names_the_sites_with_a_file_of_the_old_secret(cell: Cell) -> None:
    await cell.begin()
    await cell.add(16)
    host, new = cell.running[1].host, Secret.new(1)
    rotations = [Keyring((KEYRING.signer, new)), Keyring((new, KEYRING.signer))]
    assert [each.rotates_to for each in (KEYRING, *rotations)] == ["", new.fingerprint, new.fingerprint]
    known = host.replica.configuration, host.security.site_issuers
    assert "site-16" in "".join(rotation_warnings(*known, new.fingerprint))
    assert rotation_warnings(*known, KEYRING.signer.fingerprint) == rotation_warnings(*known, "") == []


async def test_a_retired_id_does_not_revoke_the_certificate_of_a_machine(cell: Cell) -> None:
    """Clients of released cells may log in with it, and a machine that gets the id again has the same names."""
    await cell.begin()
    operator = await cell.operator()
    await operator.member_add({"id": 2, **dict.fromkeys(("address", "client", "http"), "127.0.0.1:1")})
    await operator.member_remove({"id": 2})
    assert await http_status(cell.running[1], login(KEYRING.issue_replica(CELL_ID, 2, [])), "GET", "/status") == 200


@pytest.mark.thorough
async def test_the_last_of_240_sites_joins_and_writes(cell: Cell) -> None:
    await cell.begin()
    operator = await cell.operator()
    for id_ in range(16, 255):
        at = dict.fromkeys(("address", "client", "http"), f"{id_:x<63}.edge.invalid:1")
        await operator.member_add({"id": id_, "role": "observer", **at})
    async with client(await cell.add(255), as_site(255)) as local:
        await local.create("/last", ephemeral=True)
