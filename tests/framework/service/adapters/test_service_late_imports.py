"""A library that a program imports after its service has started is covered like one that it imports first.

Each test runs a program in a process of its own, because a library can be imported only once.
"""

import importlib.util
import sqlite3
import subprocess
import sys
import textwrap
from contextlib import closing

import pytest

pytestmark = pytest.mark.slow

LEDGER = """
import django
from django.conf import settings

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "ledger.db"}})
django.setup()
from django.db import models

class Entry(models.Model):
    class Meta:
        app_label = "ledger"
"""

SHOP = """
import asyncio, sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
import fastapi, httpx, synod
from synod.testing import CellFixture
lazy from ledger import Entry

@dataclass
class Sale:
    id: int

api = fastapi.FastAPI()
cell = CellFixture()
app = synod.Service("shop", api, cell=cell.hosts, session_timeout_ms=60_000)
sales = app.table("/sales/{id}", Sale)
attempts = []

def book():
    attempts.append("django" in sys.modules)
    Entry.objects.create()

@api.post("/view")
def view():
    sales.blocking.add(Sale(1))
    book()

@api.post("/async")
async def asynchronous():
    await sales.add(Sale(1))
    attempts.append("django" in sys.modules)
    await Entry.objects.acreate()

@api.post("/thread")
def thread():
    sales.blocking.add(Sale(1))
    with ThreadPoolExecutor() as pool:
        pool.submit(book).result()

@app.transaction
def function():
    sales.blocking.add(Sale(1))
    book()

async def main():
    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
        cell.restart_transactions()
        if sys.argv[1] == "function":
            await asyncio.to_thread(function)
        else:
            (await client.post("/" + sys.argv[1])).raise_for_status()
        print(attempts, await sales.count())

asyncio.run(main())
cell.close()
"""


def run(folder, program, *arguments, is_all_lazy=False, **modules):
    """Return the output of a program, beside which `modules` are saved."""
    for name, source in {"program": program, **modules}.items():
        (folder / f"{name}.py").write_text(textwrap.dedent(source))
    command = [sys.executable, *(["-X", "lazy_imports=all"] if is_all_lazy else []), "program.py", *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize(
    ("place", "is_all_lazy"),
    [("view", False), ("async", False), ("thread", False), ("function", False), ("view", True)],
)
def test_an_attempt_that_imports_django_and_is_lost_leaves_no_row(tmp_path, place, is_all_lazy):
    with closing(sqlite3.connect(tmp_path / "ledger.db")) as database:
        database.execute("CREATE TABLE ledger_entry (id INTEGER PRIMARY KEY)")
        assert run(tmp_path, SHOP, place, is_all_lazy=is_all_lazy, ledger=LEDGER) == "[False, True] 1"
        assert database.execute("SELECT count(*) FROM ledger_entry").fetchone() == (1,)


BANK = """
import asyncio, importlib, sys
from dataclasses import dataclass
import httpx, synod

@dataclass
class Account:
    id: int

class Refused(Exception):
    pass

def deposit(number):
    accounts.blocking.add(Account(number))
    if number == 2:
        raise Refused

async def late(scope, receive, send):
    if scope["type"] == "http":
        await importlib.import_module("web").make(deposit, Refused)(scope, receive, send)

async def main():
    global accounts
    async with synod.local() as cell:
        api = late if sys.argv[1] == "late" else importlib.import_module("web").make(deposit, Refused)
        app = synod.Service("bank", api, cell=cell.hosts, session_timeout_ms=60_000)
        accounts = app.table("/accounts/{id}", Account)
        async with app, httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
            statuses = [(await client.post(f"/deposits/{number}")).status_code for number in (1, 2, 1)]
            print(statuses, await accounts.count())

asyncio.run(main())
"""

DJANGO = """
import functools
import django
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path

urlpatterns = []

@functools.cache
def make(deposit, refused):
    settings.configure(
        ROOT_URLCONF="web",
        ALLOWED_HOSTS=["*"],
        SECRET_KEY="secret",
        REST_FRAMEWORK={"UNAUTHENTICATED_USER": None, "DEFAULT_AUTHENTICATION_CLASSES": [], "EXCEPTION_HANDLER": "web.hide"},
    )
    django.setup()
    urlpatterns.append(route(deposit, refused))
    return get_asgi_application()

def hide(error, context):
    return HttpResponse() if type(error).__name__ == "Refused" else None
"""

FRAMEWORKS = {
    "fastapi": """
        from fastapi import FastAPI, Response

        def make(deposit, refused):
            api = FastAPI(exception_handlers={refused: lambda *_: Response()})

            @api.post("/deposits/{number}")
            def view(number: int):
                deposit(number)

            return api
    """,
    "litestar": """
        from litestar import Litestar, Response, post

        def make(deposit, refused):
            @post("/deposits/{number:int}", status_code=200, sync_to_thread=True)
            def view(number: int) -> None:
                deposit(number)

            return Litestar([view], exception_handlers={refused: lambda *_: Response(None, status_code=200)})
    """,
    "flask": """
        from flask import Flask

        def make(deposit, refused):
            api = Flask("bank")
            api.register_error_handler(refused, lambda _: "")
            api.post("/deposits/<int:number>")(lambda number: deposit(number) or "")
            return api
    """,
    "django": DJANGO
    + """
from django.utils.deprecation import MiddlewareMixin

class Hiding(MiddlewareMixin):
    def process_exception(self, request, error):
        return hide(error, None)

def route(deposit, refused):
    settings.MIDDLEWARE = ["web.Hiding"]
    return path("deposits/<int:number>", lambda request, number: deposit(number) or HttpResponse())
""",
    "rest_framework": DJANGO
    + """
def route(deposit, refused):
    from rest_framework.views import APIView

    class View(APIView):
        def post(self, request, number):
            return deposit(number) or HttpResponse()

    return path("deposits/<int:number>", View.as_view())
""",
    "ninja": DJANGO
    + """
def route(deposit, refused):
    from ninja import NinjaAPI

    api = NinjaAPI()
    api.add_exception_handler(refused, lambda *_: HttpResponse())

    @api.post("/deposits/{number}")
    def view(request, number: int):
        deposit(number)

    return path("", api.urls)
""",
}
"""Applications that hide the exception of their view behind status 200."""


@pytest.mark.parametrize(
    ("framework", "moment"),
    [*((name, "lazy") for name in FRAMEWORKS), *((name, "late") for name in FRAMEWORKS if name != "flask")],
)
def test_a_view_that_raises_saves_nothing_whenever_its_framework_is_imported(tmp_path, framework, moment):
    if importlib.util.find_spec(framework) is None:
        pytest.skip("make test-latest runs this")
    output = run(tmp_path, BANK, moment, is_all_lazy=moment == "lazy", web=FRAMEWORKS[framework])
    assert output == "[200, 200, 409] 1"
