"""Django's SQL gives the same results in a view as without synod, or is refused before anything changes."""

# ruff: noqa: F401, F811 -- pytest collects the imported fixtures

import asyncio
import contextlib

import pytest
from django.db import DatabaseError, connection, connections, transaction
from django.db.backends.signals import connection_created
from django.db.models.expressions import RawSQL
from django.http import HttpResponse
from psycopg import IsolationLevel, sql

import synod
from framework.state.state_databases import server, url
from integrations.django_shop import Tally, apart, database, shop, urls

pytestmark = pytest.mark.slow

in_postgres = pytest.mark.parametrize("database", ["postgresql"], indirect=True)

SCHEMAS = {
    "postgresql": """
        CREATE TABLE notes (text text);
        CREATE TABLE ranks (n int UNIQUE DEFERRABLE INITIALLY IMMEDIATE);
        CREATE TABLE stamped (at timestamptz DEFAULT now());
        CREATE TABLE audited (text text);
        CREATE TABLE flagged (text text);
        CREATE TABLE labeled (text text DEFAULT set_config('shop.tenant', 'x', true));
        CREATE TABLE balanced (n int);
        CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN NEW.at = now(); RETURN NEW; END$$;
        CREATE TRIGGER touch BEFORE UPDATE ON stamped FOR EACH ROW EXECUTE FUNCTION touch();
        CREATE FUNCTION shown(comment text) RETURNS text LANGUAGE plpgsql AS $$BEGIN
            comment := trim(comment);
            RETURN CASE WHEN comment = '' THEN CASE WHEN true THEN comment END ELSE comment END; END$$;
        CREATE FUNCTION choose(n int) RETURNS void LANGUAGE plpgsql AS $$BEGIN
            CASE n WHEN 0 THEN NULL; ELSE INSERT INTO notes VALUES (CASE n WHEN 1 THEN 'one' END); END CASE; END$$;
        CREATE VIEW clock AS SELECT now() AS at;
        CREATE FUNCTION note(what text) RETURNS void LANGUAGE sql AS 'INSERT INTO notes VALUES (what)';
        CREATE OPERATOR !! (RIGHTARG = text, FUNCTION = note);
        CREATE FUNCTION share(n int) RETURNS int LANGUAGE sql AS 'SELECT 100 / n';
        CREATE FUNCTION total() RETURNS int LANGUAGE plpgsql AS $$DECLARE n int; BEGIN SELECT count(*) INTO n FROM notes; RETURN n; END$$;
        CREATE FUNCTION dynamic() RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE 'SELECT note(''dynamic'')'; END$$;
        CREATE PROCEDURE twice() LANGUAGE plpgsql AS $$BEGIN PERFORM note('one'); COMMIT; PERFORM note('two'); END$$;
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM note(NEW.text); RETURN NEW; END$$;
        CREATE TRIGGER audit AFTER INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit();
        CREATE FUNCTION flag() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN SET LOCAL shop.tenant = 'x'; RETURN NEW; END$$;
        CREATE TRIGGER flag AFTER INSERT ON flagged FOR EACH ROW EXECUTE FUNCTION flag();
        CREATE FUNCTION balance() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
            IF (SELECT sum(n) FROM balanced) <> 0 THEN RAISE 'unbalanced'; END IF; PERFORM note('checked'); RETURN NEW; END$$;
        CREATE CONSTRAINT TRIGGER balance AFTER INSERT ON balanced INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION balance();
    """,
    "sqlite": """
        CREATE TABLE notes (text text UNIQUE);
        CREATE TABLE carts (id integer PRIMARY KEY);
        CREATE TABLE lines (id integer PRIMARY KEY, cart REFERENCES carts ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED);
        CREATE TABLE shipments (line REFERENCES lines DEFERRABLE INITIALLY DEFERRED);
        CREATE TABLE orders (line);
        CREATE TRIGGER ship AFTER INSERT ON orders BEGIN INSERT INTO shipments VALUES (NEW.line); END;
        CREATE TABLE strict (n);
        CREATE TRIGGER veto BEFORE INSERT ON strict BEGIN SELECT RAISE(ROLLBACK, 'no'); END;
        INSERT INTO carts VALUES (1); INSERT INTO lines VALUES (1, 1); INSERT INTO shipments VALUES (1);
    """,
}

TENANT = "SELECT coalesce(current_setting('shop.tenant', true), '')"
IS_NEW = "SELECT now() = statement_timestamp()"


def run(statement, values=None):
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.fetchall() if cursor.description else None


