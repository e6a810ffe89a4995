"""The writes of an edge site run in the cell, are then visible at the site, and fail quickly and truthfully while it is offline.

All times are virtual.
"""

import asyncio
import logging
import re

import pytest

import synod
from framework.service.shop_world import until
from framework.service.steps.edge_world import LARGE, EdgeWorld, run_at_site
from synod.framework.service.instance._edge import CALLER_KEPT_S

pytestmark = pytest.mark.slow

LIMIT_S = 5.0


def later(seconds: float, fault, *arguments) -> None:
    asyncio.get_running_loop().call_later(seconds, fault, *arguments)


# -- online ------------------------------------------------------------------------------------------------


def test_every_kind_of_write_runs_in_the_cell_and_is_then_visible_at_the_site() -> None:
    async def test(edge: EdgeWorld) -> None:
        edge.delay_observer(0.6)
        for sku, body in (("small", b""), ("large", LARGE)):
            assert (await edge.ask(f"/items/{sku}", body=body)).json == {"at": "cell"}
            assert await edge.stock(sku) == 1
        assert (await edge.ask("/items/failed/error")).status == 500
        assert await edge.stock("failed") == 1
        assert await edge.shop.add("called") == await edge.stock("called") == 1
        with pytest.raises(synod.service.CallFailed, match="after the commit"):
            await edge.shop.add("called", fails=True)
        assert await edge.stock("called") == 2
        assert (await edge.ask("/orders")).json == {"at": "cell"}
        for _ in range(2):
            assert (await edge.ask("/items/once", key="first")).status == 200
        assert await edge.stock("once") == 1
        assert not edge.runs["site"]

    run_at_site(test)


@pytest.mark.parametrize("action", ["stream", "sized"])
def test_a_stream_passes_as_it_arrives_and_ends_once_the_site_has_its_last_save(action: str) -> None:
    async def test(edge: EdgeWorld) -> None:
        edge.delay_observer(0.6)
        seen = []

        async def note(message: dict) -> None:
            seen.append((message.get("body"), await edge.stock("tea")))

        assert (await edge.ask(f"/items/tea/{action}", on_message=note)).body == LARGE + b"b"
        assert seen[0] == (None, 1)
        assert (b"b" if action == "sized" else b"", 2) in seen

    run_at_site(test)


def test_a_transaction_without_a_key_runs_wholly_in_the_cell() -> None:
    async def test(edge: EdgeWorld) -> None:
        assert (await edge.ask("/both")).json == {"at": "cell"}
        assert [await edge.stock(sku) for sku in ("left", "right", "timer")] == [1, 1, 0]
        edge.cut()
        assert (await edge.ask("/both")).problem == (503, "no")
        edge.mend()
        await asyncio.sleep(5)
        assert [await edge.stock(sku) for sku in ("left", "right", "timer")] == [1, 1, 1]
        assert not edge.runs["site"]

    run_at_site(test, atomic=True)


@pytest.mark.parametrize("body", [b"", LARGE], ids=["link", "http"])
def test_a_slow_handler_is_not_cut_short(body: bytes) -> None:
    async def test(edge: EdgeWorld) -> None:
        assert (await edge.ask("/items/tea/slow", body=body)).status == 200

    run_at_site(test)


def test_a_slow_handler_outlasts_an_outage_of_only_the_observer() -> None:
    async def test(edge: EdgeWorld) -> None:
        later(2, edge.cut_observer)
        later(9, edge.mend)
        assert (await edge.ask("/items/tea/slow")).status == 200

    run_at_site(test)


@pytest.mark.parametrize(("round_trip_s", "loss"), [(0.2, 0.01), (0.6, 0.0)])
def test_writes_succeed_over_a_bad_link(round_trip_s: float, loss: float) -> None:
    async def test(edge: EdgeWorld) -> None:
        for number in range(1, 41 if loss else 4):
            if number % 3:
                assert (await edge.ask("/items/tea", body=LARGE * (number % 3 - 1))).status == 200
            else:
                await edge.shop.add("tea")
            assert await edge.stock("tea") == number

    run_at_site(test, round_trip_s=round_trip_s, loss=loss)


def test_an_idle_site_ends_its_session_in_the_cell() -> None:
    async def test(edge: EdgeWorld) -> None:
        async def callers() -> int:
            return sum(name.startswith("caller-") for name in await edge.shop.service.cell.children("/shards/shop"))

        await edge.ask("/items/tea")
        assert await callers() == 0
        await edge.shop.add("tea")
        assert await callers() == 1
        await asyncio.sleep(CALLER_KEPT_S + 2)
        assert await callers() == 0
        assert await edge.shop.add("tea") == 3

    run_at_site(test)


