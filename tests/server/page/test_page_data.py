"""What the page may show, to whom, and what an operator does there."""

import asyncio
import base64
import itertools
import json
import os
import re
import socket
import urllib.error
import urllib.request
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.parse import quote

import pytest

import synod
from _cells import STEADY, RealCell
from _cells import synod as typed
from _waiting import wait_for
from synod.admin.findings import Observations, diagnose
from synod.base import read_json
from synod.client import ACL, PERM_ALL, PERM_READ, Unavailable
from synod.core.replica import digest_identity
from synod.core.tree._acl import OPEN_ACL
from synod.core.tree._lock_handovers import Handovers
from synod.server.page import AuthorizedView
from synod.server.page._jobs import jobs
from synod.server.page._lock_queues import Contender, Queue
from synod.server.page._lock_troubles import deadlocks, long_waits
from synod.server.page._locks import LockScan, LockScanner
from synod.server.page._time_slice import TimeSlice
from synod.server.page._wait_cycles import find_cycles
from synod.tools.cli._dashboard import show

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cell(tmp_path_factory):
    """A cell for all tests of this module."""
    with RealCell(tmp_path_factory.mktemp("cell"), settings=STEADY) as running:
        yield running


def page(cell: RealCell, what: str, **headers: str):
    """Return a document of the page."""
    request = urllib.request.Request(f"http://127.0.0.1:{cell.http_ports[0]}/page/{what}", headers=headers)
    with urllib.request.urlopen(request, timeout=20) as answer:
        return read_json(answer.read())


def beside_page(cell: RealCell) -> str:
    """Return the client address of the replica that serves the page. That replica may lag behind a write to another one."""
    return cell.hosts.split(",")[0]


def test_a_lock_shows_its_holder_and_waiters_and_can_be_broken(cell):
    """Page, command, log and holder agree."""
    with synod.BlockingCell(beside_page(cell)) as one, synod.BlockingCell(beside_page(cell)) as two:
        lock = one.lock("/locks/a", identifier="<b>import</b>")
        assert lock.acquire()
        waiting = two.lock("/locks/a", identifier="next")
        assert not waiting.acquire(timeout=0.2)
        found = page(cell, "locks?path=" + quote("/locks/a", safe=""))["locks"][0]
        assert (found["queue"][0]["name"], found["token"]) == ("<b>import</b>", lock.fencing_token)
        shown = typed("locks", "/locks/a", cell=beside_page(cell)).stdout
        assert f"token {lock.fencing_token}, held for " in shown
        assert f"holds  <b>import</b> {socket.gethostname().partition('.')[0]}:{os.getpid()}" in shown
        done = typed("locks", "/locks/a", "--break", "--why", "hangs\nforged", cell=beside_page(cell))
        assert done.returncode == 0, done
        assert done.stdout.startswith("broke the lock at /locks/a. Its state is now:\nno client holds this lock\n")
        wait_for(lambda: not lock.is_valid, "the holder hears of it")
        with pytest.raises(synod.LockLost):
            lock.check()
        assert "lock: /locks/a was taken from <b>import</b> by an operator: hangs?forged" in "".join(
            cell.processes.output(i) for i in range(3)
        )
    assert typed("locks", "/locks/a/", cell=beside_page(cell)).returncode == 2, "it is no path, and not a free lock"
    refused = typed("locks", "/locks/a", "--break", cell=beside_page(cell))
    assert refused.returncode == 1
    assert "no client holds a lock at /locks/a" in refused.stderr


def waits(cell: RealCell) -> list[list[str]]:
    """Return the titles of the troubles about tasks that wait for each other."""
    titles = [one["title"] for one in page(cell, "now")["troubles"]]
    return [title for title in titles if title[0] == "Deadlock between the holders of {0} and {1}"]


