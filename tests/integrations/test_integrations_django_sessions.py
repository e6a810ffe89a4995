"""`synod.django.sessions` behaves like Django's own session engines, also in restarts, error responses and races."""

import asyncio
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
import time_machine
from django.conf import settings
from django.contrib.sessions.backends.base import CreateError, UpdateError
from django.contrib.sessions.management.commands.clearsessions import Command as ClearSessions
from django.core.asgi import get_asgi_application
from django.core.exceptions import ImproperlyConfigured
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, JsonResponse
from django.test import Client, override_settings
from django.urls import path
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

import synod
from _waiting import wait_for
from framework.django_urls import urlconf
from synod.django.sessions import SessionStore
from synod.framework.service import _service
from synod.framework.service._internal import SessionTable, tables_of
from synod.framework.tables import DeferredChanges

SETTINGS = {
    "ALLOWED_HOSTS": ["*"],
    "SESSION_ENGINE": "synod.django.sessions",
    "MIDDLEWARE": ["django.contrib.sessions.middleware.SessionMiddleware"],
}
APPLICATIONS = {"asgi": lambda: get_asgi_application, "called": get_asgi_application, "wsgi": get_wsgi_application}
in_both = pytest.mark.parametrize("site", ["asgi", "wsgi"], indirect=True)


@dataclass
class Tally:
    count: int = 0


class Site:
    """A project whose one view runs what a test passes."""

    def __init__(self, urls, application, cell):
        urls.urlpatterns = [path("", self._view)]
        self.app, self.cell, self.runs = synod.Service("site", application), cell, 0
        self.tally = self.app.table("/tally", Tally).blocking
        self.count = self.app.transaction(self._count)

    def _count(self):
        (self.tally.get() or self.tally.add(Tally())).count += 1

    def _view(self, request):
        self.runs += 1
        self._work(request.session)
        return JsonResponse(dict(request.session.items()), status=self._status)

    def ask(self, method, work=lambda _: None, status=200):
        self._work, self._status, self.runs = work, status, 0
        return self.http.request(method, "/")

    def log_in(self):
        return self.ask("POST", lambda session: session.update({"user": "ann"})).cookies["sessionid"]

    def stored(self):
        """Return the names and values of the sessions' znodes."""
        root = "/state/site/keys"
        paths = [
            f"{root}/{one}/{name}" for one in self.cell.children(root) for name in self.cell.children(f"{root}/{one}")
        ]
        return [one.encode() + self.cell.get(one)[0] for one in paths if "django-sessions" in one]


def apart(function):
    """Run a function outside the transaction of the caller."""
    with ThreadPoolExecutor(1) as pool:
        return Context().run(pool.submit, function).result()


def saved(expiry=None, **data):
    session = SessionStore()
    session.update(data)
    session.set_expiry(expiry)
    session.save()
    return session


@pytest.fixture
def urls(monkeypatch):
    monkeypatch.setattr(_service, "_services", weakref.WeakValueDictionary())
    with urlconf(**SETTINGS) as module:
        settings.SECRET_KEY = "for the test"  # as an override, it would fail when the empty key returns
        module.urlpatterns = []
        yield module


@pytest.fixture
def site(request, synod_cell, urls):
    site = Site(urls, APPLICATIONS[getattr(request, "param", "asgi")](), synod_cell.connect_blocking())
    with TestClient(site.app, raise_server_exceptions=False) as site.http:
        yield site


def test_a_session_is_created_updated_and_deleted(site):
    session = saved(cart=["茶"])
    key = session.session_key
    assert session.exists(key)
    assert SessionStore(key)["cart"] == ["茶"]
    with pytest.raises(CreateError):
        SessionStore(key).save(must_create=True)
    session.cycle_key()
    assert not session.exists(key)
    assert SessionStore(session.session_key)["cart"] == ["茶"]
    SessionStore(session.session_key).flush()
    with pytest.raises(UpdateError):
        session.save()
    assert site.stored() == []