def note(text):
    run("INSERT INTO notes VALUES (%s)", [text])


def block(*steps):
    def in_block():
        with transaction.atomic():
            return [run(step) if isinstance(step, str) else step() for step in steps]

    return in_block


def on_cursor(method, *arguments):
    return lambda: getattr(connection.cursor(), method)(*arguments) and None


def copy(statement, *rows):
    def copying():
        with connection.cursor() as cursor, connection.wrap_database_errors, cursor.copy(statement) as stream:
            return [stream.write_row(row) for row in rows] if rows else [*stream.rows()]

    return copying


def debug():
    connection.force_debug_cursor = True


def serializable():
    connection.ensure_connection()
    connection.connection.isolation_level = IsolationLevel.SERIALIZABLE


def write_while_returning():
    with connection.cursor() as cursor:
        return [note(f"for {text}") for (text,) in cursor.execute("UPDATE notes SET text = text RETURNING text")]


def commit_in_driver():
    connection.connection.commit()


def compiled_setting():
    with transaction.atomic():
        setting = RawSQL("set_config('shop.tenant', 'house', true)", [])
        connection.invoices.create(name=setting)


def wrapped_setting():
    with connection.execute_wrapper(lambda execute, statement, *rest: execute(f"{LOCAL}; {statement}", *rest)):
        run(A)


def rename_invoices():
    return connection.invoices.update(name=RawSQL("(SELECT at::text FROM clock)", []))


A, B = "INSERT INTO notes VALUES ('a')", "INSERT INTO notes VALUES ('b')"
NOTES = "SELECT text FROM notes ORDER BY 1"
LOCAL = "SET LOCAL shop.tenant = 'house'"
REPEATABLE = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"
LOCKS = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"