async def test_two_tasks_that_wait_for_each_other_are_named(cell):
    """Each holds the lock that the other one wants; the page says so, and which they are."""
    async with synod.connect(beside_page(cell)) as client:
        first, second = asyncio.Event(), asyncio.Event()

        async def work(mine: str, others: str, own: asyncio.Event, other: asyncio.Event) -> None:
            async with client.lock(mine, identifier=f"holds {mine}"):
                own.set()
                await other.wait()
                async with client.lock(others):
                    pass

        tasks = [
            asyncio.create_task(work("/locks/x", "/locks/y", first, second)),
            asyncio.create_task(work("/locks/y", "/locks/x", second, first)),
        ]
        found = await asyncio.to_thread(wait_for, lambda: waits(cell), "a look that finds them")
        assert [title[1:] for title in found] == [["/locks/x", "/locks/y"]]
        said = "deadlock: the holders of /locks/x and /locks/y wait for each other"
        await asyncio.to_thread(
            wait_for, lambda: said in typed("locks", cell=beside_page(cell)).stdout, "the same in a terminal"
        )
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def test_access_lists_hold_on_the_page(cell):
    """A value and the names of children are shown only to a caller that may read them."""
    secret = [ACL(PERM_ALL, "digest", "anna:" + "x" * 28)]
    with synod.BlockingCell(beside_page(cell)) as client:
        client.create("/hidden", b"password", acl=secret)
        assert "hidden" in [child["name"] for child in page(cell, "tree?path=/")["children"]]
        with pytest.raises(urllib.error.HTTPError) as refused:
            page(cell, "tree?path=/hidden")
        assert refused.value.code == 404
        refused.value.close()
        assert page(cell, "tree?find=hidd")["paths"] == ["/hidden"]
        client.create("/locks/s", makepath=True)
        client.create("/locks/s/x__lock__", b"password", ephemeral=True, sequential=True, acl=secret)
        assert page(cell, "locks?path=/locks/s")["locks"][0]["queue"][0]["name"] == ""
        assert page(cell, "locks?find=passw")["locks"] == []


def test_a_path_below_a_hidden_directory_is_found_only_by_those_who_know_it(cell):
    """Access lists are not passed on: the lock is open to all, but only its owner may know the name of its directory."""
    hidden = [ACL(PERM_ALL, "digest", "anna:" + "x" * 28), ACL(PERM_ALL - PERM_READ, "world", "anyone")]
    with synod.BlockingCell(beside_page(cell)) as client:
        client.create("/team", acl=hidden)
        with client.lock("/team/merger/plan"):
            for named in ("locks?path=/team/merger/plan", "locks?find=/team/merger"):
                wait_for(lambda named=named: page(cell, named)["locks"], "a look that finds it")
            assert page(cell, "locks?find=merger")["locks"] == []
            assert page(cell, "tree?find=merger")["paths"] == []
            assert page(cell, "tree?find=/team/merger")["paths"][:2] == ["/team/merger", "/team/merger/plan"]
            assert "your credentials cannot read this lock" in typed("locks", "/team", cell=beside_page(cell)).stdout


def test_a_busy_lock_stays_in_the_list(cell):
    """All clients that the last look has found are gone, and others hold the lock and wait for it."""
    with synod.BlockingCell(beside_page(cell)) as client:

        def queue() -> list[str]:
            return [client.create("/busy/x__lock__", ephemeral=True, sequential=True, makepath=True) for _ in range(2)]

        def shown() -> list[int]:
            return [one["waiting"] for one in page(cell, "now")["locks"] if one["path"] == "/busy"]

        old = queue()
        wait_for(shown, "a look that finds it")
        queue()
        for path in old:
            client.delete(path)
        assert shown()


def test_what_one_login_has_seen_is_not_kept_for_another(cell):
    """Viewers share answers only if they have the same identities."""
    anna = {"Authorization": "Basic " + base64.b64encode(b"anna:x").decode()}
    with synod.BlockingCell(beside_page(cell)) as client:
        own = ACL(PERM_ALL, "digest", digest_identity(b"anna:x").decode())
        client.create("/anna", acl=[own, ACL(PERM_ALL - PERM_READ, "world", "anyone")])
        with client.lock("/anna/takeover"):
            for what, key in (("locks?find=takeover", "locks"), ("tree?find=takeover", "paths")):
                wait_for(lambda what=what, key=key: page(cell, what, **anna)[key], "a look that finds it")
                assert page(cell, what)[key] == []
            wait_for(lambda: page(cell, "now", **anna)["held"] == page(cell, "now")["held"] + 1, "one more for her")


