"""In virtual time: an overloaded instance serves at its capacity, and fails nobody who would be served without admission."""

import pytest
from admission_world import Call, World, served_rate, served_share
from hypothesis import given
from hypothesis import strategies as st

from synod.framework.service.admission._lane import RESERVE_S
from synod.framework.service.admission._loop_watch import Tick
from synod.framework.service.admission._overloads import Overloads
from synod.framework.service.admission._pace import Pace
from synod.framework.service.admission._queue import Queue
from synod.framework.service.admission._scheduler import Request

CAPACITY = 25
HANDLERS = {
    "def": [("thread", 0.16)],
    "computing": [("block", 0.04)],
    "writing": [("wait", 0.002), ("block", 0.04), ("wait", 0.005)],
    "in another task": [("wait", 0), ("hidden", 0.04), ("wait", 0)],
}


def overloaded(route, steps, factor=3, until=15, **options):
    world = World(**options)
    return world, world.arrivals(route, steps, rate=factor * CAPACITY, until=until)


@pytest.mark.parametrize("new_connections", [False, True])
@pytest.mark.parametrize("factor", [2, 5])
@pytest.mark.parametrize("route", HANDLERS)
def test_an_overloaded_instance_serves_at_its_capacity_and_recovers_at_once(route, factor, new_connections):
    world, peak = overloaded(route, HANDLERS[route], factor, new_connections=new_connections)
    after = world.arrivals(route, HANDLERS[route], rate=CAPACITY / 2, since=15, until=19)
    world.run()
    is_noticed_late = (route, factor, new_connections) == ("in another task", 5, False)  # only by its lost responses
    assert served_rate(peak, 12 if is_noticed_late else 5, 15) > 0.85 * CAPACITY  # reading the others takes up to 5%
    assert served_share(after) == 1
    if is_noticed_late:
        assert world.longest_iteration_s < 7, "the stall that the docstring of `_evidence` states"
    else:
        assert world.longest_iteration_s < 2, "the instance keeps its session"
    assert world.reported == {(route, "threads" if route == "def" else "cpu")}


@pytest.mark.parametrize("route", HANDLERS)
def test_without_admission_the_same_load_serves_nobody(route):
    world, peak = overloaded(route, HANDLERS[route], has_admission=False)
    world.run()
    assert served_rate(peak, 5, 15) == 0


@pytest.mark.parametrize("seed", range(4))
def test_a_cost_between_two_slow_queries_is_not_underestimated(seed):
    steps = [("wait", 0.02), ("block", 0.04), ("wait", 0.03)]
    world, _ = overloaded("report", steps, factor=5, new_connections=True, seed=seed)
    world.run()
    assert world.longest_iteration_s < 4 * 2 / 3, (
        "a client drops its connection after two thirds of its session timeout"
    )


def test_a_route_that_needs_a_thread_several_times_serves_at_its_capacity():
    world = World(threads=40)
    peak = world.arrivals("def", [("thread", 0.001), ("thread", 0.8), ("thread", 0.001)], rate=150, until=20)
    world.run()
    assert served_rate(peak, 6, 20) > 0.9 * 50


def test_many_routes_can_overload_the_loop_together():
    world = World(new_connections=True)
    peak = [call for n in range(15) for call in world.arrivals(f"r{n}", HANDLERS["computing"], rate=5, until=15)]
    world.run()
    assert served_rate(peak, 5, 15) > 0.85 * CAPACITY


def test_a_burst_in_one_iteration_does_not_cost_the_session():
    world = World()
    burst = [world.send(Call("computing", HANDLERS["computing"], 0, 60)) for _ in range(200)]
    world.run()
    assert (served_share(burst), world.longest_iteration_s < 1) == (1, True)


@pytest.mark.parametrize(
    ("route", "quiet_route", "steps", "rate"),
    [("def", "def quiet", [("thread", 0.01)], 10), ("writing", "quiet", [("wait", 0.05)], 100)],
)
def test_a_quiet_route_is_served_beside_an_overloaded_one(route, quiet_route, steps, rate):
    world, _ = overloaded(route, HANDLERS[route])
    quiet = world.arrivals(quiet_route, steps, rate=rate, until=15)
    world.run()
    since = 3 + (RESERVE_S if route == "def" else 0)  # until a caller leaves, all wait in order, partly inside the pool
    assert served_share([call for call in quiet if call.sent_at > since]) == 1


def test_a_quiet_route_is_served_beside_one_that_waits_and_then_computes():
    world = World()
    world.arrivals("costly", [("wait", 0.2), ("block", 0.04)], rate=5 * CAPACITY, until=15)
    quiet = world.arrivals("quiet", [("wait", 0.05)], rate=100, until=15)
    world.run()
    assert served_share([call for call in quiet if call.sent_at > 7]) == 1


def test_a_patient_caller_among_impatient_ones_is_served_no_later_than_without_admission():
    def answers(has_admission):
        world, _ = overloaded("def", HANDLERS["def"], until=40, has_admission=has_admission)
        patient = world.arrivals("def", HANDLERS["def"], rate=2, until=40, patience_s=600)
        world.run()
        return [call.answered_at for call in patient]

    assert all(ours <= plain + 0.01 for ours, plain in zip(answers(True), answers(False), strict=True))


