"""The applications of the guides to tables behave as the pages say, and the tests on those pages pass."""

import ast
import asyncio
import contextlib
import shlex
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import date, timedelta
from pathlib import Path
from types import ModuleType

import pytest
from fastapi.testclient import TestClient

from _cells import clean_environment
from _docs import example, page
from _waiting import PATIENCE_S, wait_until

TABLES = page("guide/tables")
FUNCTIONS = page("guide/transactions-and-tasks")
FRAMEWORKS = page("guide/flask-and-django")
LIBRARY = "\n".join(
    [example(TABLES, name) for name in ("library", "library-taken", "library-sessions")]
    + [
        example(FUNCTIONS, name)
        for name in ("library-transaction", "library-task", "library-timer", "library-postpone")
    ]
    + [example(page("guide/changes"), name) for name in ("sse", "websocket")]
    + [example(page("guide/running-services"), "cors")]
)
FLASK_TEST = """# test_library.py
from library import api, members

def test_a_change_is_saved(synod_cell):
    client = api.test_client()
    assert client.post("/members/ann", data={"email": "ann@example.com"}).status_code == 201
    assert client.post("/members/ann", data={"email": "other@example.com"}).status_code == 409
    client.post("/members/ann/borrow")
    assert members.get("ann").borrowed == 1
"""
DJANGO_SETTINGS = """# library/settings.py
SECRET_KEY = "for the test"
ALLOWED_HOSTS = ["testserver"]
ROOT_URLCONF = "library.urls"
EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
"""
DJANGO_TEST = """# test_library.py
import asyncio
from django.core import mail
from django.test import Client
from library.service import add_copies, app, books

def test_the_last_copy_is_lent_once(synod_cell):
    client, mail.outbox = Client(), []
    add_copies("emma", 1)
    assert client.post("/books/emma/borrow").json() == {"copies": 0}
    assert client.post("/books/emma/borrow").status_code == 409
    assert books.get("emma").copies == 0
    asyncio.run(app.run_calls())
    assert [message.subject for message in mail.outbox] == ["Please order emma"]
"""
PROJECTS = {
    "fastapi": [LIBRARY, example(page("guide/testing"), "library-tests")],
    "flask": [example(FRAMEWORKS, "flask-library"), FLASK_TEST],
    "django": [example(FRAMEWORKS, "django-service"), example(FRAMEWORKS, "django-urls"), DJANGO_SETTINGS, DJANGO_TEST],
}
NOTES = """
@dataclass
class Note:
    id: int
    text: str

notes = app.table("/notes/{id}", Note).blocking
"""
MIDDLEWARE = """# library/middleware.py
from django.utils.translation import gettext_lazy
from library.service import Note, app, notes, order_more

@app.transaction
def greet():
    notes.put(Note(1, gettext_lazy("hello")))

def count_requests(get_response):
    def counting(request):
        greet()
        if request.method == "POST":
            order_more.send(gettext_lazy("nothing"))
        return get_response(request)
    return counting
"""
MIDDLEWARE_TEST = """# test_library.py
import asyncio
from django.core import mail
from library.service import add_copies, app, notes
from django.test import Client

def test_middleware_uses_tables_and_translations(synod_cell, caplog):
    mail.outbox = []
    FIRST
    add_copies("emma", 2)
    assert Client().post("/books/emma/borrow").json() == {"copies": 1}
    asyncio.run(app.run_calls())
    assert (notes.get(1).text, [message.subject for message in mail.outbox]) == ("hello", ["Please order nothing"])
    assert "comes back" not in caplog.text
"""
SETTINGS = """
MIDDLEWARE = ["library.middleware.count_requests"]
"""
WITH_MIDDLEWARE = [PROJECTS["django"][0] + NOTES, PROJECTS["django"][1], PROJECTS["django"][2] + SETTINGS, MIDDLEWARE]
PROJECTS["middleware-after-a-script"] = [*WITH_MIDDLEWARE, MIDDLEWARE_TEST.replace("FIRST", "notes.count()")]
PROJECTS["middleware-in-a-request"] = [*WITH_MIDDLEWARE, MIDDLEWARE_TEST.replace("FIRST", "Client().get('/')")]
STATIC_SETTINGS = """
DEBUG = True
STATIC_URL = "static/"
INSTALLED_APPS = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "staticfiles")]
"""
STATIC_TEST = """# test_library.py
from starlette.testclient import TestClient
from library.service import app

def test_the_admin_has_its_css(synod_cell):
    with TestClient(app) as client:
        assert client.get("/static/admin/css/base.css").status_code == 200
"""
PROJECTS["static-files"] = [
    example(FRAMEWORKS, "django-service"),
    example(FRAMEWORKS, "django-urls") + example(FRAMEWORKS, "django-static"),
    DJANGO_SETTINGS + STATIC_SETTINGS,
    STATIC_TEST,
]


