"""The rules of tables hold in every framework, and with the framework's own test client."""

import asyncio
import contextlib
import logging
import threading
from contextvars import Context
from dataclasses import dataclass

import fastapi
import flask
import litestar
import pytest
from a2wsgi import WSGIMiddleware
from django import forms
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import Http404, HttpResponse, HttpResponseRedirect
from django.template import engines
from django.template.response import TemplateResponse
from django.test import AsyncClient, Client
from django.test.utils import setup_test_environment, teardown_test_environment
from django.urls import path
from django.utils.functional import SimpleLazyObject
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from starlette.testclient import TestClient

import synod
from framework.django_urls import urlconf


@dataclass
class User:
    name: str
    email: str | None = None
    credit: int = 0


class Site:
    """Each framework loads the user `ann` before its view, and the view returns `action(ann, body)`."""

    current = None

    def __init__(self, make):
        Site.current, self.action, self.runs, self.mails = self, None, 0, []
        self.inner, self.not_found = make(self)
        self.app = app = synod.Service("site", self.inner)
        self.table = app.table("/users/{name}", User, unique=["email"])
        self.users = self.table.blocking
        self.transact = app.transaction(lambda function: function())

        @app.task
        def mail(to: str):
            self.mails.append(to)

        self.mail = mail

    def view(self, me, body):
        self.runs += 1
        return str(self.action(me, body))

    def apart(self, function):
        thread = threading.Thread(target=Context().run, args=(self.transact, function))
        thread.start()
        thread.join()


def with_fastapi(site):
    api = fastapi.FastAPI()

    def load():
        yield site.users.get("ann")

    async def read(request: fastapi.Request):
        return await request.body()

    @api.api_route("/run", methods=["GET", "POST"], response_class=PlainTextResponse)
    def run(me=fastapi.Depends(load), body=fastapi.Depends(read)):  # noqa: B008
        return site.view(me, body)

    return api, lambda: HTTPException(404)


def with_starlette(site):
    async def run(request):
        return PlainTextResponse(await asyncio.to_thread(site.view, await site.table.get("ann"), await request.body()))

    return Starlette(routes=[Route("/run", run, methods=["GET", "POST"])]), lambda: HTTPException(404)


def with_litestar(site):
    async def load(request: litestar.Request) -> None:
        request.state.me, request.state.body = await site.table.get("ann"), await request.body()

    @litestar.route("/run", http_method=["GET", "POST"], status_code=200, sync_to_thread=True, before_request=load)
    def run(request: litestar.Request) -> str:
        return site.view(request.state.me, request.state.body)

    return litestar.Litestar([run], logging_config=None), litestar.exceptions.NotFoundException


def with_flask(site):
    api = flask.Flask("site")
    api.before_request(lambda: setattr(flask.g, "me", site.users.get("ann")))
    api.register_error_handler(404, lambda _: ("no such page", 404))
    api.add_url_rule("/run", "run", lambda: site.view(flask.g.me, flask.request.get_data()), methods=["GET", "POST"])
    return api, lambda: flask.abort(404)


def lazy_user(get_response):
    def middleware(request):
        request.me = SimpleLazyObject(lambda: Site.current.users.get("ann"))
        return get_response(request)

    return middleware


def with_django(handler, *, is_async=False):
    def make(site):
        def run(request):
            return HttpResponse(site.view(request.me, request.body))

        async def run_async(request):
            return HttpResponse(await asyncio.to_thread(site.view, await site.table.get("ann"), request.body))

        make.urls.urlpatterns = [path("run", run_async if is_async else run)]
        return handler(), Http404

    return make


@pytest.fixture
def urls():
    templates = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]
    with urlconf(MIDDLEWARE=[f"{__name__}.lazy_user"], ALLOWED_HOSTS=["*"], TEMPLATES=templates) as module:
        yield module


@contextlib.contextmanager
def asgi_client(app):
    async def server(scope, receive, send):
        try:
            await app(scope, receive, send)
        except Exception:
            logging.getLogger("server").exception("the application has failed")

    with TestClient(server) as client:
        yield lambda method, body, headers: client.request(method, "/run", content=body, headers=headers)


@contextlib.contextmanager
def flask_client(site):
    with site.inner.test_client() as client:
        yield lambda method, body, headers: client.open("/run", method=method, data=body, headers=headers)


def django_client(_site):
    client = Client(raise_request_exception=False)
    return contextlib.nullcontext(lambda method, body, headers: client.generic(method, "/run", body, headers=headers))


