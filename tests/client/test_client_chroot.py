"""A chroot: a client of `host:2181/team` sees that znode as `/`, on a synod cell and on Apache ZooKeeper."""

import asyncio

import pytest

import synod
from _waiting import PATIENCE_S, wait_until
from client.client_systems import Relay
from synod.base import BadArguments, ConfigError, NodeExists, NoNode
from synod.client import READ_ACL, Check, Create, Delete, SetData
from synod.client._internal import find_credentials, parse_hosts, split_chroot
from synod.wire import GetEphemerals, take_children


@pytest.mark.parametrize(
    ("text", "chroot"),
    [
        ("a:1", ""),
        ("a:1/", ""),
        ("a:1/team", "/team"),
        ("b, a:1/team/prod/\n", "/team/prod"),
        ("[::1]:2,a:1/队", "/队"),
    ],
)
def test_the_chroot_follows_the_last_address(text, chroot):
    """As in ZooKeeper's connection strings."""
    assert split_chroot(text)[1] == chroot
    assert parse_hosts(text)[-1] == ("a", 1)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("a:1/team,b:1/team", "once, after the last address"),
        ("a:1/team,b:1", "once, after the last address"),
        ("a:1//team", "invalid chroot"),
        ("a:1//", "invalid chroot"),
        ("a:1/team//", "invalid chroot"),
        ("a:1/team/../other", "invalid chroot"),
        ("a:1/team # production", "invalid chroot"),
        ("a:1/zookeeper/team", "outside /zookeeper"),
        ("/team", "no address"),
        ("zk://a:1/team", "is a URL"),
    ],
)
def test_a_malformed_chroot_is_refused(text, why):
    """It would otherwise silently name another environment."""
    with pytest.raises(ConfigError, match=why):
        synod.connect(text)


async def test_every_operation_stays_below_the_chroot(hosts, root, client):
    """The chroot and its parents are created. Results and errors have the application's paths."""
    inside, whole = await client(f"{hosts}{root}/prod"), await client(hosts)
    assert (inside.chroot, await inside.children("/")) == (f"{root}/prod", [])
    assert await inside.create("/a/b", b"1", makepath=True) == "/a/b"
    assert await inside.create("/a/n-", sequential=True) == "/a/n-0000000001"
    assert await inside.create("/", sequential=True) == "/0000000001"
    assert await inside.create(f"{root}/prod/x", makepath=True) == f"{root}/prod/x"
    await inside.set("/", b"top")
    await inside.sync()
    created, stat, *_ = await inside.multi([Create("/m"), SetData("/a/b", b"2"), Check("/a"), Delete("/0000000001")])
    assert (created, stat.version) == ("/m", 1)
    await inside.set_acl("/m", READ_ACL)
    assert (await inside.get_acl("/m"))[0] == (await whole.get_acl(f"{root}/prod/m"))[0] == list(READ_ACL)
    assert [(await whole.get(f"{root}/prod{path}"))[0] for path in ("", "/a/b")] == [b"top", b"2"]
    await inside.create("/e", ephemeral=True)
    assert await inside.submit(GetEphemerals("/"), "/", take_children, repeatable=True) == ("/e",)
    with pytest.raises(NoNode, match=" /missing:"):
        await inside.get("/missing")
    with pytest.raises(NodeExists, match=" /a:"):
        await inside.multi([Create("/a")])
    await inside.delete("/a", recursive=True)
    assert await whole.exists(f"{root}/prod/a") is None


async def test_the_chroot_is_not_deleted_from_inside_and_returns_when_it_is_needed(hosts, root, client):
    """An operator may delete an environment while its clients run."""
    inside, whole = await client(hosts + root), await client(hosts)
    with pytest.raises(BadArguments):
        await inside.delete("/", recursive=True)
    await whole.delete(root)
    assert await inside.create("/a/b", makepath=True) == "/a/b"
    await whole.delete(root, recursive=True)
    async with inside.lock("/lock"):
        assert await whole.children(root) == ["lock"]


async def test_a_chroot_that_cannot_be_created_is_reported(hosts, root, client):
    """The error names the chroot and the cure, instead of a missing znode at the first write."""
    await (await client(hosts)).create(root, acl=READ_ACL)
    with pytest.raises(ConfigError, match=f"the chroot {root}/prod does not exist.*ask an operator"):
        await client(f"{hosts}{root}/prod")
    assert await (await client(hosts + root)).children("/") == []