def test_what_others_write_does_not_end_the_page(cell):
    """Values that are no JSON, or of other types, and names that look like those of contenders."""
    wrong = (
        b"[" * 100_000,
        b'{"version": 1, "values": {"a": NaN}}',
        b'{"instances": [[]], "owners": [0, {}]}',
        b'{"weight": []}',
        b'{"weight": %s, "due": 1e308}' % (b"9" * 400),
    )
    with synod.BlockingCell(beside_page(cell)) as client:
        for number, data in enumerate(wrong):
            for path in ("/services/odd/{}", "/shards/odd{}/table", "/jobs/odd/{}", "/settings/odd{}"):
                client.create(path.format(number), data, makepath=True)
        client.create(f"/locks/odd/x__lock__{'1' * 5_000}", ephemeral=True, makepath=True)
        for what in ("now", "locks", "services", "jobs", "settings"):
            assert page(cell, what), what
        for room in ("services", "shards", "jobs", "settings"):
            client.delete(f"/{room}", recursive=True)


def test_another_web_page_cannot_read_the_tree(cell):
    """Through a host name that it controls, which may resolve to this machine."""
    with pytest.raises(urllib.error.HTTPError) as refused:
        page(cell, "tree", Host="evil.example")
    assert refused.value.code == 403
    refused.value.close()


def test_services_are_listed(cell):
    """With their weight, and without what users wrote steering a terminal."""
    with synod.BlockingCell(beside_page(cell)) as client:
        client.create(
            "/services/shop/a", b'{"address": "http://10.0.0.1:8000", "weight": 0, "zone": "\\u001b[2J"}', makepath=True
        )
        client.create("/services/shop/b", b"[]")

    def shops() -> list[str]:
        found = [one["instances"] for one in page(cell, "services")["services"] if one["name"] == "shop"]
        return [instance["address"] for instance in itertools.chain(*found)]

    addresses = wait_for(shops, "a list that is newer than that of an earlier test")
    assert addresses[0] == "http://10.0.0.1:8000"
    assert json.loads(typed("services", "other", "--json", cell=beside_page(cell)).stdout)["services"] == []
    assert re.search(
        r"shop +http://10.0.0.1:8000 +a +\d+ \w+ +\?\[2J +0 +draining", typed("services", cell=beside_page(cell)).stdout
    )
    with synod.BlockingCell(beside_page(cell)) as client:
        client.delete("/services", recursive=True)


def contender(lock: str, session: int, number: int = 0, since_ms: int = 0) -> Contender:
    return Contender(
        f"/{lock}/c{session}__lock__1".encode(), number, session, since_ms, 0, is_shared=False, identifier=""
    )


def test_circles_are_found_once():
    """Two that wait for each other, and a third that waits for one of them."""
    a, b = contender("a", 1), contender("b", 2)
    assert [{one.path for one in cycle} for cycle in find_cycles({1: [b], 2: [a], 3: [a]})] == [{a.path, b.path}]
    assert find_cycles({1: [b], 3: [a]}) == []


async def test_two_clients_with_many_tasks_are_not_stuck(monkeypatch):
    """Where only sessions are known, a short wait of each for the other is usual. A long look gives way to other work."""
    clock = itertools.count()
    monkeypatch.setattr("synod.server.page._time_slice.time.perf_counter", lambda: next(clock))
    gave_way = []
    monkeypatch.setattr("synod.server.page._time_slice.asyncio.sleep", _noting(gave_way))
    for since_ms, circles_found in ((90_000, 0), (30_000, 1)):
        queues = {}
        for number in range(200):
            sessions = (1, 2) if number % 2 else (2, 1)
            path = f"/l{number}".encode()
            in_order = [contender(f"l{number}", one, place, since_ms) for place, one in enumerate(sessions)]
            queues[path] = Queue(path, in_order)
        nodes = {path: SimpleNamespace(acl=OPEN_ACL) for path in (b"/", *queues)}
        scan = LockScan(queues, 100_000)
        await scan.analyze(TimeSlice())
        visible = await scan.visible(AuthorizedView(SimpleNamespace(nodes=nodes), [], {}, 0))
        assert (len(visible.contended), visible.waiter_count, len(visible.cycles)) == (200, 200, circles_found)
    assert len(gave_way) > 10