# -- offline -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "body", [pytest.param(b"", id="link"), pytest.param(LARGE, id="http", marks=pytest.mark.thorough)]
)
def test_a_write_at_any_moment_of_a_cut_fails_in_time_and_tells_the_truth(body: bytes) -> None:
    async def test(edge: EdgeWorld) -> None:
        told = set()
        for cut_after_s in (-6, -2.5, -1, -0.01, 0.05, 0.15, 0.25, 0.35, 1.0, 2.3, 2.45, 2.55):
            assert (await edge.ask("/items/tea", body=body)).status == 200
            await asyncio.sleep(1)
            runs = edge.runs["cell"]
            later(max(cut_after_s, 0), edge.cut)
            await asyncio.sleep(max(-cut_after_s, 0))
            response = await edge.ask("/items/tea/brief", body=body)
            assert response.took_s - max(cut_after_s, 0) < LIMIT_S
            await asyncio.sleep(max(cut_after_s + 0.01 - response.took_s, 0))  # the response may precede the cut
            edge.mend()
            await asyncio.sleep(16 if body else 4)  # until no connection of before the cut is left
            if response.status != 200:
                told.add(response.problem)
                assert response.json["applied"] == "perhaps" or edge.runs["cell"] == runs, cut_after_s
            if cut_after_s == -6:
                assert (response.problem, response.took_s < 0.1) == ((503, "no"), True)
        assert told == {(503, "no"), (502, "perhaps")}

    run_at_site(test, keys={"POST /items/{sku}/brief": synod.Keyed("/items/{sku}", wait_s=60)})


def test_a_write_that_could_not_be_sent_after_a_cut_was_not_applied() -> None:
    async def test(edge: EdgeWorld) -> None:
        await edge.ask("/items/tea")
        await asyncio.sleep(1)
        edge.cut()
        for response in await asyncio.gather(edge.ask("/items/tea"), edge.ask("/items/tea", body=LARGE)):
            assert (response.problem, response.took_s < LIMIT_S) == ((503, "no"), True)

    run_at_site(test)


@pytest.mark.parametrize("atomic", [False, True])
def test_a_retry_that_finds_the_site_offline_does_not_deny_the_first_attempt(atomic: bool) -> None:
    async def test(edge: EdgeWorld) -> None:
        later(1.5, edge.owners[edge.owner_of("tea")].kill)
        later(1.55, edge.cut)
        assert (await edge.ask("/items/tea/brief", key="" if atomic else "first")).problem == (502, "perhaps")

    run_at_site(test, atomic=atomic)


def test_a_response_is_withheld_if_the_site_cannot_read_its_write() -> None:
    async def test(edge: EdgeWorld) -> None:
        await edge.shop.add("coffee")
        edge.cut_observer()
        call = asyncio.ensure_future(edge.shop.add("coffee"))
        response = await edge.ask("/items/tea", key="first")
        assert (response.problem, response.took_s < LIMIT_S) == ((502, "perhaps"), True)
        with pytest.raises(synod.OutcomeUnknown):
            await call
        with pytest.raises(synod.NotApplied):
            await edge.shop.add("coffee")
        edge.mend()
        await asyncio.sleep(3)
        assert (await edge.ask("/items/tea", key="first")).status == 200
        assert await edge.stock("tea") == 1

    run_at_site(test)


def test_a_local_route_tells_the_truth_about_its_calls_and_its_retry_completes_them() -> None:
    async def test(edge: EdgeWorld) -> None:
        async def retry() -> tuple[int, str]:
            return (await edge.ask("/calls", key="first")).problem

        await edge.shop.add("tea")
        later(1.5, edge.cut)  # between the two calls
        assert await retry() == (502, "perhaps")
        assert await retry() == (503, "no")
        assert [await edge.stock(sku) for sku in ("left", "right")] == [1, 0]
        edge.mend()
        await asyncio.sleep(5)
        assert (await edge.ask("/calls", key="first")).json == {"at": "site"}
        assert [await edge.stock(sku) for sku in ("left", "right")] == [1, 1]

    run_at_site(test)


def test_a_site_logs_that_a_firewall_blocks_its_writes(caplog: pytest.LogCaptureFixture) -> None:
    async def test(edge: EdgeWorld) -> None:
        edge.cut_ports()
        for _ in range(2):
            assert (await edge.ask("/items/tea")).problem == (503, "no")

    run_at_site(test)
    assert len(re.findall(r"cannot connect to the instance at 127\.0\.0\.1:\d+.*firewall", caplog.text)) == 1


