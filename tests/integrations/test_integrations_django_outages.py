"""Django's rows follow the records of a commit whose outcome was unknown: a retry neither doubles nor loses them."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import socket
import threading
from types import SimpleNamespace
from unittest.mock import ANY

import pytest
from django.core.asgi import get_asgi_application
from django.db import transaction
from starlette.testclient import TestClient

import synod
from _waiting import wait_for, wait_until
from framework.state.state_databases import server, url
from integrations.django_shop import Shop, Tally, database, in_both_databases, urls
from synod.framework.state.cell import _cell_commits
from synod.framework.state.commit import Plan, Unconfirmed, Versioned
from synod.framework.state.location import open_store, options_of

pytestmark = pytest.mark.slow

either_loss = pytest.mark.parametrize("lost", ["request", "response"])


class Network:
    """A way to a store. Once `loses` is set, it loses the next commit's request or response, and is down until `mend`."""

    def __init__(self, family, address):
        self.loses, self.delayed, self.is_down, self._sockets = None, None, False, []
        self.ended = set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, args=(family, address), daemon=True).start()

    def _accept(self, family, address):
        with contextlib.suppress(OSError):
            while True:
                client, store = self._listener.accept()[0], socket.socket(family)
                self._sockets += [client, store]
                store.connect(address)
                line = SimpleNamespace(is_doomed=False)
                for arguments in ((client, store, line, True), (store, client, line, False)):
                    threading.Thread(target=self._pump, args=arguments, daemon=True).start()

    def _pump(self, source, sink, line, is_request):
        ends = [source, sink]
        with contextlib.suppress(OSError):
            while (data := source.recv(65536)) and not self.is_down:
                if is_request and self.loses and b'"count"' in data:
                    line.is_doomed, loses, self.loses = True, self.loses, None
                    if loses == "time":  # the store's end stays open
                        self.delayed, ends = (sink, data), [source]
                    if loses != "response":
                        break
                elif (line.is_doomed or self.delayed == (source, ANY)) and not is_request:
                    break
                sink.sendall(data)
        self.ended.add(source)
        if line.is_doomed:
            line.is_doomed, self.is_down = False, True
        for end in ends:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def mend(self):
        self.is_down = False

    def close(self):
        for end in (self._listener, *self._sockets):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()


@pytest.fixture
def store(request, synod_cell, monkeypatch):
    """The network to a store, and the options of a service that uses it."""
    monkeypatch.setattr(_cell_commits, "_PROBES_MAX", 0)  # each would take seconds
    if request.param == "cell":
        host, _, port = synod_cell.hosts.split(",")[0].rpartition(":")
        network = Network(socket.AF_INET, (host, int(port)))
        network.options = {"cell": network.address, "state": False}
    else:
        request.getfixturevalue("url")
        network = Network(socket.AF_UNIX, f"{request.getfixturevalue('server')}/.s.PGSQL.5432")
        network.options = {"cell": synod_cell.hosts, "state": f"postgresql://postgres@{network.address}/postgres"}
    with contextlib.closing(network):
        yield network


in_both_stores = pytest.mark.parametrize("store", ["cell", "postgresql"], indirect=True)


@pytest.fixture
def shop(urls, store, database):
    shop = Shop(urls, get_asgi_application(), database, **store.options)

    def sell():
        shop.count()
        shop.bill("tea")
        transaction.on_commit(lambda: shop.sent.append("mail"))

    shop.work, shop.sell = sell, shop.app.transaction(sell)
    with TestClient(shop.app, raise_server_exceptions=False) as shop.http:
        yield shop


@in_both_databases
@in_both_stores
@either_loss
def test_the_retry_of_a_request_leaves_one_row(shop, database, store, lost):
    def post(key):
        return shop.http.post("/sync", headers={"Idempotency-Key": key}).status_code

    assert post("first") == 200
    store.loses = lost
    assert post("second") == 502
    assert (shop.names(), shop.sent) == (["tea"], ["mail"])
    store.mend()
    wait_for(lambda: post("second") == 200)
    assert (shop.sent, shop.names(), shop.tally.blocking.get()) == (["mail"] * 2, ["tea"] * 2, Tally(2))