def async_django_client(_site):
    client = AsyncClient(raise_request_exception=False)
    return contextlib.nullcontext(
        lambda method, body, headers: asyncio.run(client.generic(method, "/run", body, headers=headers))
    )


def served(site):
    return asgi_client(site.app)


SITES = {
    "fastapi": (with_fastapi, served),
    "starlette": (with_starlette, served),
    "litestar": (with_litestar, served),
    "flask": (with_flask, served),
    "flask's client": (with_flask, flask_client),
    "django": (with_django(ASGIHandler), served),
    "django async": (with_django(ASGIHandler, is_async=True), served),
    "django wsgi": (with_django(WSGIHandler), served),
    "django's client": (with_django(ASGIHandler), django_client),
    "django's async client": (with_django(ASGIHandler, is_async=True), async_django_client),
}


def site_of(name, urls):
    make, _ = SITES[name]
    make.urls = urls
    return Site(make)


@pytest.mark.parametrize("name", [name for name in SITES if SITES[name][1] is served])
def test_a_rejection_says_whether_anything_was_applied(name, urls, synod_cell):
    site = site_of(name, urls)
    site.transact(lambda: site.users.add(User("ann")))

    def pay():
        site.users.get("ann").credit += 1

    def pay_and_save():
        pay()
        asyncio.run(synod.current_run().save())

    with served(site) as send:

        def outcome(method, *steps):
            site.action = lambda *_: [step() for step in steps]
            problem = send(method, b"", {}).json()
            return problem["status"], problem["applied"]

        for status, reject in {
            409: lambda: site.transact(lambda: site.users.add(User("ann"))),
            400: lambda: site.users.find(credit="many"),
        }.items():
            assert outcome("POST", pay, reject) == outcome("GET", reject) == (status, "no")
            assert outcome("POST", pay_and_save, reject) == (status, "perhaps")
            assert outcome("GET", lambda: site.transact(pay), reject) == (status, "perhaps")


@pytest.mark.parametrize("name", SITES)
def test_the_rules_hold(name, urls, synod_cell, caplog):
    site = site_of(name, urls)
    users = site.users
    site.transact(lambda: [users.add(User("ann")), users.add(User("bob", "b@example.com"))])

    def pay(me, body):
        me.credit += int(body or 1)
        return me.credit

    def then(rest):
        return lambda me, body: (pay(me, body), rest(me))

    def fail(error):
        raise error

    def pay_and_lose(me, body):
        pay(me, body)
        if site.runs == 1:
            site.apart(lambda: pay(users.get("ann"), 100))
        site.mail.send("ann")

    with SITES[name][1](site) as send:

        def status(action, method="POST", body=b"", **headers):
            site.action, site.runs = action, 0
            return send(method, body, headers).status_code

        assert (status(pay, body=b"5"), users.get("ann").credit) == (200, 5)
        assert status(then(lambda _: fail(site.not_found()))) == 404
        assert status(then(lambda _: fail(KeyError()))) == 500
        assert status(then(lambda _: users.add(User("bob")))) == 409
        assert status(then(lambda me: setattr(me, "email", "b@example.com"))) == 409, "found only at the commit"
        assert status(lambda me, _: me.credit, "GET") == 200
        assert status(pay, "GET") == 500
        for method in ("GET", "POST"):
            assert status(lambda *_: users.find(credit="many"), method) == 400
            caplog.clear()
            with caplog.at_level(logging.ERROR):
                assert status(lambda *_: users.find(credti=1), method) == 500
            assert "credti" in caplog.text
        assert users.get("ann") == User("ann", None, 5)

        assert (status(pay_and_lose, body=b"20"), site.runs, users.get("ann").credit) == (200, 2, 125)
        assert [status(pay, **{"Idempotency-Key": "once"}) for _ in "12"] == [200, 200]
        assert status(then(lambda _: (save(), fail(site.not_found())))) == 404
        synod_cell.restart_transactions()
        assert (status(pay, body=b"3"), site.runs, users.get("ann").credit) == (200, 2, 130)
        asyncio.run(site.app.run_calls())
        assert site.mails == ["ann"]