def test_a_script_with_the_login_of_a_site_reads_offline() -> None:
    async def test(edge: EdgeWorld) -> None:
        await edge.shop.add("tea")
        edge.cut()
        await asyncio.sleep(6)
        async with edge.at_site().service.connect() as script:
            assert (await script.state_of("/items/tea"))["stock"] == 1

    run_at_site(test)


def test_a_cut_aborts_a_stream() -> None:
    async def test(edge: EdgeWorld) -> None:
        later(2, edge.cut)
        response = await edge.ask("/items/tea/stream")
        assert (response.body, response.is_aborted, response.took_s < 2 + LIMIT_S) == (LARGE, True, True)

    run_at_site(test)


def test_a_site_starts_offline_and_its_calls_resume_after_their_session_has_expired() -> None:
    async def test(edge: EdgeWorld) -> None:
        await edge.shop.add("tea")
        edge.cut()
        await asyncio.sleep(18)
        async with edge.at_site().service as started:
            assert (await started.state_of("/items/tea"))["stock"] == 1
        edge.mend()
        await asyncio.sleep(3)
        assert await edge.shop.add("tea") == 2

    run_at_site(test)


# -- changes in the cell -----------------------------------------------------------------------------------


def test_a_transaction_is_retried_once_its_owner_is_killed() -> None:
    async def test(edge: EdgeWorld) -> None:
        later(1.5, edge.owners[edge.owner_of("tea")].kill)
        assert (await edge.ask("/items/tea/brief")).status == 200
        assert (await edge.stock("tea"), edge.runs["cell"]) == (1, 2)

    run_at_site(test, atomic=True)


def test_no_write_fails_during_a_deploy() -> None:
    async def test(edge: EdgeWorld) -> None:
        async def deploy() -> None:
            for number in range(2):
                old = edge.in_cell[number]
                edge.must_restart.add(number)
                await until(lambda: edge.in_cell[number] is not old)  # noqa: B023 -- awaited in this iteration

        edge.delay_observer(0.6)
        deploying, count = asyncio.ensure_future(deploy()), 0
        while not deploying.done() or count < 5:
            assert (await edge.ask("/items/tea")).status == 200
            count += 1
        assert await edge.stock("tea") == count

    run_at_site(test)


def test_an_offline_site_does_not_delay_a_deploy() -> None:
    async def test(edge: EdgeWorld) -> None:
        await edge.shop.add("tea")
        assert len(await edge.shop.service.cell.children("/shards/shop/instances")) == len(edge.owners)
        edge.cut()
        number = edge.owner_of("tea")
        began = edge.simulation.now
        edge.must_restart.add(number)
        await until(lambda: not edge.must_restart)
        assert edge.simulation.now - began < 2

    run_at_site(test)


def test_the_cell_decides_the_key_if_the_site_runs_another_release(caplog: pytest.LogCaptureFixture) -> None:
    async def test(edge: EdgeWorld) -> None:
        for number in range(8):
            assert (await edge.ask(f"/items/{number}/add")).json == {"at": "cell"}
            assert await edge.stock(str(number)) == 1

    with caplog.at_level(logging.WARNING):
        run_at_site(test, site_options={"keys": {"POST /items/{sku}/add": synod.Keyed("/stock/{sku}")}})
    assert "releases with different keys" in caplog.text


# -- mistakes ----------------------------------------------------------------------------------------------


def test_what_cannot_work_at_a_site_names_its_cure() -> None:
    async def test(edge: EdgeWorld) -> None:
        with pytest.raises(synod.UserError, match=r"no copy of data in PostgreSQL.*state=True"):
            await edge.at_site(state="postgresql://127.0.0.1/shop").service.start()
        unknown = synod.Service("unknown", edge.shop._handle, key="/items/{sku}", cell="replica-2:2181")
        with pytest.raises(synod.UserError, match="Start it on the cell's machines first"):
            await unknown.start()
        cell, cure = edge.shop.service.cell, r"edge site.*synod\.connect\(\)"
        with pytest.raises(synod.UserError, match=cure):
            await cell.create("/flag")
        with pytest.raises(synod.UserError, match=cure):
            await cell.lock("/lock").acquire()
        with pytest.raises(synod.UserError, match=cure):
            cell.limit("/limit", rate=1)
        async with synod.connect("replica-2:2181") as writer, writer.lock("/lock"):
            pass

    run_at_site(test)