def test_a_caller_that_outwaits_the_others_is_served_during_the_overload():
    world, peak = overloaded("def", HANDLERS["def"], until=60)
    patient = world.arrivals("def", HANDLERS["def"], rate=2, until=60, patience_s=10)
    world.run()
    assert served_share(patient) == 1
    assert served_rate(peak + patient, 5, 60) > 0.9 * CAPACITY


def patient_users(world):
    world.arrivals("def", HANDLERS["def"], rate=5, until=60, patience_s=1)
    return world.users("def", HANDLERS["def"], count=80, until=60, patience_s=5)


def cheap_and_costly_requests_of_one_route(world):
    costly = world.arrivals("query", [("block", 0.1)], rate=8, until=30, patience_s=4)
    return costly + world.arrivals("query", [("wait", 0.1)], rate=200, until=30, patience_s=4)


def a_busy_loop_whose_work_is_hidden(world):
    costly = world.arrivals("costly", [("wait", 0.002), ("hidden", 0.12)], rate=7, until=30, patience_s=5)
    return costly + world.arrivals("cheap", [("wait", 0.3)], rate=100, until=30, patience_s=5)


def callers_that_leave_by_design_while_a_job_blocks_the_loop(world):
    world.background(0.24, every_s=0, until=20)
    world.arrivals("search", [("wait", 0.5)], rate=100, until=1, patience_s=0.1)
    return world.arrivals("search", [("wait", 0.3)], rate=50, since=1, until=20, patience_s=5)


def long_polls_with_a_def_dependency(world):
    return world.arrivals("def", [("thread", 0.001), ("wait", 6)], rate=400, until=10, patience_s=7)


def long_polls_beside_work_that_fills_the_pool_without_admission(world):
    world.arrivals("def poll", [("thread", 0.001), ("wait", 30)], rate=20, until=1, patience_s=60)
    world.at(1, lambda: world.users("keyed", [("thread", 0.1)], count=8, until=15, patience_s=60))
    return world.arrivals("def page", [("thread", 0.001)], rate=10, since=2, until=15)


def reads_beside_keyed_writes_that_fill_the_pool(world):
    world.users("keyed", [("thread", 0.2)], count=20, until=15, patience_s=60)
    return world.arrivals("def page", [("thread", 0.02)], rate=20, since=1, until=15)


def a_burst_that_uses_another_pool_than_the_expected_one(world):
    return [world.send(Call("def", [("wait", 2)], 0, 3)) for _ in range(280)]


def waves_after_a_stall_of_an_upstream(world):
    world.stalls = [(4, 5.5)]
    return world.arrivals("answer", [("wait", 2), ("block", 0.04)], rate=0.7 * CAPACITY, until=50, patience_s=6)


def a_cold_cache(world):
    misses = [world.send(Call("page", [("block", 0.1), ("wait", 0.02)], 2, 3)) for _ in range(8)]
    return misses + world.arrivals("page", [("wait", 0.02)], rate=400, until=8, patience_s=3)


def busy_threads_beside_a_job_that_blocks_the_loop(world):
    world.background(0.4, every_s=0.3, until=40)
    return world.arrivals("def", HANDLERS["def"], rate=0.8 * CAPACITY, until=40, patience_s=3)


def a_burst_that_computes_and_then_waits_for_long(world):
    return [world.send(Call("chat", [("block", 0.01), ("wait", 10)], 0, 12)) for _ in range(150)]


@pytest.mark.parametrize("has_admission", [False, True])
@pytest.mark.parametrize(
    "load",
    [
        patient_users,
        waves_after_a_stall_of_an_upstream,
        a_cold_cache,
        busy_threads_beside_a_job_that_blocks_the_loop,
        cheap_and_costly_requests_of_one_route,
        a_busy_loop_whose_work_is_hidden,
        callers_that_leave_by_design_while_a_job_blocks_the_loop,
        long_polls_with_a_def_dependency,
        reads_beside_keyed_writes_that_fill_the_pool,
        a_burst_that_uses_another_pool_than_the_expected_one,
        long_polls_beside_work_that_fills_the_pool_without_admission,
        a_burst_that_computes_and_then_waits_for_long,
    ],
)
def test_a_load_that_is_served_without_admission_is_served_with_it(load, has_admission):
    world = World(has_admission=has_admission)
    calls = load(world)
    world.run()
    assert served_share(calls) == 1


@pytest.mark.parametrize(
    "tick",
    [Tick(0.1, 0.098, has_backlog=False), Tick(0.002, 0, has_backlog=True)],
    ids=["other work fills the loop", "connections keep coming"],
)
def test_paced_requests_do_not_wait_forever(tick):
    pace, starts = Pace(), []
    for _ in range(round(1.5 / tick.elapsed_s)):
        pace.tick(tick)
        starts.append(int(pace.starts))
    assert starts[0] == 0 < starts[-1]


