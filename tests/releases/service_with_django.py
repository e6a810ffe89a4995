"""A Django project with sessions, binary bytes and long records.

Its records are in the database of `BANK_DATABASE`, or else in the cell.
"""

import hashlib
import os
from dataclasses import dataclass

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse, JsonResponse
from django.urls import path

import synod

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for tests",
    SESSION_ENGINE="synod.django.sessions",
)
app = synod.Service("bank", get_asgi_application, state=os.environ.get("BANK_DATABASE", True))


@dataclass
class Scan:
    name: str
    owner: str
    digest: bytes
    content: bytes
    size: int


scans = app.table("/scans/{name}", Scan, unique=["digest"], index=["owner"]).blocking


@app.transaction
def store(name: str, owner: str, content: bytes):
    scans.put(Scan(name, owner, hashlib.sha256(content).digest(), content, len(content)))


def log_in(request, user):
    request.session.cycle_key()
    request.session.update({"user": user, "uploads": 0})
    return HttpResponse()


def log_out(request):
    request.session.flush()
    return HttpResponse()


def summary(request):
    if "user" not in request.session:
        return HttpResponse(status=401)
    size = scans.sum("size", owner=request.session["user"])
    return JsonResponse({"user": request.session["user"], "uploads": request.session["uploads"], "size": size})


def upload(request, name):
    store(name, request.session["user"], request.body)
    request.session["uploads"] += 1
    return HttpResponse(synod.__version__)


def upload_tomorrow(request, name):
    store.send_after(86_400, name, request.session["user"], request.body)
    return HttpResponse()


def download(request, digest):
    [scan] = scans.find(digest=bytes.fromhex(digest))
    return HttpResponse(scan.content)


async def run_calls(request):
    await app.run_calls(within_s=2 * 86_400)
    return HttpResponse()


urlpatterns = [
    path("login/<user>", log_in),
    path("logout", log_out),
    path("summary", summary),
    path("scans/<name>", upload),
    path("scans/<name>/tomorrow", upload_tomorrow),
    path("contents/<digest>", download),
    path("calls", run_calls),
]