@pytest.fixture
def library(monkeypatch):
    module = ModuleType("library")
    monkeypatch.setitem(sys.modules, "library", module)
    exec(compile(LIBRARY, "library.py", "exec", dont_inherit=True), vars(module))
    return module


@pytest.fixture
def client(synod_cell, library):
    with TestClient(library.app) as client:
        yield client


def join(client, *names):
    for name in names:
        assert client.post(f"/members?name={name}&email={name}@example.com").status_code == 201


def save(files, directory):
    """Save each program under the name in its first line."""
    for code in files:
        path = directory / code.splitlines()[0].removeprefix("# ")
        path.parent.mkdir(exist_ok=True)
        path.write_text(code)


@pytest.mark.parametrize(
    "session",
    [example(TABLES, "library-requests"), example(page("guide/calling-services"), "library-retry")],
    ids=["tables", "retry"],
)
def test_the_requests_get_the_responses_that_are_shown(client, session):
    lines = session.splitlines()
    for command, response in zip(lines[::2], lines[1::2], strict=True):
        *options, url = shlex.split(command)
        headers = dict(option.split(": ") for option in options if ": " in option)
        assert client.request("POST" if "POST" in options else "GET", f"http://{url}", headers=headers).text == response


def test_a_stored_response_is_only_for_the_same_user(client):
    def post(user):
        return client.post("/members?name=ann&email=a", headers={"Idempotency-Key": "one", "Authorization": user})

    assert post("ann").status_code == 201
    assert post("ann").headers["Idempotent-Replayed"] == "true"
    assert post("eve").status_code == 422


def test_a_socket_follows_a_record(client):
    with client.websocket_connect("/members/ann/socket") as socket:
        assert socket.receive_json() == {}
        join(client, "ann")
        assert socket.receive_json()["email"] == "ann@example.com"
        client.post("/books/emma/borrow?name=ann")
        assert socket.receive_json()["borrowed"] == 1


def test_the_feed_resumes_from_its_copy(synod_cell, library):
    exec(example(page("guide/changes"), "resume"), vars(library))

    @library.app.transaction
    async def replace_members(name):
        await library.members.delete("ann")
        await library.members.add(library.Member(name=name, email=f"{name}@example.com"))

    async def copy(db, name):
        async with library.app:
            await replace_members(name)
            copying = asyncio.create_task(library.copy_members(db))
            await asyncio.sleep(0)  # it creates the table
            rows = [(f"/members/{name}", f"{name}@example.com")]
            await wait_until(lambda: db.execute("SELECT key, email FROM members").fetchall() == rows, "the copy")
        await copying

    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        for name in ("ann", "bob"):
            asyncio.run(copy(db, name))


def test_another_origin_sees_the_responses_of_synod_itself(synod_cell, library):
    with TestClient(library.site, headers={"Origin": "https://library.example"}) as client:
        join(client, "ann")
        response = client.post("/members?name=bob&email=b", headers={"Idempotency-Key": "x" * 2000})
    assert (response.status_code, response.headers["Access-Control-Allow-Origin"]) == (400, "https://library.example")


def test_only_one_member_gets_a_book(client):
    names = [f"member-{number}" for number in range(6)]
    join(client, *names)
    with ThreadPoolExecutor(len(names)) as pool:
        statuses = pool.map(lambda name: client.post(f"/books/emma/borrow?name={name}").status_code, names)
    assert sorted(statuses) == [200] + [409] * 5