def test_requests_still_start_if_accepting_alone_would_fill_the_loop():
    world = World(new_connections=True)
    flood = world.arrivals("cheap", [("block", 0.0005)], rate=3000, until=4, patience_s=60)
    world.run()
    assert served_rate(flood, 2, 4) > 500


@pytest.mark.parametrize(("concurrency", "bottleneck", "share"), [(None, "unknown", 0), (4, "concurrency", 1)])
def test_a_hidden_bottleneck_is_reported_and_its_remedy_works(concurrency, bottleneck, share):
    world, peak = overloaded("search", [("query", 0.16)], concurrency=concurrency)
    world.run()
    assert served_rate(peak, 5, 15) / CAPACITY == pytest.approx(share, abs=0.05)
    assert world.reported == {("search", bottleneck)}


@pytest.mark.parametrize(("concurrency", "share"), [(None, 0), ({"GET /search": 8}, 1)])
def test_the_advised_limit_of_a_route_works_and_leaves_other_routes_alone(concurrency, share, caplog):
    world, peak = overloaded("GET /search", [("query", 0.16)], concurrency=concurrency)
    peak += world.arrivals("HEAD /search", [("query", 0.16)], rate=2 * CAPACITY, until=15)
    polls = world.arrivals("GET /poll", [("wait", 20)], rate=10, until=15, patience_s=21)
    world.run()
    assert served_rate(peak, 5, 15) / CAPACITY == pytest.approx(share, abs=0.05)
    assert served_share(polls) == 1
    assert ('Pass `concurrency={"GET /search": N}`' in caplog.text) == (concurrency is None)


def test_a_limit_above_the_size_of_the_pool_keeps_the_wait_for_threads():
    world, peak = overloaded("def", [("thread", 0.16)], concurrency={"def": 100})
    world.run()
    assert served_rate(peak, 8, 15) > 0.9 * CAPACITY


def test_such_a_limit_keeps_that_wait_for_the_other_routes_of_the_pool():
    world = World(threads=40, concurrency={"def b": 60})
    calls = world.arrivals("def a", [("thread", 0.5)], rate=120, until=15)
    calls += world.arrivals("def b", [("thread", 0.5)], rate=60, until=15)
    world.run()
    assert served_rate(calls, 8, 15) > 0.85 * 80


def test_a_limited_route_that_computes_in_another_task_is_paced_although_no_response_is_wasted():
    """Otherwise, each iteration of the loop stays long, and accepts only one connection."""
    scheduler = World(concurrency={"report": 1}).scheduler
    running, leaving, waiting = requests = [Request() for _ in range(3)]
    for request in requests:
        scheduler.arrive(request, "report", 0)
    scheduler.tick(3, has_backlog=True)
    scheduler.withdraw(leaving, 3)
    scheduler.finish(running, 3, is_wasted=False)
    assert [*scheduler.starts(3)] == []
    scheduler.tick(scheduler.watch.tick_due, has_backlog=False)
    assert [*scheduler.starts(3.1)] == [waiting]


def test_a_quick_route_does_not_let_a_slow_burst_into_the_pool():
    world = World(threads=40)
    quick = world.arrivals("def quick", [("thread", 0.001)], rate=200, until=16, patience_s=3)
    world.arrivals("def slow", [("thread", 2)], rate=2000, since=4, until=4.1, patience_s=3)
    world.run()
    assert served_share(quick) > 0.75


def test_a_handler_that_is_canceled_at_a_disconnect_serves_at_its_capacity():
    world, peak = overloaded("django", [("wait", 0.16)], concurrency=4)
    world.run()
    assert served_rate(peak, 5, 15) > 0.9 * CAPACITY


def test_a_hidden_bottleneck_of_such_a_handler_is_reported():
    world, _ = overloaded("django", [("query", 0.16)])
    world.run()
    assert world.reported == {("django", "unknown")}


def test_callers_that_all_leave_by_design_are_no_overload():
    world = World()
    world.arrivals("poll", [("wait", 10)], rate=20, until=30, patience_s=5)
    world.run()
    assert not world.reported


def test_an_overload_is_logged_once_and_reported_for_another_minute(caplog):
    overloads = Overloads("shop")
    for second in range(0, 100, 2):
        overloads.note("GET /rare", "cpu", second)
    for second in range(100):
        overloads.note("GET /items", "threads", second)
    assert (overloads.current(159), overloads.current(160)) == ((("GET /items", "threads"),), ())
    [message] = caplog.messages
    assert "GET /items is overloaded. All threads are busy" in message


@given(st.lists(st.sampled_from(["a", "a", "b", "take", "leave"]), min_size=20, max_size=200))
def test_no_request_starts_later_than_in_order_of_arrival(events):
    queue, in_order = Queue(), []
    for number, event in enumerate(events):
        if event in "ab":
            queue.add(number, event)
            in_order.append(number)
        elif queue.waiting and event == "leave":
            queue.withdraw(next(iter(queue.waiting)))
        elif queue.waiting:
            queue.take()
            assert in_order.pop(0) not in queue.waiting
