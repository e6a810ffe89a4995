"""Only a writer of the namespace can call its workers, although every reader finds their secrets in the registry."""

import asyncio
import contextlib
import struct
from types import SimpleNamespace

import pytest

import synod
from _waiting import PATIENCE_S, wait_until
from framework.service.service_world import client_of
from synod import Request
from synod.base import NoAuth
from synod.client import ACL, OPEN_ACL, PERM_ALL, PERM_READ
from synod.formats.state import Layout, WorkerEntry, WorkerRegistry
from synod.framework.distributed_system.workers.common._frames import PROTOCOL_VERSION, Head, Hello, Kind
from synod.framework.distributed_system.workers.common._invocation import _current
from synod.framework.distributed_system.workers.common._values import encode_value
from synod.framework.http.peers import hash_of_proof

NODES = ["a", "b", "c"]
ONE_WRITER = [ACL(PERM_ALL, "auth", ""), ACL(PERM_READ, "world", "anyone")]
PREFIX = struct.Struct(">BI")


@pytest.fixture
async def shop(hosts, unique):
    """A namespace that only one user may write, and its worker. `paths` has the path of each request that has run."""
    layout, paths = Layout(f"system:{unique}"), []
    registry, lending = WorkerRegistry(layout.workers), asyncio.Queue()

    async def handler(request, _system):
        paths.append(request.path)
        if request.path == "lender":
            await lending.put(_current.get().id)
            await lending.join()

    async with client_of(hosts, auth=[("digest", "owner:secret")]) as writer, client_of(hosts) as reader:
        await writer.ensure_path(layout.root)
        await writer.set_acl(layout.root, ONE_WRITER)
        async with synod.AsyncDistributedSystem(NODES, writer, namespace=unique, handler=handler) as system:
            [name] = await reader.children(registry.entries)
            entry = WorkerEntry.decode((await reader.get(f"{registry.entries}/{name}"))[0])
            yield SimpleNamespace(
                system=system,
                writer=writer,
                reader=reader,
                root=layout.root,
                registry=registry,
                entry=entry,
                paths=paths,
                lending=lending,
            )


def frame(kind, *parts):
    return PREFIX.pack(kind, sum(map(len, parts))) + b"".join(parts)


@contextlib.asynccontextmanager
async def connection(entry, *, secret, proof):
    """Yield a function that sends all frames of a read without waiting for a grant, and returns the kind of the last frame."""
    host, _, port = entry.address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))

    async def call(path, lender_id=None):
        head = Head("read", "k", None, path, 0, 0, [], 0, {})
        first = frame(Kind.CLAIM) if lender_id is None else frame(Kind.BORROW, lender_id)
        writer.write(first + frame(Kind.HEAD, head.encode()) + frame(Kind.VALUE, *encode_value(None, "")))
        kind = Kind.GRANT
        async with asyncio.timeout(PATIENCE_S):
            while kind is Kind.GRANT:
                number, size = PREFIX.unpack(await reader.readexactly(PREFIX.size))
                await reader.readexactly(size)
                kind = Kind(number)
        return kind

    with contextlib.closing(writer):
        writer.write(frame(Kind.HELLO, Hello(PROTOCOL_VERSION, secret, proof).encode()))
        yield call


async def publish(shop, proof):
    return await shop.writer.create(f"{shop.registry.path}/caller-{hash_of_proof(proof.encode())}", ephemeral=True)


@pytest.mark.parametrize("handler", ["remote", print], ids=["caller", "worker"])
async def test_a_reader_cannot_open_a_system(handler, shop, unique):
    with pytest.raises(NoAuth):
        async with synod.AsyncDistributedSystem(NODES, shop.reader, namespace=unique, handler=handler):
            pass


async def test_a_system_whose_user_has_become_a_reader_cannot_call(shop, unique):
    await shop.writer.set_acl(shop.root, OPEN_ACL)
    async with synod.AsyncDistributedSystem(NODES, shop.reader, namespace=unique, handler="remote") as system:
        await shop.writer.set_acl(shop.root, ONE_WRITER)
        for kind in ("read", "write"):
            with pytest.raises(NoAuth, match="only a user that may write"):
                await system.process_request(Request(kind, "k", path="reader"), PATIENCE_S)
    assert await shop.system.process_request(Request("read", "k", path="writer"))
    assert shop.paths == ["writer"]


async def test_a_worker_declines_a_reader_that_knows_its_secret(shop):
    """The reader also knows the hash of a writer's proof, and cannot publish its own."""

    async def call(path, *, proof, secret=shop.entry.secret, lender_id=None):
        async with connection(shop.entry, secret=secret, proof=proof) as send:
            return await send(path, lender_id)

    await publish(shop, "genuine")
    with pytest.raises(NoAuth):
        await shop.reader.create(f"{shop.registry.path}/caller-{hash_of_proof(b'invented')}", ephemeral=True)
    lender = asyncio.create_task(shop.system.process_request(Request("read", "k", path="lender")))
    lender_id = await shop.lending.get()
    refusals = await asyncio.gather(
        call("invented proof", proof="invented"),
        call("no proof", proof=""),
        call("the hash as proof", proof=hash_of_proof(b"genuine")),
        call("borrowed slot", proof="invented", lender_id=lender_id),
        call("wrong secret", proof="genuine", secret="of an earlier worker"),
    )
    accepted = [await call("writer", proof="genuine"), await call("borrower", proof="genuine", lender_id=lender_id)]
    shop.lending.task_done()
    assert await lender
    assert (set(refusals), set(accepted)) == ({Kind.DECLINED}, {Kind.RESULT})
    assert shop.paths == ["lender", "writer", "borrower"]


async def test_an_open_connection_serves_no_longer_than_its_proof_lasts(shop):
    async def is_declined():
        return await send("former writer") is Kind.DECLINED

    znode = await publish(shop, "genuine")
    async with connection(shop.entry, secret=shop.entry.secret, proof="genuine") as send:
        assert await send("writer") is Kind.RESULT
        await shop.writer.delete(znode)
        await wait_until(is_declined, "a refusal", PATIENCE_S / 4, every_s=0.05)
