"""Which server gets a request: `rendezvous` is a consistent hash, and a full server is passed over."""

import asyncio
import contextlib
import socket

import pytest

from _waiting import wait_until
from framework.http.transport.http_world import answer_of, instance_of, manual_timeout
from synod import AsyncDistributedSystem, Request
from synod.balance import Outcome
from synod.framework.balance import Rendezvous
from synod.framework.distributed_system.nodes import Nodes
from synod.framework.key_locks import lock_path
from synod.service import NodeFailed, NodeLost, NodeRefused

URLS = [f"http://web{number}:8000" for number in range(12)]
OK, FULL = answer_of(200), answer_of(503, b"busy", synod_applied="no")


def placement(listed, *changes, policy="rendezvous"):
    """Return the node of each of 600 keys."""
    nodes, chosen = Nodes(listed, policy), []
    for change in changes:
        nodes.change(lambda change=change: change(nodes))
    for number in range(600):
        pick = nodes.pick(b"user%d" % number, set())
        nodes.done(pick, Outcome.SUCCESS, 0)
        chosen.append(nodes.node(pick))
    return chosen


@pytest.mark.parametrize("policy", ["rendezvous", lambda: Rendezvous(bound_percent=200)])
@pytest.mark.parametrize("nodes", [URLS, [f"node{number}" for number in range(12)]])
def test_only_the_keys_of_an_added_or_removed_node_move(nodes, policy):
    """Neither the order of the list matters, nor its length, whose number of digits is part of each endpoint's name."""
    nine = placement(nodes[:9], policy=policy)
    assert placement(nodes[:9][::-1], policy=policy) == nine
    ten = placement(nodes[:10], policy=policy)
    assert {new for old, new in zip(nine, ten, strict=True) if old != new} == {nodes[9]}
    eight = placement(nodes[1:9], policy=policy)
    assert {old for old, new in zip(nine, eight, strict=True) if old != new} == {nodes[0]}


def test_a_caller_that_changed_its_nodes_agrees_with_one_that_started_later():
    changes = (lambda nodes: nodes.added(URLS[3], None), lambda nodes: nodes.removed(URLS[0]))
    assert placement(URLS[:3], *changes) == placement(URLS[1:4])


def test_a_password_or_a_last_slash_moves_no_key():
    """A new password would otherwise empty all caches."""
    spelled = {url.replace("//", "//ann:secret@") + "/": url for url in URLS}
    assert [spelled[node] for node in placement(list(spelled))] == placement(URLS)


def test_a_url_that_is_listed_twice_gets_two_shares_of_the_keys():
    assert placement([URLS[0], URLS[1], URLS[0]]).count(URLS[0]) == pytest.approx(400, abs=40)


@pytest.fixture
async def servers():
    """Return a function that starts a server for each given response."""
    async with contextlib.AsyncExitStack() as closing:

        async def start(*answers):
            return [await closing.enter_async_context(instance_of(answer)) for answer in answers]

        yield start


@pytest.mark.parametrize("kind", ["read", "write"])
async def test_a_full_server_is_passed_over(cell, unique, servers, kind):
    first, second, idle = await servers(FULL, FULL, OK)
    async with AsyncDistributedSystem([first.url, second.url, idle.url], cell) as system:
        outcomes = [await system.process_request(Request(kind, unique, number)) for number in range(12)]
    assert {outcome.node for outcome in outcomes} == {idle.url}
    assert [asked.body for asked in idle.seen] == [b"%d" % number for number in range(12)]


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (answer_of(503), NodeFailed),
        (answer_of(503, synod_applied="perhaps"), NodeFailed),
        (answer_of(429), NodeRefused),
        (answer_of(429, synod_applied="no"), NodeRefused),
        (answer_of(500, synod_applied="no"), NodeRefused),
    ],
)
async def test_no_other_error_is_repeated(cell, unique, servers, answer, error):
    """A plain 503 may come after the work, and a 429 is about the caller."""
    one, two = await servers(answer, answer)
    async with AsyncDistributedSystem([one.url, two.url], cell) as system:
        with pytest.raises(error):
            await system.write(unique, 1)
    assert len(one.seen + two.seen) == 1