def test_a_client_cannot_choose_its_key(site):
    for key in ("chosen-by-the-client", "a/b\0\ud800" * 2000):
        (session := SessionStore(key)).save()
        assert session.session_key != key
        assert not session.exists(key)


def test_the_key_is_not_stored(site, caplog):
    caplog.set_level("INFO")
    key = site.log_in()
    [stored] = site.stored()
    assert key.encode() not in stored
    assert key not in caplog.text


def test_an_expired_session_is_unusable_while_its_record_exists(site):
    key = saved(datetime.now(UTC) - timedelta(seconds=1), user="ann").session_key
    assert SessionStore(key).load() == {}


@pytest.mark.parametrize("error_s", [8 * 3600, -50 * 365 * 86_400])
def test_a_machine_with_a_wrong_clock_logs_nobody_out(site, error_s):
    key = saved(3600, user="ann").session_key
    with (
        time_machine.travel(datetime.now(UTC) + timedelta(seconds=error_s)),
        mock.patch("synod.client.connection._agreed_time.agreed_time.error_ms", return_value=1_000 * error_s),
    ):
        session = SessionStore(key)
        session["cart"] = [session["user"]]
        session.save()
    assert SessionStore(key)["cart"] == ["ann"]


def test_the_store_deletes_an_expired_session(site):
    kept, _ = saved(0), saved(1)
    ClearSessions().handle()
    wait_for(lambda: sum("django-sessions" in name for name in znodes(site.cell)) == 1, "the deletion")
    assert kept.exists(kept.session_key)


def znodes(cell, root="/state/site/keys"):
    return [name for bucket in cell.children(root) for name in cell.children(f"{root}/{bucket}")]


def test_each_session_has_its_own_lifetime(site, synod_cell):
    sessions = [
        saved(60),
        saved(),
        saved(0),
        saved(timedelta(days=30)),
        saved(datetime.now(UTC) + timedelta(days=9000)),
    ]
    for days, living in ((1, 4), (14, 2), (16, 1)):
        synod_cell.clock.advance(days=days)
        assert [one.exists(one.session_key) for one in sessions] == [False] * (5 - living) + [True] * living


@pytest.mark.skipif(not hasattr(SessionStore, "aget"), reason="Django has async sessions since 5.1")
def test_the_async_methods_work_in_a_view(site, urls):
    async def view(request):
        with pytest.raises(synod.UserError, match="aget"):
            request.session.exists("a" * 32)
        await request.session.aset("visits", visits := await request.session.aget("visits", 0) + 1)
        await (request.session.aflush if visits == 3 else request.session.acycle_key)()
        return HttpResponse(str(visits))

    urls.urlpatterns.append(path("async", view))
    responses = [site.http.request(method, "/async") for method in ("GET", "POST", "POST")]
    assert [response.text for response in responses] == ["1", "2", "3"]
    assert responses[0].cookies["sessionid"] != responses[1].cookies["sessionid"]
    assert site.stored() == []


@pytest.mark.parametrize("site", APPLICATIONS, indirect=True)
def test_a_restart_changes_the_session_once(site):
    def visit(session):
        session["visits"] = session.get("visits", 0) + 1
        session.cycle_key()
        if site.runs == 1 and session["visits"] == 2:
            site.count()
            apart(site.count)

    assert site.ask("GET", visit).json() == {"visits": 1}
    assert (site.ask("POST", visit).json(), site.runs) == ({"visits": 2}, 2)
    assert site.ask("GET").json() == {"visits": 2}
    assert len(site.stored()) == 1


@in_both
def test_an_error_response_keeps_the_session_as_django_does(site):
    def change(session):
        site.count()
        session.cycle_key()
        session["tries"] = 1

    old = site.log_in()
    assert site.ask("POST", change, 422).status_code == 422
    assert site.ask("GET").json() == {"user": "ann", "tries": 1}
    assert not SessionStore().exists(old)
    assert site.tally.get() is None
    assert site.ask("POST", lambda session: session.update({"tries": 2}), 500).status_code == 500
    assert site.ask("GET").json()["tries"] == 1