@in_both_stores
@either_loss
def test_the_rows_of_a_function_follow_its_records(shop, store, lost):
    def sell():
        with contextlib.suppress(synod.Unavailable):
            return shop.sell() or True

    shop.sell()
    store.loses = lost
    with pytest.raises(synod.OutcomeUnknown):
        shop.sell()
    store.mend()
    wait_for(sell)  # it needs SQLite's lock
    sales = 3 if lost == "response" else 2
    wait_for(lambda: len(shop.sent) >= sales)
    assert (len(shop.names()), len(shop.sent), shop.tally.blocking.get()) == (sales, sales, Tally(sales))


@pytest.mark.parametrize("store", ["cell"], indirect=True)
@either_loss
def test_the_rows_of_a_canceled_function_follow_its_records(shop, database, store, lost, monkeypatch):
    monkeypatch.setattr(_cell_commits, "_PROBES_MAX", 3)

    @shop.app.transaction
    async def sell():
        (await shop.tally.get()).count += 1
        await database.acreate(name="tea")

    async def cancel():
        selling = asyncio.create_task(sell())
        await wait_until(lambda: store.loses is None)
        selling.cancel()
        await asyncio.wait([selling])

    shop.sell()
    store.loses = lost
    shop.http.portal.call(cancel)
    wait_for(lambda: store.is_down)
    store.mend()
    shop.bill("next")  # it needs SQLite's lock
    assert shop.names().count("tea") == shop.tally.blocking.get().count == (2 if lost == "response" else 1)


async def write(backend, count, key="/tally"):
    [seen] = await backend.read([key])
    await backend.write(Plan({key: seen}, {key: Versioned(b'{"count":%d}' % count)}, [], [], [], [], set()))


async def answered(ask):
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(synod.Unavailable, synod.OutcomeUnknown, synod.SessionExpired):
                return await ask()
            await asyncio.sleep(0.05)


@pytest.fixture
async def backend(store):
    async with synod.connect(store.options["cell"]) as store.client:
        opened = await open_store(
            options_of(store.options["state"] or True, None)._replace(has_tables=True), store.client, "shop"
        )
        for count in (1, 2):  # prepares PostgreSQL's statement
            await write(opened.committer.backend, count)
        yield opened.committer.backend
        await opened.close()


async def unconfirmed(backend, store, lost):
    store.loses = lost
    with pytest.raises(Unconfirmed) as raised:
        await write(backend, 3)
    return raised.value.inquiry


@in_both_stores
@either_loss
async def test_a_later_commit_does_not_hide_an_outcome(backend, store, lost):
    inquiry = await unconfirmed(backend, store, lost)
    store.mend()
    await answered(lambda: write(backend, 1, "/other"))
    assert await answered(inquiry) is (lost == "response")


@pytest.mark.parametrize("store", ["cell"], indirect=True)
@either_loss
async def test_the_records_show_an_outcome_after_the_end_of_the_session(backend, store, lost, synod_cell):
    inquiry = await unconfirmed(backend, store, lost)
    await asyncio.to_thread(synod_cell.expire, store.client)
    store.mend()
    assert await answered(inquiry) is (lost == "response")


@pytest.mark.parametrize("store", ["postgresql"], indirect=True)
async def test_a_delayed_statement_cannot_apply_after_the_answer(backend, store):
    inquiry = await unconfirmed(backend, store, "time")
    store.mend()
    assert await answered(inquiry) is False
    to_server, statement = store.delayed
    with contextlib.suppress(OSError):
        to_server.sendall(statement)
    await wait_until(lambda: to_server in store.ended)
    assert b"2" in (await backend.read(["/tally"]))[0].state
