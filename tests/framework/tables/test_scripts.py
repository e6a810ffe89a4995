"""Scripts, workers and tests use tables without a running instance."""

# ruff: noqa: F401 -- pytest collects the imported fixtures

import asyncio
import signal
import subprocess
import sys
import threading
from dataclasses import dataclass

import fastapi
import pytest
from fastapi.testclient import TestClient

import synod
from _waiting import wait_for, wait_until
from framework.state.state_stores import few_shards
from synod.framework.service.instance import _background
from synod.framework.service.tasks import _outbox
from synod.framework.state.cell._cell_commits import CellCommits
from synod.testing import CellFixture


@dataclass
class Account:
    name: str
    balance: int = 0


class Bank:
    def __init__(self, **options):
        api = fastapi.FastAPI()
        self.app = app = synod.Service("bank", api, **options)
        self.table = table = app.table("/accounts/{name}", Account)
        self.accounts, self.mails = table.blocking, []

        @app.task
        def mail(to: str):
            self.mails.append(to)

        @app.transaction
        def deposit(name: str):
            (self.accounts.get(name) or self.accounts.add(Account(name))).balance += 1
            mail.send(name)

        @api.post("/{name}")
        @app.transaction
        async def deposit_async(name: str):
            (await table.get(name) or await table.add(Account(name))).balance += 1

        self.deposit, self.deposit_async = deposit, deposit_async


def threads():
    return [thread for thread in threading.enumerate() if thread.name == "synod-tables"]


def test_a_script_keeps_one_session_until_it_is_idle(synod_cell, monkeypatch):
    monkeypatch.setattr(_background, "IDLE_S", 1.0)
    bank, cell = Bank(), synod_cell.connect_blocking()
    assert bank.accounts.find() == []
    bank.deposit("ann")
    clients = cell.children("/state/bank/clients")
    bank.deposit("ann")
    assert (bank.accounts.find(), cell.children("/state/bank/clients")) == ([Account("ann", 2)], clients)

    @bank.app.transaction
    def takes_long():
        _background.test_fixtures.clear()
        bank.accounts.get("ann").balance += 1
        threading.Event().wait(1.5)

    takes_long()
    wait_for(lambda: not threads(), "the end of the thread")
    assert cell.children("/state/bank/clients") == ["has-calls"]
    assert bank.accounts.get("ann").balance == 3


def test_a_script_follows_the_configured_cell_and_later_tables(synod_cell, monkeypatch):
    bank = Bank()
    with CellFixture():
        bank.deposit("ann")
        closed = bank.app.table("/closed/{name}", Account).blocking
        assert (closed.count(), bank.accounts.count()) == (0, 1)
        with monkeypatch.context() as patch:
            patch.setenv("SYNOD_CELL", synod_cell.hosts)
            assert bank.accounts.count() == 0
        assert bank.accounts.count() == 1
    assert not threads()


def test_the_tasks_of_a_script_start_without_a_scan(synod_cell, monkeypatch):
    monkeypatch.setattr(_outbox, "SCAN_S", 3600)
    script, server = Bank(), Bank()
    script.deposit("before")
    with TestClient(server.app):
        wait_for(lambda: server.mails == ["before"], "the first task")
        script.deposit("during")
        wait_for(lambda: server.mails == ["before", "during"], "the second task")


@pytest.mark.abandons_sockets
def test_a_sync_test_needs_no_connection(synod_cell):
    bank, balances = Bank(), []

    def deposit_twice():
        bank.deposit("ann")
        asyncio.run(bank.deposit_async("ann"))
        balances.append((bank.accounts.get("ann").balance, asyncio.run(bank.table.first()).balance))

    deposit_twice()
    TestClient(bank.app).post("/ann")
    deposit_twice()
    with TestClient(bank.app) as client:
        client.post("/ann")
        deposit_twice()
    deposit_twice()
    assert balances == [(2, 2), (5, 5), (8, 8), (10, 10)]


@pytest.mark.abandons_sockets
async def test_an_async_test_needs_no_connection(synod_cell):
    bank = Bank()
    await bank.deposit_async("ann")
    TestClient(bank.app).post("/ann")
    await bank.deposit_async("ann")
    with TestClient(bank.app) as client:
        client.post("/ann")
        await bank.deposit_async("ann")
    async with bank.app.connect():
        await asyncio.to_thread(bank.deposit, "ann")
    async with bank.app:
        await bank.deposit_async("ann")
        await bank.app.run_calls()
    assert (await bank.table.find(), bank.mails) == ([Account("ann", 7)], ["ann"])


async def test_an_async_script_must_connect():
    with pytest.raises(synod.UserError, match=r"async with app\.connect\(\)"):
        await Bank().table.get("ann")


SCRIPT = """
import dataclasses, multiprocessing, sys, synod

app = synod.Service("bank")
Account = dataclasses.make_dataclass("Account", [("name", str), ("balance", int)])
accounts = app.table("/accounts/{name}", Account).blocking

@app.transaction
def deposit(name):
    (accounts.get(name) or accounts.add(Account(name, 0))).balance += 1

deposit("ann")
child = multiprocessing.get_context("fork").Process(target=deposit, args=["ann"])
child.start()
child.join()
deposit("ann")
assert accounts.migrate(lambda data: data.update(balance=data["balance"] | 4)) == 1
print(accounts.first().balance, flush=True)
while sys.stdin.readline():
    print(flush=True)
    deposit("ann")
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["exit", "ctrl-c"])
def test_a_script_forks_and_ends(synod_cell, ending):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-W", "ignore", "-c", SCRIPT], text=True, **pipes) as script:
        assert script.stdout.readline() == "7\n"
        cell = synod_cell.connect_blocking()
        assert len(cell.children("/state/bank/clients")) == 1, "the child has left"
        if ending == "ctrl-c":
            synod_cell.cut(seconds=3600)
            print(file=script.stdin, flush=True)
            script.stdout.readline()
            script.send_signal(signal.SIGINT)
            assert script.stderr.read().endswith("KeyboardInterrupt\n")
        else:
            assert (script.communicate()[1], script.returncode) == ("", 0)
            assert cell.children("/state/bank/clients") == []


async def test_the_first_transactions_of_a_script_share_one_preparation(synod_cell, monkeypatch):
    """A canceled caller does not stop it, its failure reaches all callers at once, and later callers try again."""
    app, repair, attempts = synod.Service("bank"), CellCommits.repair, []
    accounts, may_fail = app.table("/accounts/{name}", Account), asyncio.Event()

    async def fail_once(self):
        attempts.append(self)
        if len(attempts) == 1:
            await may_fail.wait()
            raise synod.Unavailable("an outage")
        await repair(self)

    @app.transaction
    async def add(number: int):
        await accounts.add(Account(str(number)))

    monkeypatch.setattr(CellCommits, "repair", fail_once)
    async with app.connect():
        first = asyncio.create_task(add(0))
        await wait_until(lambda: attempts)
        others = asyncio.gather(*map(add, range(1, 9)), return_exceptions=True)
        first.cancel()
        await asyncio.wait([first])
        may_fail.set()
        assert [type(error) for error in await others] == [synod.Unavailable] * 8
        await asyncio.gather(*map(add, range(50)))
        assert (await accounts.count(), len(attempts)) == (50, 2)
