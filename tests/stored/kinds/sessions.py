"""What 0.7.0 was the first to store in tables: Django's sessions, binary bytes, and long records."""

import hashlib
from dataclasses import dataclass

import pytest
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse, JsonResponse
from django.urls import path

import synod
from stored.sample import FOREVER_S
from stored.services import TIMER_S, ServiceKind, post, serving, set_timer, wait_for_indexes

settings.configure(
    ALLOWED_HOSTS=["service"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for tests",
    SESSION_COOKIE_AGE=FOREVER_S,
    SESSION_ENGINE="synod.django.sessions",
)


@dataclass
class Scan:
    name: str
    digest: bytes
    content: bytes


def scan_of(name, content):
    return Scan(name, hashlib.sha256(content).digest(), content)


CONTENTS = {"binary": b"\x89PNG", "empty": b"", "long": bytes(range(256)) * 740, "text": "café".encode()}
"""In base64, the long one almost fills a record."""
SCANS = [scan_of(name, content) for name, content in CONTENTS.items()]
LATE = scan_of("was late", b"\xff\0")


def log_in(request, user):
    request.session.update({"user": user, "visits": 0})
    return HttpResponse()


def log_out(request):
    request.session.flush()
    return HttpResponse()


def visit(request):
    if "user" not in request.session:
        return HttpResponse(status=401)
    request.session["visits"] += 1
    return JsonResponse(dict(request.session.items()))


urlpatterns = [path("login/<user>", log_in), path("logout", log_out), path("visit", visit)]


class Archive:
    """The service. Binary bytes are a value, a unique value, a filter, and the argument of a pending call."""

    def __init__(self, store):
        self.app = app = store.service(get_asgi_application)
        self.scans = scans = app.table("/scans/{name}", Scan, unique=["digest"])

        @app.transaction
        async def put(name: str, content: bytes):
            await scans.put(scan_of(name, content))

        @app.transaction
        async def put_later(name: str, content: bytes):
            set_timer(put, name, content)

        self.put, self.put_later = put, put_later


async def post_as(http, session_key, path):
    http.cookies = {"sessionid": session_key} if session_key else {}
    return await post(http, path)


def scans_in(rows):
    return {row["key"]: row["state"] for row in rows if row.get("key", "").startswith("/scans/")}


class SessionsAndBytes(ServiceKind):
    since = "0.7.0"

    async def write(self, sample):
        archive = Archive(store := self.store(sample, "archive"))
        async with serving(archive.app) as http:
            await wait_for_indexes(store, 2)
            zoe, bob = [(await post_as(http, None, f"/login/{user}")).cookies["sessionid"] for user in ("zoë", "bob")]
            (await post_as(http, zoe, "/visit")).raise_for_status()
            (await post_as(http, bob, "/logout")).raise_for_status()
            for scan in SCANS:
                await archive.put(scan.name, scan.content)
            await archive.put_later(LATE.name, LATE.content)
        sample.record("sessions", [zoe, bob])
        store.keep_export()

    async def check(self, sample):
        store, (zoe, bob) = self.store(sample, "archive"), sample.recorded("sessions")
        imported, stored = store.check_export(), scans_in(store.kept_export())
        assert stored["/scans/binary"]["content"] == {"$base64": "iVBORw=="}

        archive = Archive(store)
        async with serving(archive.app) as http:
            assert (await post_as(http, zoe, "/visit")).json() == {"user": "zoë", "visits": 2}
            (await post_as(http, zoe, "/logout")).raise_for_status()
            assert [(await post_as(http, user, "/visit")).status_code for user in (zoe, bob)] == [401, 401]
            await check_scans(archive)
        assert scans_in(store.export()).items() >= stored.items()

        archive = Archive(imported)
        async with serving(archive.app):
            await check_scans(archive)


async def check_scans(archive):
    for scan in SCANS:
        assert await archive.scans.find(digest=scan.digest) == [scan], scan.name
        with pytest.raises(synod.Taken):
            await archive.put("duplicate", scan.content)
        await archive.put(scan.name, scan.content + b"\xff")
        await archive.put(scan.name, scan.content)
    assert await archive.app.run_calls(within_s=TIMER_S) == 1
    assert await archive.scans.find() == [*SCANS, LATE]
