"""Tasks keep their guarantees while the instances reach the cell, but not each other. All times are virtual."""

import asyncio
import logging
from collections import Counter

import pytest

import synod
from framework.service.shop_world import until
from framework.tables import turns_world
from framework.tables.turns_world import INSTANCES, simulate
from synod.formats.services import shard_of
from synod.formats.state import AttemptCounts
from synod.framework.service.tasks import _outbox
from synod.tools.sim._app_sockets import Socket

pytestmark = pytest.mark.slow


class Worker(turns_world.Instance):
    def __init__(self, hosts):
        super().__init__(hosts)
        self.started, self.loop = [], asyncio.get_running_loop()

        @self.app.task
        async def work(name: str, seconds: float = 0.0):
            self.started.append(name)
            await asyncio.sleep(seconds)
            credit.send(name)

        @self.app.transaction
        async def credit(name: str):
            (await self.account(name)).balance += 1

        @self.app.task
        async def chain(left: int):
            self.started.append(left)
            if left:
                chain.send(left - 1)

        @self.app.task(run_s=1, attempts=2)
        async def hang():
            self.started.append(synod.current_run().idempotency_key)
            await asyncio.Event().wait()

        self.work, self.chain, self.hang = work, chain, hang


@pytest.fixture(autouse=True)
def workers(monkeypatch):
    monkeypatch.setattr(turns_world, "Instance", Worker)


@pytest.fixture
def close_ports(monkeypatch):
    def close(bank, how="refused"):
        loop_class = type(asyncio.get_running_loop())
        connect = loop_class.create_connection

        async def filtered(loop, protocol_factory, host, port, **options):
            if (host, port) not in loop._world.listeners:
                return await connect(loop, protocol_factory, host, port, **options)
            if how == "dropped":
                await loop.create_future()
            raise ConnectionRefusedError

        monkeypatch.setattr(loop_class, "create_connection", filtered)
        for instance in bank.instances.values():
            for transport in list(instance.loop._transports):
                if isinstance(transport, Socket):
                    transport.abort()

    return close


def starts(bank):
    return Counter(name for instance in bank.instances.values() for name in instance.started)


async def send_each(bank, names, send):
    async def handler(instance):
        for name in names:
            send(instance, name)

    assert (await bank.once("send", handler)).error is None


async def balanced(bank):
    logging.disable(logging.NOTSET)  # the simulation has switched logging off
    await until(lambda: len(bank.instances[0].app._instance.ownership.directory.table.instances) == INSTANCES)
    await asyncio.sleep(2)


async def check_applied_once(bank, names):
    accounts = (await bank.once("read", lambda instance: instance.accounts.find())).result
    assert starts(bank) == {account.name: account.balance for account in accounts} == dict.fromkeys(names, 1)
    assert all(instance.started for instance in bank.instances.values())


@pytest.mark.parametrize("how", ["refused", "dropped"])
def test_the_tasks_of_one_transaction_run_once_and_spread(close_ports, caplog, how):
    names = [str(number) for number in range(60)]

    async def script(bank):
        await balanced(bank)
        close_ports(bank, how)
        await send_each(bank, names, lambda instance, name: instance.work.send_after(int(name) % 3, name))
        await asyncio.sleep(30)
        await check_applied_once(bank, names)

    simulate(script)
    assert "open the internal ports" in caplog.text
    assert "will be retried" not in caplog.text


def test_a_sender_does_not_postpone_a_task_that_its_owner_is_running(close_ports):
    names = [str(number) for number in range(20)]

    async def script(bank):
        await balanced(bank)
        await send_each(bank, names, lambda instance, name: instance.work.send(name, 15))
        await until(lambda: len(starts(bank)) == len(names))
        close_ports(bank)
        await asyncio.sleep(30)
        await check_applied_once(bank, names)

    simulate(script)


def test_a_task_does_not_wait_for_the_periodic_scan(close_ports):
    async def script(bank):
        await balanced(bank)
        close_ports(bank)
        await asyncio.sleep(12)
        await send_each(bank, [15], lambda instance, left: instance.chain.send(left))
        await asyncio.sleep(20)

    assert starts(simulate(script)) == dict.fromkeys(range(16), 1)


def test_tasks_that_0_7_0_has_stored_in_random_buckets_run_once_after_the_ports_open(close_ports, monkeypatch):
    names = [str(number) for number in range(30)]

    async def script(bank):
        await balanced(bank)
        loop_class = type(asyncio.get_running_loop())
        connect = loop_class.create_connection
        close_ports(bank)
        with monkeypatch.context() as patch:
            patch.setattr(_outbox, "shard_of", lambda key, count: shard_of(f"/elsewhere{key}", count))
            await send_each(bank, names, lambda instance, name: instance.work.send(name, 12))
        await asyncio.sleep(45)
        assert len(starts(bank)) < len(names)
        monkeypatch.setattr(loop_class, "create_connection", connect)
        await asyncio.sleep(45)
        await check_applied_once(bank, names)

    simulate(script)


def test_a_task_is_retried_and_set_aside_under_its_name(close_ports, caplog):
    async def script(bank):
        await balanced(bank)
        close_ports(bank)
        await send_each(bank, range(12), lambda instance, _: instance.hang.send())
        await asyncio.sleep(25)

    assert [*starts(simulate(script)).values()] == 12 * [2]
    assert caplog.text.count("was set aside") == 12
    assert "the task hang was cancelled: it took more than 1 s" in caplog.text
    assert "/.synod/new" not in caplog.text


def test_a_task_that_keeps_crashing_leaves_time_for_restarts():
    """The successor of a dead owner finds the task at once, with the count that the dead owner has written."""

    async def script(bank):
        await balanced(bank)
        await send_each(bank, ["poison"], lambda instance, name: instance.work.send_after(3600, name))

        async def make_due(instance):
            outbox = instance.app._instance.storage.outbox
            [call] = await outbox.calls.read(await outbox.calls.names())
            crashed = call.with_counts(AttemptCounts(unfinished=2)).due_at(outbox.clock.wall_ms())
            await outbox.calls.replace(call.name, crashed)

        assert (await bank.once("crash", make_due)).error is None
        await bank.cell.set(f"/state/{turns_world.NAME}/turns", b"")  # makes all instances scan
        await asyncio.sleep(3.5)
        assert not starts(bank)
        await asyncio.sleep(2)
        assert starts(bank) == {"poison": 1}

    simulate(script)