def test_the_queries_page_through_the_members(client, library):
    join(client, *(f"member-{number:02}" for number in range(21)))
    names = {"date": date, "members": library.members, "loans": library.loans}
    code = compile(example(TABLES, "library-queries"), "queries", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    asyncio.run(eval(code, names))
    assert ([member.name for member in names["page"].items], names["page"].next) == (["member-20"], None)


def test_a_taken_address_is_refused(client):
    join(client, "ann", "bob")
    assert client.post("/members?name=ann&email=other@example.com").status_code == 409
    assert client.post("/members?name=other&email=ann@example.com").status_code == 409
    assert client.put("/members/bob/email?email=ann@example.com").json() == {"detail": "this email is in use"}
    assert client.put("/members/bob/email?email=new@example.com").json()["email"] == "new@example.com"


def test_a_retried_request_sends_one_mail(client, library):
    join(client, "ann")
    for _ in range(2):
        assert client.post("/members/ann/greet", headers={"Idempotency-Key": "greeting"}).is_success
    asyncio.run(library.app.run_calls())
    assert library.OUTBOX == [("ann@example.com", "Welcome!")]


def test_a_reminder_waits_for_a_loan_that_was_extended(client, library):
    @library.app.transaction
    def set_timer_and_extend():
        loan = library.loans.blocking.first(book="emma")
        library.remind_when_due.send_after(0, loan.id, loan.due)
        loan.due += timedelta(days=7)

    join(client, "ann")
    client.post("/books/emma/borrow?name=ann")
    set_timer_and_extend()
    asyncio.run(library.app.run_calls(within_s=6 * 86400))
    assert library.OUTBOX == []
    asyncio.run(library.app.run_calls(within_s=8 * 86400))
    assert library.OUTBOX == [("ann@example.com", "Please return emma.")]


def test_the_migration_changes_an_address_once(client, library, capsys):
    join(client, "Ann", "bob")
    for _ in range(2):
        exec(example(page("guide/changing-models"), "library-migrate"), {})
    assert capsys.readouterr().out == "changed: 1\nchanged: 0\n"
    assert library.members.blocking.get("Ann").email == "ann@example.com"


def test_a_session_expires_by_the_clock_of_the_fixture(synod_cell, client, library):
    sessions = library.sessions.blocking

    @library.app.transaction
    def log_in():
        sessions.add(library.Session(token="secret", member="ann"))

    log_in()
    synod_cell.clock.advance(days=13)
    assert sessions.get("secret").member == "ann"
    synod_cell.clock.advance(days=2)
    assert (sessions.get("secret"), sessions.count()) == (None, 0)


def test_a_migration_restarts_the_lifetimes_of_the_changed_records(synod_cell, client, library):
    sessions = library.sessions.blocking

    @library.app.transaction
    def log_in():
        for name in ("Ann", "bob"):
            sessions.add(library.Session(token=name, member=name))

    log_in()
    synod_cell.clock.advance(days=13)
    sessions.migrate(lambda data: data.update(member=data["member"].lower()))
    synod_cell.clock.advance(days=2)
    assert [session.member for session in sessions.find()] == ["ann"]


def test_a_class_of_sqlmodel_is_a_model(synod_cell, library):
    sqlmodel = pytest.importorskip("sqlmodel")

    class Fine(sqlmodel.SQLModel, table=True):
        id: int = sqlmodel.Field(primary_key=True)
        due: date

    fines = library.app.table("/fines/{id}", Fine).blocking

    @library.app.transaction
    def postpone():
        fine = fines.get(1) or fines.add(Fine(id=1, due=date(2030, 1, 1)))
        fine.due += timedelta(days=1)

    postpone()
    postpone()
    assert fines.get(1).due == date(2030, 1, 3)


@pytest.mark.slow
def test_the_script_returns_the_books(client, tmp_path):
    save([LIBRARY], tmp_path)
    join(client, "ann")
    assert client.post("/books/emma/borrow?name=ann").is_success
    command = [sys.executable, "-c", example(FUNCTIONS, "library-script")]
    subprocess.run(command, cwd=tmp_path, timeout=2 * PATIENCE_S, check=True)
    assert client.get("/members/ann/books").json() == []


@pytest.mark.slow
@pytest.mark.parametrize("framework", PROJECTS)
def test_the_tests_of_the_pages_pass(framework, tmp_path: Path):
    save(PROJECTS[framework], tmp_path)
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "synod.testing"]
    environment = clean_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=4 * PATIENCE_S, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
