"""A client that only reads: `synod.connect(..., read_only=True)`."""

import pytest

import synod
from client.protocol.client_world import DATA, World
from synod import wire
from synod.base import MILLISECOND, SECOND
from synod.recipes import Cache, Counter, Queue, RWLock, Semaphore

LOCAL = 1 << 62


def greet(world: World, session_id: int) -> wire.ConnectRequest:
    request = world.dial()
    answer = wire.encode_connect_response(8_000, session_id, bytes(16), wire.READ_ONLY_ALWAYS)
    world.deliver(wire.framed(answer))
    return request


def test_a_lost_connection_is_no_end_of_the_session() -> None:
    """The next replica gives another session, and the client's watches go on from what it has seen."""
    world = World(read_only=True)
    assert greet(world, LOCAL + 1).read_only == wire.READ_ONLY_ALWAYS
    heard = []
    world.get(watcher=heard.append)
    ((header, _),) = world.arrived()
    world.answer(header.xid, DATA, zxid=40)
    world.cut()
    assert world.states() == ["connected", "suspended"]
    again = greet(world, LOCAL + 9)
    assert (again.session_id, again.last_zxid_seen) == (0, 40)
    assert world.states() == ["connected"]
    assert wire.XID_SET_WATCHES in [header.xid for header, _ in world.arrived()]


def test_the_age_is_told_by_the_answers_to_pings() -> None:
    """It counts from when the ping was sent, so that the way of the answer makes no state younger."""
    world = World(read_only=True)
    greet(world, LOCAL + 1)
    assert world.session.age(world.now) is None
    world.pass_time(0)
    world.now += 30 * MILLISECOND
    world.answer(wire.XID_PING, wire.pack_long(2_000))
    assert world.session.age(world.now) == 2_030 * MILLISECOND
    world.pass_time(SECOND)
    world.answer(wire.XID_PING, wire.pack_long(-1))
    assert world.session.age(world.now) is None


async def test_recipes_refuse_a_client_that_only_reads(local_hosts: str, root: str) -> None:
    """Each says so at once, instead of waiting for a cell that would never do it."""
    async with synod.connect(local_hosts) as cell:
        await cell.create(f"{root}/a", b"1", makepath=True)
    async with synod.connect(local_hosts, read_only=True) as site:
        assert (await site.get(f"{root}/a"))[0] == b"1"
        assert await site.children(root, max_age=30) == ["a"]
        for recipe in (
            lambda: site.lock(f"{root}/lock"),
            lambda: site.elect(f"{root}/lock"),
            lambda: site.limit(f"{root}/limit", rate=1),
            lambda: site.lease("a lock"),
            lambda: Semaphore(site, f"{root}/s", 2),
            lambda: RWLock(site, f"{root}/rw"),
            lambda: Queue(site, f"{root}/q"),
            lambda: Counter(site, f"{root}/c"),
        ):
            with pytest.raises(synod.UserError, match="this client is read-only"):
                recipe()
        with pytest.raises(synod.UserError, match="this client is read-only"):
            await site.claim(f"{root}/job")
        with pytest.raises(synod.UserError, match=f"set {root}/a: this client is read-only. Nothing was sent"):
            await site.set(f"{root}/a", b"2")
        async with Cache(site, root) as cache:
            assert cache.view == {"a": b"1"}


def test_threads_can_read_as_well(local_hosts: str) -> None:
    """With the same arguments."""
    with synod.BlockingCell(local_hosts, read_only=True) as site:
        assert "zookeeper" in site.children("/", max_age=30)
        assert site.exists("/none", max_age=30) is None
        assert site.get("/", max_age=30)[0] == b""
        with pytest.raises(synod.UserError, match="this client is read-only"):
            site.lock("/locks/a")


def test_a_client_that_only_reads_resumes_no_session() -> None:
    """That one may have locks, which it could not keep."""
    info = synod.client.SessionInfo(1, bytes(16), 4_000, "connected", "", 0)
    with pytest.raises(synod.UserError, match="cannot resume a session"):
        synod.connect("127.0.0.1:1", session=info, read_only=True)


async def test_it_reads_from_any_server(hosts: str, root: str) -> None:
    """Apache ZooKeeper gives it an ordinary session, and the client writes nothing there either."""
    async with synod.connect(hosts) as cell:
        await cell.create(root, b"1")
        async with synod.connect(hosts, read_only=True) as site:
            changes = site.watch(root)
            assert (await anext(changes)).data == b"1"
            await cell.set(root, b"2")
            assert (await anext(changes)).data == b"2"
            with pytest.raises(synod.UserError, match="this client is read-only"):
                await site.delete(root)