async def test_a_read_only_client_reports_a_missing_chroot(local_hosts, root, client):
    """It cannot create the znode."""
    with pytest.raises(ConfigError, match=f"the chroot {root} does not exist"):
        await client(local_hosts + root, read_only=True)


@pytest.mark.parametrize("reconnects", [False, True])
async def test_watches_fire_with_the_applications_paths(hosts, root, client, reconnects):
    """Data, existence and child watches are restored below the chroot after a reconnect."""
    async with Relay(hosts) as relay, synod.connect(relay.hosts + root) as watcher:
        writer, paths = await client(hosts + root), []
        await writer.create("/data")
        for read, path in ((watcher.get, "/data"), (watcher.exists, "/new"), (watcher.children, "/")):
            await read(path, watch=lambda event: paths.append(event.path))
        if reconnects:
            relay.cut()
            await wait_until(lambda: watcher.state == "suspended", "the cut")
            relay.mend()
            await watcher.wait_connected(timeout=PATIENCE_S)
        await watcher.sync()
        assert paths == []
        await writer.set("/data", b"1")
        await writer.create("/new")
        await wait_until(lambda: len(paths) == 3, "all watches")
        assert sorted(paths) == ["/", "/data", "/new"]


async def test_environments_have_separate_locks_and_queues(hosts, root, client):
    """Recipes need no knowledge of the chroot, and `/team` is not confused with `/team2`."""
    one, same, other = [await client(f"{hosts}{root}/{name}") for name in ("team", "team", "team2")]
    async with one.lock("/lock"), other.lock("/lock", timeout=0):
        waiting = asyncio.create_task((lock := same.lock("/lock")).acquire())
        await wait_until(lambda: _has_two(one), "the waiter")
    assert await waiting
    await lock.release()
    await synod.Queue(one, "/queue").put(b"item")
    assert await other.exists("/queue") is None
    async with await synod.Queue(same, "/queue").take(timeout=PATIENCE_S) as item:
        assert item.data == b"item"


async def _has_two(cell):
    return len(await cell.children("/lock")) == 2


async def test_a_synod_cell_is_recognized_below_a_chroot(local_hosts, root, client):
    """Otherwise the lease would be that of ZooKeeper: half as long."""
    cell = await client(local_hosts + root, session_timeout_ms=60_000)
    for _ in range(2):
        await cell.sync()
    assert cell._session._alive.vouched


def test_blocking_clients_take_the_chroot_from_the_variable_or_the_login(local_hosts, root, tmp_path, monkeypatch):
    """Child processes inherit both."""
    login = tmp_path / "client.toml"
    login.write_text(f'cell = "{local_hosts}{root}/file"')
    monkeypatch.setenv("SYNOD_CONFIG", str(login))
    with synod.BlockingCell() as cell:
        cell.create("/a")
    monkeypatch.setenv("SYNOD_CELL", f"{local_hosts}{root}/variable")
    with synod.BlockingCell() as cell:
        cell.create("/b")
    with synod.BlockingCell(local_hosts + root) as cell:
        assert (cell.children("/file"), cell.children("/variable")) == (["a"], ["b"])


def test_a_renewed_login_does_not_move_a_client_to_another_environment(tmp_path, monkeypatch):
    """The addresses of one environment must never be combined with the chroot of another."""
    login = tmp_path / "client.toml"
    login.write_text('cell = "127.0.0.1:1/prod"')
    monkeypatch.setenv("SYNOD_CONFIG", str(login))
    found = find_credentials()
    for cell, expected in (("127.0.0.1:2/staging", "127.0.0.1:1/prod"), ("127.0.0.1:3/prod", "127.0.0.1:3/prod")):
        login.write_text(f'cell = "{cell}"')
        found.renew()
        assert found.hosts == expected


def test_each_chroot_has_its_own_locks(synod_cell):
    """Two environments hold a lock of the same name."""
    with (
        synod.BlockingCell(f"{synod_cell.hosts}/shop/prod") as prod,
        synod.BlockingCell(f"{synod_cell.hosts}/shop/staging") as staging,
        prod.lock("/locks/report"),
        staging.lock("/locks/report"),
    ):
        assert prod.children("/") == ["locks"]
    assert synod_cell.connect_blocking().children("/shop") == ["prod", "staging"]
