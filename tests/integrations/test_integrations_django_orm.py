"""A lost attempt leaves no row of Django's ORM, and the last attempt's SQL behaves as it does without synod."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context

import fastapi
import pytest
from django.db import DatabaseError, IntegrityError, connection, connections, models, transaction
from django.http import HttpResponse
from django.test import Client
from starlette.testclient import TestClient

import synod
from _waiting import wait_for
from framework.state.state_databases import server, url
from integrations.django_shop import Tally, apart, database, in_both_databases, in_both_servers, shop, urls

pytestmark = pytest.mark.slow


@in_both_databases
@in_both_servers
@pytest.mark.parametrize("mode", ["autocommit", "atomic", "durable", "ATOMIC_REQUESTS"])
def test_a_restart_leaves_the_rows_and_hooks_of_one_attempt(shop, database, synod_cell, mode):
    hooks = []
    connections.settings["default"]["ATOMIC_REQUESTS"] = mode == "ATOMIC_REQUESTS"

    def block():
        is_block = mode in ("atomic", "durable")
        return transaction.atomic(durable=mode == "durable") if is_block else contextlib.nullcontext()

    def view():
        with block():
            shop.bill("before")
            transaction.on_commit(lambda: hooks.append(shop.names()))
        shop.count()
        with block():
            shop.bill("after")
        database.using("other").create(name="elsewhere")

    synod_cell.restart_transactions()
    assert (shop.post(view).status_code, shop.runs) == (200, 2)
    assert (shop.names(), shop.names("other"), hooks) == (["after", "before"], ["elsewhere"], [["after", "before"]])


@in_both_databases
@in_both_servers
def test_the_threads_and_aliases_of_an_async_view_share_its_rows(shop, database, synod_cell):
    def in_thread(name):
        try:
            with transaction.atomic():
                shop.bill(name, parent=database.get(name="first"))
        finally:
            connection.close()

    async def view():
        first = await database.acreate(name="first")
        await asyncio.to_thread(in_thread, "thread")
        await database.using("twin").acreate(name="twin", parent_id=first.id)
        await shop.tally.put(Tally())

    synod_cell.restart_transactions()
    assert shop.post(view).status_code == 200
    assert shop.names() == ["first", "thread", "twin"]


@in_both_databases
@in_both_servers
def test_buyers_that_compete_get_one_invoice_each(shop, database):
    def view():
        shop.count()
        with transaction.atomic():  # it reads first, which SQLite punishes
            database.count()
            shop.bill("tea")

    with ThreadPoolExecutor(8) as pool:
        assert {response.text for response in pool.map(shop.post, [view] * 16)} == {""}
    assert (len(shop.names()), shop.tally.blocking.get().count) == (16, 16)


@in_both_databases
def test_a_caught_error_undoes_only_its_own_statement_or_block(shop, database, synod_cell):
    def view():
        shop.count()
        with pytest.raises(IntegrityError), transaction.atomic():
            shop.bill("first block", parent_id=999)
        shop.bill("kept", number=1)
        with pytest.raises(IntegrityError):
            shop.bill("taken", number=1)
        with pytest.raises(IntegrityError):
            shop.bill("orphan", parent_id=999)
        with pytest.raises(DatabaseError), connection.cursor() as cursor:
            cursor.execute("SELECT * FROM absent")
        with pytest.raises(IntegrityError), transaction.atomic():  # noqa: PT012 -- the end of the block raises it
            shop.bill("later block", parent_id=999)
            transaction.on_commit(lambda: shop.sent.append("hook"))
        with transaction.atomic():  # a deferred constraint may be violated for a while
            shop.bill("child", parent_id=500, id=501)
            shop.bill("parent", id=500)
        with pytest.raises(IntegrityError):
            database.filter(id=500).delete()
        assert database.get_or_create(number=1)[0].name == "kept"

    synod_cell.restart_transactions()
    assert shop.post(view).status_code == 200
    assert (shop.names(), shop.sent) == (["child", "kept", "parent"], [])


def test_an_old_violation_in_sqlite_blocks_no_write(shop):
    with connection.constraint_checks_disabled():
        shop.bill("old", parent_id=999)
    assert shop.post(lambda: shop.bill("new")).status_code == 200
    assert shop.names() == ["new", "old"]


@in_both_servers
@pytest.mark.parametrize("status", [403, 500])
def test_a_view_that_fails_by_itself_keeps_its_rows(shop, status):
    def view():
        shop.count()
        shop.bill("audit")
        if status == 500:
            raise ValueError("broken")
        return HttpResponse(status=status)

    assert shop.post(view).status_code == status
    assert (shop.names(), shop.tally.blocking.get()) == (["audit"], None)


@in_both_servers
def test_a_commit_that_fails_leaves_no_row(shop):
    def view():
        shop.bill("tea")
        transaction.on_commit(lambda: shop.sent.append("hook"))
        shop.tally.blocking.add(Tally()).count = object()

    assert shop.post(view).status_code == 500
    assert (shop.names(), shop.sent) == ([], [])


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_a_failure_of_the_database_after_the_commit_is_no_success(shop, database):
    def view():
        shop.count()
        shop.bill("tea")
        pid = connection.connection.info.backend_pid
        apart(lambda: connection.cursor().execute("SELECT pg_terminate_backend(%s, 30000)", [pid]))

    response = shop.post(view)
    assert (response.status_code, response.json()["applied"], shop.names()) == (502, "perhaps", [])


@in_both_servers
def test_a_hook_can_send_a_task(shop, synod_cell):
    def view():
        shop.count()
        shop.bill("tea")
        transaction.on_commit(lambda: shop.notify.send("tea"))

    synod_cell.restart_transactions()
    assert shop.post(view).status_code == 200
    asyncio.run(shop.app.run_calls())
    assert shop.sent == ["tea"]


@in_both_databases
@pytest.mark.parametrize("how", ["save", "fenced"])
def test_a_view_can_commit_early(shop, database, how):
    seen = []

    def view():
        shop.bill("early")
        if how == "save":
            asyncio.run(synod.current_run().save())
        else:
            with synod.fenced(connection):
                shop.bill("fenced")
        seen.extend(shop.names())

    shop.work = view
    assert shop.http.post("/sync" if how == "save" else "/keyed").status_code == 200
    assert seen == (["early"] if how == "save" else ["early", "fenced"])


@in_both_databases
def test_a_transaction_function_and_a_test_client_restart_inside_their_callers_block(shop, database, synod_cell):
    def work():
        transaction.on_commit(lambda: shop.sent.append("hook"))
        shop.count()
        shop.bill("tea")

    shop.work = work
    synod_cell.restart_transactions()
    with transaction.atomic():
        shop.bill("caller")
        shop.app.transaction(work)()
        assert Client().post("/sync").status_code == 200
    assert (shop.names(), shop.sent) == (["caller", "tea", "tea"], ["hook", "hook"])


def test_a_sent_function_that_is_retried_leaves_one_row(shop):
    assert shop.post(lambda: shop.bill_later.send("tea")).status_code == 200
    wait_for(shop.names)
    assert (shop.runs, shop.names()) == (3, ["tea"])


@in_both_databases
@pytest.mark.parametrize("caller", ["async route", "sync route", "function"])
def test_other_frameworks_and_scripts_leave_one_row_for_each_call(synod_cell, database, caller):
    api = fastapi.FastAPI()
    app = synod.Service("shop", api)
    tally = app.table("/tally", Tally)

    @api.post("/async route")
    async def buy():
        await database.acreate(name="tea")
        (await tally.get() or await tally.add(Tally())).count += 1
        await database.acreate(name="cake")

    @api.post("/sync route")
    def buy_blocking():
        with contextlib.closing(connection):
            database.create(name="tea")
            (tally.blocking.get() or tally.blocking.add(Tally())).count += 1
            database.create(name="cake")

    async def script():
        await asyncio.gather(*(function() for _ in range(4)))

    function = app.transaction(buy)
    synod_cell.restart_transactions()
    with TestClient(app) as http, ThreadPoolExecutor(4) as pool:
        if caller == "function":
            http.portal.call(script)
        else:
            assert {response.status_code for response in pool.map(http.post, [f"/{caller}"] * 4)} == {200}
    assert database.count() == 8


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
@pytest.mark.parametrize("caller", ["view without tables", "view", "function"])
def test_attempts_that_update_two_rows_in_opposite_orders_both_succeed(shop, database, caller):
    uses_table = caller != "view without tables"
    shop.bill("first", id=101, number=100)
    shop.bill("second", id=102, number=200)
    orders, both_have_locks = [(101, 102), (102, 101)], threading.Barrier(2, timeout=30)

    def view():
        if uses_table:
            shop.count()
        is_first_attempt = bool(orders)
        first, second = orders.pop() if is_first_attempt else (101, 102)
        database.filter(id=first).update(number=models.F("number") + 1)
        if is_first_attempt:
            both_have_locks.wait()
        database.filter(id=second).update(number=models.F("number") + 1)

    with ThreadPoolExecutor(2) as pool:
        if caller == "function":
            function = shop.app.transaction(view)
            assert [*pool.map(apart, [function] * 2)] == [None, None]
        else:
            assert [response.status_code for response in pool.map(shop.post, [view] * 2)] == [200, 200]
    assert sorted(database.values_list("number", flat=True)) == [102, 202]
    assert shop.tally.blocking.get() == (Tally(2) if uses_table else None)
    assert uses_table or shop.runs == 2


def test_a_write_to_sqlite_reads_no_other_rows(shop, database):
    database.bulk_create(database.model(name="old", parent_id=1, id=number) for number in range(1, 5001))
    steps = []

    def view():
        connection.ensure_connection()
        connection.connection.set_progress_handler(lambda: steps.append(1), 1)
        invoice = database.create(name="new", parent_id=1)
        with transaction.atomic():
            invoice.save()
        invoice.delete()

    assert shop.post(view).status_code == 200
    assert 0 < len(steps) < 5000


def test_code_outside_an_attempt_waits_for_its_lock_in_sqlite(shop, database):
    has_begun, upserts = threading.Event(), []

    def upsert():  # it reads before it writes
        with contextlib.closing(connection):
            connection.ensure_connection()
            connection.connection.set_trace_callback(
                lambda sql: sql.startswith(("BEGIN IMMEDIATE", "INSERT")) and has_begun.set()
            )
            database.update_or_create(name="visit")

    def view():
        shop.bill("tea")
        upserts.append(Context().run(pool.submit, upsert))
        assert has_begun.wait(30)

    with ThreadPoolExecutor(1) as pool:
        assert shop.post(view).status_code == 200
    upserts[0].result()
    assert shop.names() == ["tea", "visit"]


@in_both_databases
@pytest.mark.parametrize("block", [contextlib.nullcontext, transaction.atomic])
def test_an_instance_that_a_lost_attempt_has_saved_overwrites_no_other_row(shop, database, synod_cell, block):
    kept, attempts = database.model(name="kept"), []

    @shop.app.transaction
    def place():
        if attempts:
            apart(lambda: shop.bill("of another buyer"))
        attempts.append(1)
        shop.count()
        with block():
            kept.save()

    synod_cell.restart_transactions()
    place()
    assert shop.names() == ["kept", "of another buyer"]


@in_both_databases
def test_the_instances_among_the_arguments_are_rolled_back_with_their_rows(shop, database, synod_cell):
    account = database.create(name="account", number=100)
    draft, new = database.create(name="draft"), database.model(name="new", parent=account)

    @shop.app.transaction
    def charge(invoices):
        shop.count()
        invoices["new"].parent.number -= 10
        invoices["new"].parent.save()
        invoices["new"].save(force_insert=True)
        invoices["draft"].delete()

    synod_cell.restart_transactions()
    charge({"new": new, "draft": draft})
    assert (account.number, database.get(name="account").number) == (90, 90)
    assert (shop.names(), database.get(name="new").id) == (["account", "new"], new.id)