@pytest.mark.parametrize("status", [401, 500])
def test_a_logout_holds_whatever_the_status(site, status):
    site.log_in()
    assert site.ask("POST", SessionStore.flush, status).status_code == status
    assert site.stored() == []


@pytest.mark.parametrize(("method", "status"), [("GET", 200), ("POST", 200), ("POST", 422)])
@pytest.mark.parametrize("cycles", [False, True])
def test_a_request_does_not_revive_a_session_after_a_logout(site, method, status, cycles):
    key = site.log_in()

    def slow(session):
        if session.get("user"):
            apart(SessionStore(key).flush)
            session["seen"] = True
            if cycles:
                session.cycle_key()

    response = site.ask(method, slow, status)
    if cycles and method == "POST":  # as for the second of two logins
        assert (response.status_code, site.runs, len(site.stored())) == (status, 1, 1)
        assert site.ask("GET").json() == {"seen": True}
    else:
        assert (response.status_code, site.runs, site.stored()) == (400, 1, [])


def commit(key, work):
    """Change a session as another request would."""

    def change():
        work(session := SessionStore(key))
        session.save()

    apart(change)


def check_out(session):
    del session["cart"]
    session["orders"] = 1


def overtake(site, monkeypatch, method, work, other):
    """Make a request that saves outside its own commit. `other` commits after its load, and before its last save."""
    key = site.ask("POST", lambda session: session.update({"cart": ["tea"], "seen": [], "flag": 1})).cookies[
        "sessionid"
    ]
    repeat, pending = SessionTable._repeat, [other]

    async def repeat_late(*arguments):
        if pending:
            await asyncio.to_thread(commit, key, pending.pop())
        await repeat(*arguments)

    def view(session):
        assert session["cart"] == ["tea"]
        if method == "GET":
            commit(key, pending.pop())
        work(session)

    monkeypatch.setattr(SessionTable, "_repeat", repeat_late)
    status = 200 if method == "GET" else 422
    response = site.ask(method, view, status)
    assert (response.status_code, site.runs, pending) == (status, 1, [])
    return response.cookies["sessionid"]


def change_in_place(session):
    session["seen"].append("tea")
    session.modified = True


def save_twice(session):
    session.update({"flag": 2, 7: "a name that JSON converts"})
    session.save()
    session["flag"] = 3
    del session[7]


def cycle(session):
    session["flag"] = 2
    session.cycle_key()


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize(
    ("work", "expected"),
    [
        pytest.param(lambda session: session.update({"new": None}), {"seen": [], "flag": 1, "new": None}, id="add"),
        pytest.param(lambda session: session.pop("flag"), {"seen": []}, id="delete"),
        pytest.param(change_in_place, {"seen": ["tea"], "flag": 1}, id="in-place"),
        pytest.param(save_twice, {"seen": [], "flag": 3}, id="twice"),
        pytest.param(cycle, {"seen": [], "flag": 2}, id="cycle"),
        pytest.param(SessionStore.clear, {}, id="clear"),
    ],
)
def test_a_save_keeps_what_another_request_has_committed(site, monkeypatch, caplog, method, work, expected):
    key = overtake(site, monkeypatch, method, work, check_out)
    assert SessionStore(key).load() == {**expected, "orders": 1}
    assert "was dropped" not in caplog.text


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_the_last_change_of_a_member_wins(site, monkeypatch, method):
    def add_to_cart(session):
        session.update({"cart": [*session["cart"], "milk"], "flag": True})

    session = SessionStore(overtake(site, monkeypatch, method, add_to_cart, check_out))
    assert session["cart"] == ["tea", "milk"]
    assert session["flag"] is True


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_an_assignment_of_the_same_value_is_a_write(site, monkeypatch, method):
    def assign(session):
        session["cart"] = session["cart"]

    assert SessionStore(overtake(site, monkeypatch, method, assign, check_out))["cart"] == ["tea"]