# The steps of each program, and what happens to it after the use of a table.
RESTARTS, REFUSED, RUNS_ONCE = "restarts", "refused", "runs once"
POSTGRES = {
    "composed": (RESTARTS, on_cursor("execute", sql.SQL("INSERT INTO {} VALUES ('a')").format(sql.Identifier("notes")))),
    "t-string": (RESTARTS, on_cursor("execute", t"INSERT INTO notes VALUES ({'a'})")),
    "bytes": (RESTARTS, on_cursor("execute", A.encode())),
    "callproc": (RESTARTS, on_cursor("callproc", "note", ["a"]), NOTES),
    "function": (RESTARTS, "SELECT note('a')", "SELECT share(5)", "/* first */ WITH n AS (SELECT note('b')) TABLE n"),
    "copy": (RESTARTS, copy("COPY notes FROM STDIN", ["a"]), copy("COPY notes TO STDOUT")),
    "copy with DEBUG": (RESTARTS, debug, copy("COPY notes FROM STDIN", ["a"])),
    "stream": (RESTARTS, lambda: [*connection.cursor().stream(f"{A} RETURNING text")], B),
    "failed callproc and copy": (RESTARTS, A, on_cursor("callproc", "share", [0]), copy("COPY ranks FROM STDIN", ["x"]), B),
    "failed executemany": (RESTARTS, A, on_cursor("executemany", "INSERT INTO ranks VALUES (%s)", [[1], [1]]), "TABLE ranks"),
    "trigger": (RESTARTS, A, "INSERT INTO audited VALUES ('b')", NOTES),
    "deferred trigger": (RESTARTS, A, "INSERT INTO balanced VALUES (1)", block("INSERT INTO balanced VALUES (1), (-1)"), NOTES),
    "immediate constraint": (RESTARTS, A, block("INSERT INTO ranks VALUES (1), (1)", "DELETE FROM ranks")),
    "setting": (RESTARTS, TENANT, "SET shop.tenant = 'ann'", A, TENANT),
    "local setting in the last block": (RESTARTS, A, block(LOCAL, B, TENANT)),
    "local setting in a block that reads": (RESTARTS, block("SELECT set_config('shop.tenant', 'x', true)"), A, TENANT),
    "local setting that is rolled back": (RESTARTS, A, block(LOCAL, "SELECT share(0)"), TENANT),
    "anything in the only block": (RESTARTS, block(LOCAL, "DO $$BEGIN PERFORM note('a'); END$$", "SELECT dynamic()", B)),
    "clock first": (RESTARTS, "SELECT total()", IS_NEW, "INSERT INTO stamped DEFAULT VALUES", A),
    "clock after a setting": (RESTARTS, "SET shop.tenant = 'ann'", "INSERT INTO stamped VALUES (now())", A),
    "hidden clock": (RESTARTS, A, "INSERT INTO stamped DEFAULT VALUES", "UPDATE stamped SET at = NULL", rename_invoices),
    "column named as a command": (RESTARTS, A, "SELECT shown('text')", B),
    "write in a CASE statement": (RESTARTS, "SELECT choose(1)"),
    "later block that only locks": (RESTARTS, A, block(LOCAL, "SELECT pg_advisory_xact_lock(1)", NOTES), TENANT, LOCKS, B),
    "hidden write in a block that locks": (RESTARTS, A, block("SELECT pg_advisory_xact_lock(1)", "SELECT !! 'b'")),
    "repeatable read": (RESTARTS, block(REPEATABLE, A)),
    "semicolons": (RESTARTS, block(f"{REPEATABLE};", "LOCK TABLE notes;", A)),
    "isolation level and a write in one text": (RESTARTS, block(f"{REPEATABLE}; {A}")),
    "serializable read": (RESTARTS, serializable, block(NOTES), A),
    "local setting": (REFUSED, block(LOCAL, A), TENANT),
    "set_config": (REFUSED, A, block("SELECT set_config('shop.tenant', 'house', true)", B), TENANT),
    "local setting of a wrapper": (REFUSED, wrapped_setting, TENANT),
    "set_config in RawSQL": (REFUSED, compiled_setting, TENANT),
    "local setting in a default": (REFUSED, "INSERT INTO labeled DEFAULT VALUES", TENANT),
    "local setting in a trigger": (REFUSED, "INSERT INTO flagged VALUES ('a')", TENANT),
    "transaction lock": (REFUSED, block("SELECT pg_advisory_xact_lock(1)", A), LOCKS),
    "temporary table": (REFUSED, block("CREATE TEMP TABLE t (n int) ON COMMIT DROP"), "TABLE t"),
    "clock": (REFUSED, A, "SELECT CURRENT_TIMESTAMP = statement_timestamp()"),
    "now": (REFUSED, A, IS_NEW),
    "dynamic SQL": (REFUSED, "SELECT dynamic()", A),
    "procedure that commits": (REFUSED, A, "CALL twice()"),
    "do": (REFUSED, "DO $$BEGIN PERFORM note('a'); END$$"),
    "vacuum": (REFUSED, A, "VACUUM notes"),
    "own transaction": (REFUSED, A, "BEGIN", B, "ROLLBACK"),
    "rollback in a block": (REFUSED, A, block(B, "ROLLBACK")),
    "isolation level of a statement": (REFUSED, A, block("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "SHOW transaction_isolation", B)),
    "isolation level of the driver": (REFUSED, serializable, A, block("SHOW transaction_isolation")),
    "serializable write": (REFUSED, serializable, block(A)),
    "isolation level after a setting": (RUNS_ONCE, "SET shop.tenant = 'ann'", block(REPEATABLE, "SHOW transaction_isolation", A)),
    "session lock": (RUNS_ONCE, "SELECT pg_advisory_lock(1)", A, "SELECT pg_advisory_unlock(1)", LOCKS),
    "commit of the driver": (RUNS_ONCE, A, commit_in_driver, B),
}  # fmt: skip
SQLITE = {
    "cascade": (RESTARTS, A, "DELETE FROM carts", block("DELETE FROM carts"), B),
    "trigger": (RESTARTS, A, "INSERT INTO orders VALUES (7)", "SELECT * FROM orders", B),
    "returning": (RESTARTS, A, B, write_while_returning),
    "or fail": (RESTARTS, A, "INSERT OR FAIL INTO notes VALUES ('b'), ('a')"),
    "failed executemany": (
        RESTARTS,
        on_cursor("executemany", "INSERT INTO notes VALUES (%s)", [["a"], ["a"], ["b"]]),
        on_cursor("executemany", "INSERT INTO shipments VALUES (%s)", [[1], [7], [1]]),
        "SELECT * FROM shipments",
    ),
    "new table": (RESTARTS, "CREATE TABLE extra (n)", "PRAGMA table_info(extra)", A),
    "pragmas that read": (RESTARTS, A, "PRAGMA user_version", "PRAGMA main.foreign_keys;", "PRAGMA quick_check(1)"),
    "first write rolls back": (RESTARTS, "INSERT INTO strict VALUES (1)", A),
    "trigger that rolls back": (REFUSED, A, "INSERT INTO strict VALUES (1)", B),
    "or rollback": (REFUSED, A, "INSERT OR ROLLBACK INTO notes VALUES ('a')", B),
    "script": (REFUSED, A, on_cursor("executescript", B)),
    "script in a block": (REFUSED, A, block("DELETE FROM orders", on_cursor("executescript", B))),
    "pragma after a write": (REFUSED, A, "PRAGMA foreign_keys = OFF", "PRAGMA foreign_keys"),
    "pragma": (RUNS_ONCE, "PRAGMA foreign_keys = OFF", "PRAGMA foreign_keys", A),
    "commit of the driver": (RUNS_ONCE, A, commit_in_driver, B),
    "last commit of the driver": (RUNS_ONCE, A, commit_in_driver),
}
PROGRAMS = {"postgresql": POSTGRES, "sqlite": SQLITE}


def create_schema():
    if connection.vendor == "sqlite":
        with connection.constraint_checks_disabled():
            for name in set(connection.introspection.table_names()) - {"shop_invoice"}:
                run(f"DROP TABLE {name}")
        connection.cursor().executescript(SCHEMAS["sqlite"])
    else:
        run("DROP SCHEMA IF EXISTS postgres CASCADE; CREATE SCHEMA postgres")  # the role's name puts it first
        run(SCHEMAS["postgresql"])


@pytest.fixture
def schema(database):
    apart(create_schema)
    yield
    if connection.vendor == "postgresql":
        apart(lambda: run("DROP SCHEMA postgres CASCADE"))


def results_of(steps, invoices):
    connection.invoices = invoices
    results = []
    for step in steps:
        try:
            results.append(run(step) if isinstance(step, str) else step())
        except DatabaseError as error:
            results.append(type(error))
    return results


@pytest.mark.parametrize(
    ("database", "name"), [(vendor, name) for vendor in PROGRAMS for name in PROGRAMS[vendor]], indirect=["database"]
)
@pytest.mark.usefixtures("schema")
def test_sql_works_as_without_synod_or_is_refused(shop, database, synod_cell, name):
    fate, *steps = PROGRAMS[connection.vendor][name]
    seen = []

    def view_without_table():
        seen.append(results_of(steps, database))

    def view():
        shop.count()
        view_without_table()

    def outcome_of(call):
        seen.clear()
        apart(create_schema)
        call()
        return seen[-1:], apart(lambda: run(NOTES))

    expected = outcome_of(lambda: apart(view_without_table))
    assert outcome_of(lambda: shop.post(view_without_table).raise_for_status()) == expected

    synod_cell.restart_transactions()
    if fate == REFUSED:
        assert outcome_of(lambda: shop.post(view)) == ([], [])
        assert "Nothing was written" in shop.post(view).json()["detail"]
        with pytest.raises(synod.UserError, match="an early commit of Django's database"):
            apart(shop.app.transaction(view))
        assert (apart(lambda: run(NOTES)), shop.tally.blocking.get()) == ([], None)
    else:
        for call in (lambda: shop.post(view).raise_for_status(), lambda: apart(shop.app.transaction(view))):
            assert outcome_of(call) == expected
            assert len(seen) == (2 if fate == RESTARTS else 1)


@in_postgres
@pytest.mark.usefixtures("schema")
@pytest.mark.parametrize("status", [200, 409, 500])
def test_a_caught_refusal_fails_the_attempt_and_names_its_cause(shop, database, status):
    @shop.app.transaction
    def buy():
        shop.count()
        with transaction.atomic():
            run(t"/* first */ SET LOCAL shop.tenant = {'secret':l}")
            note("a")
        run(TENANT)

    def view():
        with contextlib.suppress(synod.UserError):
            buy()
        with contextlib.suppress(synod.UserError):
            run("SELECT pg_advisory_lock(1)")
        return HttpResponse(status=status)

    def raise_another_error():
        view()
        raise LookupError

    response = shop.post(view)
    assert (response.status_code, "secret" in response.text) == (500, False)
    assert "`SET LOCAL shop.tenant ...`" in response.json()["detail"]
    with pytest.raises(synod.UserError, match="SET LOCAL"):
        apart(shop.app.transaction(view))
    with pytest.raises(LookupError):
        apart(shop.app.transaction(raise_another_error))
    assert (run(NOTES), shop.tally.blocking.get()) == ([], None)


@in_postgres
@pytest.mark.usefixtures("schema")
@pytest.mark.parametrize("around", [contextlib.nullcontext, transaction.atomic])
def test_a_view_that_has_saved_can_run_any_sql(shop, database, around):
    def view():
        note("first")
        with around():  # as with ATOMIC_REQUESTS
            shop.count()
            asyncio.run(synod.current_run().save())
            block(LOCAL, A)()
        return HttpResponse(repr(run(TENANT)))

    assert shop.post(view).text == "[('',)]"
    assert (run(NOTES), shop.tally.blocking.get()) == ([("a",), ("first",)], Tally(1))


@in_postgres
@pytest.mark.usefixtures("schema")
def test_a_setting_works_on_a_standby(shop, database):
    # These functions stand in for those of a server in recovery.
    run("CREATE FUNCTION pg_is_in_recovery() RETURNS bool LANGUAGE sql AS 'SELECT true'")
    run("CREATE FUNCTION pg_current_xact_id() RETURNS xid8 LANGUAGE plpgsql AS $$BEGIN RAISE 'in recovery'; END$$")
    connections.settings["default"]["OPTIONS"]["options"] = "-c search_path=postgres,pg_catalog"

    def view():
        shop.count()
        run("SET shop.tenant = 'ann'")
        return HttpResponse(repr(run(TENANT)))

    assert shop.post(view).text == "[('ann',)]"


@in_postgres
@pytest.mark.usefixtures("schema")
def test_a_task_can_run_sql_that_a_view_may_not(shop, database):
    def close_books():
        run(A)
        run("CALL twice()")

    def view():
        shop.count()
        shop.work_later.send()

    shop.later = close_books
    assert shop.post(view).status_code == 200
    asyncio.run(shop.app.run_calls())
    assert run(NOTES) == [("a",), ("one",), ("two",)]


@in_postgres
@pytest.mark.usefixtures("schema")
def test_a_conflict_after_an_escape_says_that_the_write_stays(shop, database):
    @shop.app.transaction
    def buy():
        run("CALL twice()")
        shop.count()
        apart(shop.app.transaction(shop.count))

    with pytest.raises(synod.NotApplied, match="That write stays"):
        buy()
    assert (run(NOTES), shop.tally.blocking.get()) == ([("one",), ("two",)], Tally(1))


@in_postgres
@pytest.mark.parametrize("level", ["serializable", "repeatable\\ read"])
def test_a_default_isolation_level_gives_each_statement_its_snapshot(shop, database, level):
    connections.settings["default"]["OPTIONS"]["options"] = f"-c default_transaction_isolation={level}"
    seen = []

    def view():
        shop.bill("first")
        apart(lambda: shop.bill("other"))
        seen.append(database.count())

    assert (shop.post(view).status_code, seen) == (200, [2])


@pytest.mark.parametrize(
    ("database", "fault"),
    [("sqlite", "rollback"), ("postgresql", "rollback"), ("postgresql", "error")],
    indirect=["database"],
)
def test_records_are_not_saved_after_the_driver_has_lost_the_rows(shop, database, fault):
    def view():
        shop.count()
        with transaction.atomic():
            shop.bill("tea")
        if fault == "rollback":
            connection.connection.rollback()
        else:
            with contextlib.suppress(connection.Database.Error):
                connection.connection.execute("SELECT 1 / 0")

    assert "Nothing was saved" in shop.post(view).json()["detail"]
    with pytest.raises(synod.UserError, match="Nothing was saved"):
        shop.app.transaction(view)()
    assert (shop.names(), shop.tally.blocking.get()) == ([], None)


@in_postgres
def test_an_alias_keeps_its_own_settings(shop, database):
    seen = []

    def view():
        run("SET shop.tenant = 'ann'")
        shop.bill("tea")
        with connections["twin"].cursor() as cursor:
            seen.extend(cursor.execute(TENANT).fetchone())

    assert (shop.post(view).status_code, seen) == (200, [""])


@in_postgres
def test_the_setup_of_a_connection_survives_a_restart(shop, database, synod_cell):
    def set_up(connection, **_):
        connection.cursor().execute("SET shop.tenant = 'ann'")

    @shop.app.transaction
    def buy():
        shop.count()
        shop.bill("tea")
        return run(TENANT)

    synod_cell.restart_transactions()
    connection_created.connect(set_up)
    assert (apart(buy), shop.names()) == ([("ann",)], ["tea"])


@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize(("command", "timeout_ms"), [("", 30_000), ("PRAGMA busy_timeout = 5000", 5000)])
def test_sqlite_keeps_a_configured_timeout(command, timeout_ms):
    connections.settings["default"]["OPTIONS"]["init_command"] = command
    assert apart(lambda: run("PRAGMA busy_timeout")) == [(timeout_ms,)]