async def test_a_writer_that_waits_for_the_second_reader_is_found():
    """A lock may have several holders, and each of them can be the one that waits for the writer."""
    readers = [replace(contender("shared", one, one), is_shared=True) for one in (1, 2)]
    queues = {
        b"/shared": Queue(b"/shared", [*readers, contender("shared", 3, 3)]),
        b"/other": Queue(b"/other", [contender("other", 3, 0), contender("other", 2, 1)]),
    }
    nodes = {path: SimpleNamespace(acl=OPEN_ACL) for path in (b"/", *queues)}
    scan = LockScan(queues, 100_000)
    await scan.analyze(TimeSlice())
    visible = await scan.visible(AuthorizedView(SimpleNamespace(nodes=nodes), [], {}, 0))
    assert [{one.path for one in cycle} for cycle in visible.cycles] == [{readers[1].path, b"/other/c3__lock__1"}]


async def test_a_circle_ends_when_one_client_stops_waiting():
    """At once: with many locks the next look is far away, and an operator would break a lock for nothing."""
    queues = {
        b"/a": Queue(b"/a", [contender("a", 1, 0), contender("a", 2, 1)]),
        b"/b": Queue(b"/b", [contender("b", 2, 0), contender("b", 1, 1)]),
    }
    paths = (b"/", *queues, *(one.path for queue in queues.values() for one in queue.contenders))
    view = AuthorizedView(
        SimpleNamespace(nodes={path: _znode(b"") for path in paths}, sessions={}, handovers=Handovers()), [], {}, 0
    )
    scan = LockScan(queues, 100_000)
    await scan.analyze(TimeSlice())
    visible = await scan.visible(view)
    assert len(list(deadlocks(view, visible))) == 1
    del view.tree.nodes[b"/b/c1__lock__1"]
    assert list(deadlocks(view, visible)) == []


async def _seen(sessions: dict[str, tuple[int, ...]]):
    """Return a view and the locks visible in it, whose contenders came long ago."""
    queues = {
        f"/{name}".encode(): Queue(
            f"/{name}".encode(), [contender(name, one, place) for place, one in enumerate(order)]
        )
        for name, order in sessions.items()
    }
    paths = [one.path for queue in queues.values() for one in queue.contenders]
    nodes = {b"/".join(path.split(b"/")[:depth]) or b"/": _znode(b"") for path in paths for depth in range(1, 7)}
    status = {"readable": True, "read_only": False, "dangers": [], "damage": [], "peers": []}
    view, scan = (
        AuthorizedView(SimpleNamespace(nodes=nodes, sessions={}, handovers=Handovers()), [], status, 100_000),
        LockScan(queues, 100_000),
    )
    await scan.analyze(TimeSlice())
    return view, await scan.visible(view)


async def test_candidates_of_synods_own_elections_do_not_wait():
    """A healthy service or job shows no wait. A user's lock below /jobs is a lock like any other."""
    names = ("shards/shop/planner", "jobs/shop/feed/leader", "jobs/shop/.beat", "jobs/nightly")
    view, visible = await _seen(dict.fromkeys(names, (1, 2)))
    assert ([queue.path for queue in visible.contended], visible.waiter_count) == ([b"/jobs/nightly"], 1)
    assert [one.path for one in long_waits(view, visible)] == ["/jobs/nightly"]


async def test_a_circle_of_three_names_all_its_locks():
    """The title is what an operator reads first."""
    (cycle,) = deadlocks(*await _seen({"a": (1, 2), "b": (2, 3), "c": (3, 1)}))
    [found] = diagnose(Observations(0, [], deadlocks=[cycle])).findings
    assert found.problem[1:] == ["/a, /b", "/c"]