@pytest.mark.parametrize("name", SITES)
def test_no_error_and_no_loop_rests_on_records_that_never_existed_together(name, urls, synod_cell):
    """The two credits are always equal. Flask lets exceptions leave the application, as it does under `debug`."""
    site = site_of(name, urls)
    users = site.users
    if isinstance(site.inner, flask.Flask):
        site.inner.config["PROPAGATE_EXCEPTIONS"] = True
    site.transact(lambda: [users.add(User("ann")), users.add(User("bob"))])

    def pay_both():
        for user in users.find():
            user.credit += 1

    def spin(me):
        for _ in range(5000):
            with contextlib.suppress(Exception):
                users.get("bob")
        endless.append(me)

    def torn(reaction):
        def action(me, _body):
            credit = me.credit
            if site.runs == 1:
                site.apart(pay_both)
            if users.get("bob").credit != credit:
                reaction(me)

        return action

    def after_save(me, body):
        _ = me.credit
        save()
        torn(lambda me: (users.get("ann"), spin(me)))(me, body)

    endless = []
    reactions = (lambda _: 1 / 0, lambda me: setattr(me, "credit", "many"), lambda _: users.find(credti=1), spin)
    with SITES[name][1](site) as send:
        for reaction in reactions:
            site.action, site.runs = torn(reaction), 0
            assert (send("POST", b"", {}).status_code, site.runs) == (200, 2)
        site.action, site.runs = after_save, 0
        assert (send("POST", b"", {}).status_code, site.runs) == (503, 1), "nothing restarts after a save"
    assert not endless


def save():
    asyncio.run(synod.current_run().save())


@pytest.mark.parametrize("handler", [ASGIHandler, WSGIHandler])
def test_a_django_form_shows_a_taken_value_and_redirects_after_a_post(handler, urls, synod_cell):
    class Profile(forms.Form):
        email = forms.EmailField()

    def edit(request):
        form = Profile(request.POST or None)
        if form.is_valid():
            try:
                request.me.email = form.cleaned_data["email"]
                site.users.put(request.me)
                return HttpResponseRedirect("/edit")
            except synod.Taken as taken:
                form.add_error(taken.fields[0], "taken")
        page = engines["django"].from_string("{{ me.email }} of {{ count }} {{ form.email.errors.0 }}")
        context = {"me": request.me, "count": site.users.count, "form": form}
        return TemplateResponse(request, page, context, status=422 if form.errors else 200)

    urls.urlpatterns = [path("edit", edit)]
    site = Site(lambda _: (handler(), None))
    site.transact(lambda: [site.users.add(User("ann")), site.users.add(User("bob", "b@example.com"))])
    synod_cell.restart_transactions()
    setup_test_environment()
    try:
        rejected = Client().post("/edit", {"email": "b@example.com"})
        assert (rejected.status_code, rejected.context["form"].errors) == (422, {"email": ["taken"]})
        assert site.users.get("ann").email is None
        assert Client().post("/edit", {"email": "a@example.com"}, follow=True).content == b"a@example.com of 2 "
    finally:
        teardown_test_environment()
    with TestClient(site.app) as client:
        assert client.post("/edit", data={"email": "c@example.com"}).text == "c@example.com of 2 "


@pytest.mark.parametrize("name", ["fastapi", "starlette", "litestar", "flask", "django", "django async", "django wsgi"])
def test_a_request_that_bypasses_the_service_cannot_use_a_table(name, urls, synod_cell, caplog):
    site = site_of(name, urls)
    site.action = lambda me, _: me.credit
    try:
        inner = WSGIMiddleware(site.inner) if name in ("flask", "django wsgi") else site.inner
        reported = TestClient(inner).post("/run").text + caplog.text
    except synod.UserError as error:
        reported = str(error)
    assert "this request has bypassed the service site" in reported


@pytest.mark.parametrize("handler", [ASGIHandler, WSGIHandler])
@pytest.mark.parametrize("is_async", [False, True])
def test_djangos_client_raises_the_error_of_a_commit(handler, is_async, urls, synod_cell):
    make = with_django(handler, is_async=is_async)
    make.urls = urls
    site = Site(make)
    site.transact(lambda: [site.users.add(User(name, f"{name}@example.com")) for name in ("ann", "bob")])

    def post(**options):
        return asyncio.run(AsyncClient(**options).post("/run")) if is_async else Client(**options).post("/run")

    site.action = lambda me, _: setattr(me, "credit", "much")
    with pytest.raises(synod.UserError, match="credit"):
        post()
    assert post(raise_request_exception=False).status_code == 500
    site.action = lambda me, _: setattr(me, "email", "bob@example.com")
    assert post().status_code == 409