def before_commit(monkeypatch, other):
    """Run a function once, after the next commit has read its sessions."""
    add_to, pending = DeferredChanges.add_to, [other]

    async def add_and_wait(*args, **kwargs):
        collision = await add_to(*args, **kwargs)
        if pending:
            await asyncio.to_thread(pending.pop())
        return collision

    monkeypatch.setattr(DeferredChanges, "add_to", add_and_wait)


@in_both
def test_a_view_without_a_table_runs_once(site, monkeypatch, synod_cell):
    def view(session):
        session["page"] = "order"
        commit(key, lambda other: other.update({"page": "poll", "early": 1}))
        before_commit(monkeypatch, lambda: commit(key, lambda other: other.update({"late": 1})))
        session.cycle_key()

    key = site.log_in()
    synod_cell.restart_transactions()
    assert (site.ask("POST", view).status_code, site.runs) == (200, 1)
    assert site.ask("GET").json() == {"user": "ann", "page": "order", "early": 1, "late": 1}


def test_concurrent_views_without_a_table_keep_all_their_members(site, urls):
    names, barrier = list("abcdefgh"), threading.Barrier(8, timeout=60)

    def view(request, name):
        request.session[name] = True
        barrier.wait()
        return HttpResponse()

    urls.urlpatterns.append(path("<name>", view))
    key = site.log_in()
    with ThreadPoolExecutor(len(names)) as pool:
        assert set(pool.map(lambda name: site.http.post(f"/{name}").status_code, names)) == {200}
    assert sorted(SessionStore(key).load()) == [*names, "user"]


def test_a_logout_between_a_save_and_its_commit_holds(site, monkeypatch, caplog):
    key = site.log_in()
    before_commit(monkeypatch, lambda: apart(SessionStore(key).flush))
    site.ask("POST", lambda session: session.update({"seen": True}))
    assert (site.runs, site.stored()) == (1, [])
    assert "was dropped" in caplog.text


def test_a_renewal_restarts_no_view_with_a_table(site, monkeypatch):
    def view(session):
        assert session["user"] == "ann"
        site.count()
        if site.runs == 1:
            commit(key, lambda other: other.set_expiry(timedelta(hours=1)))
            before_commit(monkeypatch, lambda: commit(key, lambda other: other.set_expiry(7200)))

    key = site.log_in()
    for saves in (False, True):
        with override_settings(SESSION_SAVE_EVERY_REQUEST=saves):
            assert (site.ask("POST", view).status_code, site.runs) == (200, 1)
    assert site.tally.get().count == 2


def test_a_view_with_a_table_restarts_if_its_session_has_changed(site, monkeypatch):
    def sell(session):
        if session.pop("cart", None):
            site.count()
            rivals.pop()(session.session_key)

    rivals = [
        lambda key: apart(SessionStore(key).flush),
        lambda key: before_commit(monkeypatch, lambda: commit(key, check_out)),
        lambda key: commit(key, check_out),
    ]
    while rivals:
        site.ask("POST", lambda session: session.update({"cart": ["tea"]}))
        assert (site.ask("POST", sell).status_code, site.runs, site.tally.get()) == (200, 2, None)


def test_a_failed_commit_saves_no_session(site):
    def view(session):
        session["paid"] = True
        site.tally.add(Tally()).count = object()

    key = site.log_in()
    assert site.ask("POST", view).status_code == 500
    assert SessionStore(key).load() == {"user": "ann"}


def test_saving_every_request_keeps_the_expiry_that_another_request_has_set(site, monkeypatch, synod_cell):
    with override_settings(SESSION_SAVE_EVERY_REQUEST=True):
        key = overtake(site, monkeypatch, "GET", lambda _: None, lambda session: session.set_expiry(3600))
    assert SessionStore(key).get_expiry_age() == 3600
    synod_cell.clock.advance(days=1)
    assert not SessionStore().exists(key)


def test_a_second_save_does_not_repeat_the_first(site):
    session = SessionStore(key := saved().session_key)
    session["cart"] = ["tea"]
    session.save()
    commit(key, check_out)
    session.load()
    session.save()
    assert SessionStore(key).load() == {"orders": 1}