async def test_long_lists_give_way(monkeypatch):
    """The replica does its other work between the parts of a list."""
    clock = itertools.count()
    monkeypatch.setattr("synod.server.page._time_slice.time.perf_counter", lambda: next(clock))
    gave_way = []
    monkeypatch.setattr("synod.server.page._time_slice.asyncio.sleep", _noting(gave_way))
    records = {f"/jobs/app/job{number}".encode(): _znode(b'{"state": "failed", "due": 1}') for number in range(200)}
    nodes = {b"/jobs": _znode(b"", b"/jobs/app"), b"/jobs/app": _znode(b"", *records), **records}
    found = await jobs(AuthorizedView(SimpleNamespace(nodes=nodes), [], {}, 0), TimeSlice())
    assert (len(found), len(gave_way)) == (200, 200)


async def test_a_look_reads_a_queue_again_only_if_it_has_changed():
    """To read the names is most of a look's cost."""
    path = b"/a/x__lock__1"
    node = SimpleNamespace(owner=1, ctime=0, czxid=5, data=b"", acl=OPEN_ACL)
    nodes = {b"/": _znode(b""), b"/a": SimpleNamespace(acl=OPEN_ACL, pzxid=5), path: node}
    tree, locks = SimpleNamespace(nodes=nodes, sessions={1: SimpleNamespace(ephemerals=[path])}), LockScanner()

    async def holder() -> Contender:
        scan = await locks.scan(tree, 0, TimeSlice())
        return (await scan.find(AuthorizedView(tree, [], {}, 0), "/a", TimeSlice()))[0].contenders[0]

    assert await holder() is await holder()
    node.czxid = nodes[b"/a"].pzxid = 7
    assert (await holder()).token == 7, "the same name was created again"


def _znode(data: bytes, *children: bytes) -> SimpleNamespace:
    return SimpleNamespace(data=data, children=children, acl=OPEN_ACL, version=0, mtime=0)


def _noting(calls: list[float]):
    async def sleep(seconds: float) -> None:
        calls.append(seconds)

    return sleep


def test_watching_prints_only_changes(monkeypatch, capsys):
    """Without a terminal a line stands for a change, not for a second that has passed."""
    looks = iter([{"now_ms": 1, "a": 1}, {"now_ms": 2, "a": 1}, Unavailable("it restarts"), {"now_ms": 3, "a": 2}])

    def scan() -> dict[str, int]:
        found = next(looks)
        if isinstance(found, Unavailable):
            raise found
        return found

    monkeypatch.setattr("synod.tools.cli._dashboard.time.sleep", lambda _: None)
    with pytest.raises(StopIteration):
        show(scan, str, as_json=True, watch=True)
    said = capsys.readouterr()
    assert [json.loads(line)["now_ms"] for line in said.out.splitlines()] == [1, 3]
    assert "it restarts" in said.err, "and a replica that is away for a moment does not end it"


def test_watching_on_a_terminal_outlasts_a_restart(monkeypatch, capsys):
    """A replica that is away for a moment does not end it."""
    scan = Mock(side_effect=[{"a": 1}, Unavailable("it restarts"), {"a": 2}])
    monkeypatch.setattr("synod.tools.cli._dashboard.time.sleep", lambda _: None)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    with pytest.raises(StopIteration):
        show(scan, str, as_json=False, watch=True)
    assert "{'a': 2}" in capsys.readouterr().out


def test_the_commands_say_when_the_replica_hears_no_majority(tmp_path):
    """What it last knew may be wrong by now."""
    with RealCell(tmp_path) as cell:
        for number in (1, 2):
            cell.processes.kill(number)
        wait_for(lambda: not page(cell, "now")["readable"], "the replica misses the others")
        assert "cannot reach a majority" in typed("locks", cell=cell.hosts).stdout
        assert json.loads(typed("services", "--json", cell=cell.hosts).stdout)["readable"] is False