async def test_a_function_that_passes_on_a_refusal_is_not_run_again(cell, unique):
    """It may have done its own work before it called the full server."""
    ran = []

    def relay(request):
        ran.append(request)
        raise NodeRefused("full", 503, b"")

    async with AsyncDistributedSystem([relay, relay], cell) as system:
        with pytest.raises(NodeRefused):
            await system.write(unique, 1)
    assert len(ran) == 1


async def test_the_caller_gets_the_refusal_if_no_server_takes_the_request(cell, unique, servers):
    """Neither a server that is down changes the error, nor does a server with weight 0 get the overflow."""
    async with instance_of(OK) as down:
        pass
    one, two, drained = await servers(FULL, FULL, OK)
    async with AsyncDistributedSystem({one.url: 1, down.url: 1, two.url: 1, drained.url: 0}, cell) as system:
        for _ in range(8):
            with pytest.raises(NodeRefused) as caught:
                await system.write(unique, 1)
            assert (caught.value.status, caught.value.value) == (503, b"busy")
    assert (len(one.seen), len(two.seen), len(drained.seen)) == (8, 8, 0)


async def test_the_overflow_does_not_go_to_a_server_that_has_stopped_responding(still, cell, unique, servers):
    """A write that is certainly not applied is better than one whose outcome is unknown."""
    full, broken = await servers(FULL, b"")
    async with AsyncDistributedSystem([full.url, broken.url], cell) as system:
        with pytest.raises(NodeLost):
            await system.write(unique, 1)
        with pytest.raises(NodeRefused):
            await system.write(unique, 1)
    assert len(broken.seen) == 1


async def test_the_overflow_reaches_a_server_that_has_just_restarted(still, cell, unique, servers):
    """It is still ejected for refusing connections, but trying it loses nothing."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        [full], restarted = await servers(FULL), f"http://127.0.0.1:{listener.getsockname()[1]}"
        async with AsyncDistributedSystem([full.url, restarted], cell) as system:
            with pytest.raises(NodeRefused):
                await system.write(unique, 1)
            assert [node.state for node in system.nodes] == ["up", "failing"]

            async def respond(reader, writer):
                await reader.readuntil(b"\r\n\r\n")
                writer.write(OK)
                writer.close()

            async with await asyncio.start_server(respond, sock=listener.dup()):
                assert (await system.process_request(Request("read", unique))).node == restarted


async def test_no_server_is_tried_after_the_lock_was_lost_at_a_full_one(cell, unique, servers):
    async def lose_lock(_asked):
        [[lock]] = system._connection.locks._held.values()
        for name in await cell.children(lock_path(unique)):
            await cell.delete(f"{lock_path(unique)}/{name}")
        await wait_until(lambda: not lock.is_held, "the loss of the lock")
        return FULL

    one, two = await servers(lose_lock, lose_lock)
    async with AsyncDistributedSystem([one.url, two.url], cell) as system:
        outcome = await system.process_request(Request("write", unique))
    assert (outcome.handled, outcome.lock_lost, len(one.seen + two.seen)) == (False, True, 1)


async def test_a_write_that_times_out_says_what_happens_to_its_key(cell, unique, servers, monkeypatch):
    time_out = manual_timeout(monkeypatch)

    async def slow(_asked):
        time_out()
        await asyncio.Event().wait()

    [server] = await servers(slow)
    async with AsyncDistributedSystem([server.url], cell) as system:
        with pytest.raises(NodeLost, match=r"key stays locked .* Set request_timeout"):
            await system.write(unique, 1)
        with pytest.raises(NodeLost, match=r"may have been applied$"):
            await system.read(unique)