def test_clear_empties_a_session_that_was_not_loaded(site):
    session = SessionStore(key := saved(user="ann").session_key)
    session.clear()
    session.save()
    assert SessionStore(key).load() == {}


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_change_is_saved_again_after_its_save_was_rolled_back(synod_cell, urls, method):
    site = Site(urls, get_asgi_application, None)
    sessions = []

    @site.app.transaction
    def save_and_fail():
        sessions[-1].save()
        raise LookupError

    def view(session):
        sessions.append(session)
        session["seen"] = True
        with pytest.raises(LookupError):
            save_and_fail()

    with TestClient(site.app) as site.http:
        key = site.log_in()
        site.ask(method, view)
        assert SessionStore(key).load() == {"user": "ann", "seen": True}


def test_the_test_client_shares_its_session(synod_cell, urls):
    site, client = Site(urls, get_asgi_application, None), Client()
    site._work, site._status = lambda session: session.update({"seen": True}), 200
    session = client.session
    session["user"] = "ann"
    session.save()
    assert client.post("/").json() == {"user": "ann", "seen": True}
    assert client.session["seen"]


def in_asgi_function():
    django = get_asgi_application()

    async def wrapper(scope, receive, send):
        await django(scope, receive, send)

    return wrapper


def in_wsgi_function():
    django = get_wsgi_application()
    return lambda environ, start_response: django(environ, start_response)


def visit_twice(site):
    with TestClient(site.app) as site.http:
        site.log_in()
        assert site.ask("GET").json() == {"user": "ann"}


@pytest.mark.parametrize(
    "wrap", [in_asgi_function, in_wsgi_function, lambda: Starlette(routes=[Mount("", in_asgi_function())])]
)
def test_a_wrapped_project_has_sessions(synod_cell, urls, wrap):
    site = Site(urls, wrap(), synod_cell.connect_blocking())
    _newer = synod.Service("newer", in_asgi_function())
    visit_twice(site)
    assert len(site.stored()) == 1


def test_the_test_client_finds_a_wrapped_project(synod_cell, urls):
    site, client = Site(urls, in_wsgi_function(), None), Client()
    site._work, site._status = lambda session: session.update({"count": site.tally.add(Tally(3)).count}), 200
    assert client.post("/").json() == {"count": 3}


def test_a_project_that_is_mounted_late_has_sessions(synod_cell, urls):
    def view(request):
        request.session["visits"] = request.session.get("visits", 0) + 1
        return HttpResponse(str(request.session["visits"]))

    urls.urlpatterns = [path("", view)]
    app = synod.Service("site", outer := Starlette())
    outer.mount("", get_asgi_application())
    with TestClient(app) as http:
        assert [http.post("/").text for _ in range(2)] == ["1", "2"]


@pytest.mark.parametrize("is_late", [False, True])
def test_a_subclass_of_the_engine_has_sessions(synod_cell, urls, monkeypatch, is_late):
    store = type("SessionStore", (SessionStore,), {})
    engine = SimpleNamespace() if is_late else SimpleNamespace(SessionStore=store)
    monkeypatch.setitem(sys.modules, "own_engine", engine)
    with override_settings(SESSION_ENGINE="own_engine"):
        site = Site(urls, get_asgi_application, None)
        engine.SessionStore = store  # late, if the engine's module imports the service
        visit_twice(site)


def test_other_services_get_no_table(urls, monkeypatch):
    assert not tables_of(synod.Service("functions"))
    assert not tables_of(synod.Service("api", Starlette()))
    with override_settings(SESSION_ENGINE="django.contrib.sessions.backends.signed_cookies"):
        assert not tables_of(synod.Service("cookies", get_asgi_application))
    monkeypatch.setitem(sys.modules, "project", SimpleNamespace(app=synod.Service("site", get_asgi_application)))
    with override_settings(ASGI_APPLICATION="project.app"):
        assert not tables_of(synod.Service("unknown", lambda environ, start_response: []))


def test_the_error_without_a_service_says_what_to_do(urls):
    with pytest.raises(ImproperlyConfigured, match="ASGI_APPLICATION"):
        SessionStore().save()
