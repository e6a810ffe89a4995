"""Node functions of a `DistributedSystem`: their weights, their state, and a lock that is lost while they run."""

import asyncio
import collections
from concurrent.futures import ThreadPoolExecutor

import pytest

import synod
from _cells import PATIENCE_S, wait_for
from synod import DistributedSystem, Request
from synod.base import UserError
from synod.framework.key_locks import lock_path
from synod.service import AsyncDistributedSystem, NodeUnreachable


def call(request):
    """A node that runs the request's value."""
    return request.value()


def add():
    item = synod.state()
    item["count"] = item.get("count", 0) + 1
    return item["count"]


async def add_later():
    await asyncio.sleep(0)
    return add()


@pytest.fixture(scope="module")
def cell():
    with synod.local() as local:
        yield local


@pytest.fixture(scope="module")
def system(cell):
    with DistributedSystem([call, call], cell.hosts, lock_timeout=PATIENCE_S, state=True) as made:
        yield made


def state_of(system, key):
    return system.process_request(Request("read", key, synod.state)).value


def delete_lock(cell, key):
    """Take the lock away without a word to its holder, as the expiry of a partitioned session does."""
    [holder] = cell.children(lock_path(key))
    cell.delete(f"{lock_path(key)}/{holder}")


def test_sync_and_async_functions_in_threads_lose_no_update(system, unique):
    with ThreadPoolExecutor(4) as pool:
        outcomes = pool.map(system.process_request, [Request("write", unique, work) for work in (add, add_later) * 10])
        assert sorted(outcome.value for outcome in outcomes) == list(range(1, 21))
    assert state_of(system, unique) == {"count": 20}


async def test_the_asyncio_system_has_the_same_state(system, cell, unique):
    async with AsyncDistributedSystem([call], cell.hosts, state=True) as twin:
        await asyncio.gather(*(twin.process_request(Request("write", unique, work)) for work in (add, add_later)))
    assert state_of(system, unique) == {"count": 2}


def test_a_failed_write_and_a_read_save_nothing(system, unique):
    with pytest.raises(ZeroDivisionError):
        system.process_request(Request("write", unique, lambda: add() / 0))
    with pytest.raises(UserError, match="is not JSON"):
        system.process_request(Request("write", unique, lambda: synod.state().update(a={1})))
    with pytest.raises(UserError, match="a read changed the state"):
        system.process_request(Request("read", unique, add))
    with pytest.raises(UserError, match="has no state"):
        system.process_request(Request("read", None, synod.state))
    assert state_of(system, unique) == {}


def test_the_next_node_does_not_see_the_changes_of_a_node_that_passed_the_request_on(system, unique):
    seen = []

    def flaky():
        seen.append(add())
        if len(seen) == 1:
            raise NodeUnreachable

    assert system.process_request(Request("write", unique, flaky))
    assert (seen, state_of(system, unique)) == ([1, 1], {"count": 1})


def test_a_write_that_lost_its_lock_is_not_saved(system, cell, unique, caplog):
    outcome = system.process_request(Request("write", unique, lambda: (add(), delete_lock(cell, unique))))
    assert (bool(outcome), outcome.lock_lost, outcome.value) == (False, True, None)
    assert state_of(system, unique) == {}
    assert f"a write lost the lock on its key '{unique}'" in caplog.text


def test_without_state_a_lost_lock_is_a_field_and_a_log_line(cell, unique, caplog):
    with DistributedSystem([call], cell.hosts) as system:

        def lose():
            lock = system.get_lock(unique, reentrant=True)
            cell.expire(cell.exists(lock.fence()).ephemeral_owner)
            wait_for(lambda: not lock.is_held, "the loss of the lock")

        assert not system.process_request(Request("write", unique, list)).lock_lost
        outcome = system.process_request(Request("write", unique, lose))
    assert (bool(outcome), outcome.lock_lost) == (True, True)
    assert "a write lost the lock on its key" in caplog.text


def test_a_write_runs_under_the_callers_lock_and_never_replaces_a_lost_one(system, cell, unique):
    """The caller may have read the key under the lock that it lost, so a new lock would hide a lost update."""
    again = Request("write", unique, add)
    with system.get_lock(unique) as lock:
        assert system.process_request(again).fencing_token == lock.fencing_token
        assert not system.process_request(Request("write", unique, lambda: system.process_request(again))).value
        assert lock.is_held
        cell.expire(cell.exists(lock.fence()).ephemeral_owner)
        wait_for(lambda: not lock.is_held, "the loss of the lock")
        outcome = system.process_request(again)
        assert (bool(outcome), outcome.lock_lost) == (False, True)
    assert system.process_request(again).value == 2


def test_state_expires(cell, unique):
    with DistributedSystem([call], cell.hosts, namespace=unique, state=True, state_ttl_s=1) as system:
        assert system.process_request(Request("write", "k", add)).value == 1
        wait_for(lambda: state_of(system, "k") == {}, "the expiry")


@pytest.mark.parametrize("nodes", ["shop", ["http://127.0.0.1:1", len]])
def test_state_is_refused_for_servers(nodes):
    with pytest.raises(UserError, match="nodes that are functions"):
        DistributedSystem(nodes, "local", state=True)


def big(_request):
    return "big"


def small(_request):
    return "small"


def shares(system, count):
    return collections.Counter(system.process_request(Request("read")).value for _ in range(count))


@pytest.mark.parametrize("weights", [(3, 1), (0.75, 0.25), (3e9, 1e9)])
def test_requests_follow_the_weights_of_a_mapping(cell, weights):
    with DistributedSystem(dict(zip((big, small), weights, strict=True)), cell.hosts) as system:
        assert abs(shares(system, 400)["big"] - 300) <= 1
        assert [(node.name, node.weight) for node in system.nodes] == [("big", weights[0]), ("small", weights[1])]


def test_bad_weights_are_refused_and_ignored_weights_are_reported(caplog):
    for weight in (-1, float("nan"), float("inf"), True, "3", None):
        with pytest.raises(UserError, match="the weight of big must be"):
            AsyncDistributedSystem({big: weight, small: 1})
    with pytest.raises(UserError, match="all weights are 0"):
        AsyncDistributedSystem({big: 0})
    AsyncDistributedSystem({big: 3, small: 1}, policy="random")
    assert "the weights of the nodes have no effect" in caplog.text


def test_weighted_measures_the_latency_of_listed_nodes(cell, monkeypatch):
    """Three times the weight and twelve times the latency give a quarter of the other node's share."""
    now = [0]
    for module in ("nodes._nodes", "requests._dispatch"):
        monkeypatch.setattr(f"synod.framework.distributed_system.{module}.now_micros", lambda: now[0])

    def taking(micros):
        def node(_request):
            now[0] += micros
            return micros

        return node

    with DistributedSystem({taking(60_000): 3, taking(5_000): 1}, cell.hosts, policy="weighted") as system:
        shares(system, 100)
        assert abs(shares(system, 500)[60_000] - 100) <= 5


def test_a_slow_first_request_does_not_starve_a_node(cell, monkeypatch):
    """A node that opens a connection or imports a module in its first request is as fast as the other one afterwards."""
    now, first = [0], [20_000]
    for module in ("nodes._nodes", "requests._dispatch"):
        monkeypatch.setattr(f"synod.framework.distributed_system.{module}.now_micros", lambda: now[0])

    def warm(_request):
        now[0] += 2_000

    def cold(_request):
        now[0] += first.pop() if first else 2_000
        return "cold"

    with DistributedSystem([warm, cold], cell.hosts, policy="weighted") as system:
        assert shares(system, 1_500)["cold"] > 700
