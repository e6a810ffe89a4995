"""A Django project with a model in SQLite or PostgreSQL and a table, whose views run what a test passes."""

import inspect
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from dataclasses import dataclass

import pytest
from asgiref.local import Local
from django.apps.registry import Apps
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connections, models
from django.db.backends.signals import connection_created
from django.http import HttpResponse
from django.urls import path
from starlette.testclient import TestClient

import synod
from framework.django_urls import urlconf
from synod.framework.service import _service

in_both_databases = pytest.mark.parametrize("database", ["sqlite", "postgresql"], indirect=True)
in_both_servers = pytest.mark.parametrize("shop", ["asgi", "wsgi"], indirect=True)


@dataclass
class Tally:
    count: int = 0


def apart(function):
    """Run a function with other connections, and outside the transaction of the caller."""

    def run():
        try:
            return function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        return Context().run(pool.submit, run).result()


@pytest.fixture
def urls(monkeypatch):
    monkeypatch.setattr(_service, "_services", weakref.WeakValueDictionary())
    with urlconf(ALLOWED_HOSTS=["*"], MIDDLEWARE=[]) as module:
        module.urlpatterns = []
        yield module


@pytest.fixture
def database(request, urls, tmp_path, monkeypatch):
    """The model of a table in two databases. `twin` is another alias of the first."""
    default = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "default.db")}
    if getattr(request, "param", "sqlite") == "postgresql":
        request.getfixturevalue("url")
        host = str(request.getfixturevalue("server"))
        default = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres", "HOST": host}
    other = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "other.db")}
    settings = connections.configure_settings({"default": default, "twin": dict(default), "other": other})
    monkeypatch.setitem(vars(connections), "settings", settings)
    monkeypatch.setattr(connections, "_connections", Local(thread_critical=True))

    class Invoice(models.Model):
        id = models.AutoField(primary_key=True)
        name = models.TextField()
        number = models.IntegerField(null=True, unique=True)
        parent = models.ForeignKey("self", models.DO_NOTHING, null=True)

        class Meta:
            apps, app_label = Apps(), "shop"

    for alias in ("default", "other"):
        with connections[alias].schema_editor() as editor:
            editor.create_model(Invoice)
    opened = []

    def note(connection, **_):
        opened.append(connection.connection)

    connection_created.connect(note)
    yield Invoice.objects
    connection_created.disconnect(note)
    connections.close_all()
    for driver in opened:  # the threads of a pool keep theirs
        driver.close()


class Shop:
    """A project whose views run what a test passes."""

    def __init__(self, urls, application, invoices, **options):
        async def async_view(_request):
            return await self.work() or HttpResponse()

        def view(_request):
            self.runs += 1
            try:
                return self.work() or HttpResponse()
            except pytest.fail.Exception as failure:  # Django logs only an `Exception`
                raise AssertionError(failure) from failure

        @synod.creates()
        def keyed(request):
            return view(request)

        urls.urlpatterns = [path("sync", view), path("async", async_view), path("keyed", keyed)]
        self.app, self.invoices, self.runs, self.sent = synod.Service("shop", application, **options), invoices, 0, []
        self.tally = self.app.table("/tally", Tally)

        @self.app.task
        def notify(name: str):
            self.sent.append(name)

        @self.app.transaction
        def bill_later(name: str):
            self.runs += 1
            self.bill(name)
            if self.runs == 2:  # the request was the first
                raise ValueError("try again")

        @self.app.task
        def work_later():
            self.later()

        self.notify, self.bill_later, self.work_later = notify, bill_later, work_later

    def count(self):
        (self.tally.blocking.get() or self.tally.blocking.add(Tally())).count += 1

    def bill(self, name, **fields):
        self.invoices.create(name=name, **fields)

    def post(self, work):
        self.work = work
        return self.http.post("/async" if inspect.iscoroutinefunction(work) else "/sync")

    def names(self, alias="default"):
        return apart(lambda: sorted(self.invoices.using(alias).values_list("name", flat=True)))


@pytest.fixture
def shop(request, synod_cell, urls, database):
    application = get_wsgi_application() if getattr(request, "param", "") == "wsgi" else get_asgi_application()
    shop = Shop(urls, application, database)
    with TestClient(shop.app, raise_server_exceptions=False) as shop.http:
        yield shop
