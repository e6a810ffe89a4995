"""Uploads get 503 before they fill the disk for temporary files, which a replica may share."""

import asyncio
import contextlib
import gc
import json
import logging
import os
import shutil
import tempfile
import weakref

import flask
import pytest
from django.core.files import temp as django_temp
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.test import override_settings
from django.urls import path
from fastapi import FastAPI, HTTPException, Request

import synod
from _waiting import wait_until
from framework.django_urls import urlconf
from synod.framework.http.asgi import _body_copies, _disk_space
from synod.service import KeyedRequests

MIB = 1 << 20
FORM = (b"content-type", b"multipart/form-data; boundary=B")
FORM_START = b'--B\r\nContent-Disposition: form-data; name="file"; filename="a"\r\n\r\n'
FORM_END = b"\r\n--B--\r\n"
KEYED, UNKEYED = "/files/a", "/other/a"

# A framework leaves the file of an interrupted form to the garbage collector.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")


class Disk:
    """A small disk that holds the open temporary files of this process, and `other_bytes`."""

    def __init__(self):
        self.total_bytes, self.other_bytes = 64 * MIB, 0
        self._files = weakref.WeakSet()

    def tracking(self, create):
        def tracked(*args, **options):
            self._files.add(file := create(*args, **options))
            return file

        return tracked

    @property
    def temporary_bytes(self):
        size = 0
        for file in list(self._files):
            with contextlib.suppress(ValueError, OSError):  # it is closed
                size += os.fstat(file.fileno()).st_size
        return size

    @property
    def free_bytes(self):
        return self.total_bytes - self.other_bytes - self.temporary_bytes


@pytest.fixture
def disk(monkeypatch):
    disk = Disk()
    monkeypatch.setattr(tempfile, "TemporaryFile", disk.tracking(tempfile.TemporaryFile))
    monkeypatch.setattr(django_temp, "NamedTemporaryFile", disk.tracking(django_temp.NamedTemporaryFile))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (disk.total_bytes, 0, disk.free_bytes))
    monkeypatch.setattr(_disk_space, "_DISK", _disk_space._TemporaryDisk())
    monkeypatch.setattr(_body_copies, "_COLLECTOR", _body_copies._Collector())
    gc.disable()  # as in an idle process
    yield disk
    gc.enable()
    gc.collect()


def fastapi_app():
    api = FastAPI()

    @api.post("/{folder}/{name}")
    async def store(request: Request):
        """Treat a form as FastAPI does for `UploadFile`, which needs a further package. Store nothing else."""
        size = 0
        with tempfile.TemporaryFile() as file:
            try:
                async for part in request.stream():
                    size += len(part)
                    if "content-type" in request.headers and "x-pass-on" not in request.headers:
                        file.write(part)
            except Exception as error:
                raise HTTPException(400, "cannot parse the body") from error
        return size // MIB

    return api


@pytest.fixture(params=["fastapi", "flask", "django-asgi", "django-wsgi"])
def framework(request, monkeypatch):
    """An application that responds with the size of a form's file, in MiB."""
    if request.param == "fastapi":
        yield fastapi_app()
    elif request.param == "flask":
        api = flask.Flask(__name__, static_folder=None)
        api.post("/<folder>/<name>")(lambda **_: str(flask.request.files["file"].seek(0, os.SEEK_END) // MIB))
        yield api
    else:
        monkeypatch.setattr(logging.getLogger("django.request"), "disabled", True)  # pytest would keep the tracebacks
        with urlconf(ALLOWED_HOSTS=["*"]) as urls:
            urls.urlpatterns = [path("<folder>/<name>", lambda sent, **_: HttpResponse(sent.FILES["file"].size // MIB))]
            yield ASGIHandler() if request.param == "django-asgi" else WSGIHandler()


@pytest.fixture
async def serve(local_hosts, unique):
    async with contextlib.AsyncExitStack() as stack:
        yield lambda app, **options: stack.enter_async_context(
            synod.Service(unique, app, key="/files/{name}", cell=local_hosts, session_timeout_ms=60_000, **options)
        )


class Visitor:
    """One upload, which waits before its last part until `finish`."""

    def __init__(self, app, url, size_mib, *headers, is_chunked=False, before_part=None):
        self._before_part = before_part
        self._parts = [FORM_START, *[b"a" * (MIB // 4)] * (4 * size_mib), FORM_END]
        length = (b"content-length", b"%d" % sum(map(len, self._parts)))
        framing = (b"transfer-encoding", b"chunked") if is_chunked else length
        scope = {"type": "http", "http_version": "1.1", "method": "POST", "path": url, "query_string": b""}
        scope["headers"] = [(b"host", b"localhost"), framing, *headers]
        self._is_waiting, self._sent = False, []
        self._last = asyncio.get_running_loop().create_future()
        self.task = asyncio.create_task(app(scope, self._receive, self._send))

    async def _receive(self):
        if not self._parts:
            await asyncio.Event().wait()
        if self._before_part is not None:
            await self._before_part()
        if len(self._parts) == 1:
            self._is_waiting = True
            if await self._last == "disconnect":
                return {"type": "http.disconnect"}
        return {"type": "http.request", "body": self._parts.pop(0), "more_body": bool(self._parts)}

    async def _send(self, message):
        self._sent.append(message)

    async def paused(self):
        await wait_until(lambda: self._is_waiting or self.task.done())
        return self

    async def finish(self, how="send"):
        """Return the status, and the response's JSON."""
        self._last.set_result(how)
        await self.task
        return self._sent[0]["status"], json.loads(b"".join(part.get("body", b"") for part in self._sent[1:]))


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize(("url", "headers"), [(KEYED, []), (UNKEYED, [FORM])], ids=["buffered", "unbuffered form"])
async def test_simultaneous_uploads_leave_a_tenth_of_the_disk(disk, serve, caplog, url, headers, is_chunked):
    """The refusals are logged once, and the uploads that were let in succeed."""
    service = await serve(fastapi_app())
    visitors = [await Visitor(service, url, 8, *headers, is_chunked=is_chunked).paused() for _ in range(10)]
    assert disk.free_bytes > disk.total_bytes // 10
    assert [(await visitor.finish())[0] for visitor in visitors] == [200] * 7 + [503] * 3
    assert caplog.text.count("set TMPDIR to a directory on a larger disk") == 1


async def test_many_uploads_that_grow_together_do_not_use_up_the_reserve(disk, serve):
    service, free = await serve(fastapi_app()), []

    async def take_turns():
        free.append(disk.free_bytes)
        await asyncio.sleep(0)

    visitors = [Visitor(service, KEYED, 4, before_part=take_turns) for _ in range(40)]
    statuses = await asyncio.gather(*(visitor.finish() for visitor in visitors))
    assert {status for status, _ in statuses} == {200, 503}
    assert min(free) > disk.total_bytes // 20


@contextlib.contextmanager
def django_that_keeps_forms(*, parses_first):
    """Yield an ASGI application, the requests in its view, and the event that lets them end."""
    arrived, may_end = [], asyncio.Event()

    async def view(request, **_):
        arrived.append(request.FILES if parses_first else None)
        await may_end.wait()
        return HttpResponse(request.FILES["file"].size // MIB)

    with urlconf(ALLOWED_HOSTS=["*"]) as urls:
        urls.urlpatterns = [path("<folder>/<name>", view)]
        yield ASGIHandler(), arrived, may_end


@pytest.mark.parametrize("parses_first", [True, False])
async def test_django_gets_the_forms_whose_three_copies_fit(disk, serve, parses_first):
    """The last copy of a form counts once, whether Django has written it or not."""
    with django_that_keeps_forms(parses_first=parses_first) as (app, arrived, may_end):
        service, results = await serve(app), []
        for number in range(6):
            results.append(asyncio.create_task(Visitor(service, f"/files/{number}", 4, FORM).finish()))
            await wait_until(lambda: len(arrived) + sum(result.done() for result in results) == len(results))
        may_end.set()
        assert [status for status, _ in await asyncio.gather(*results)] == [200] * 4 + [503] * 2


async def test_forms_that_django_keeps_in_memory_need_no_space(disk, serve):
    with django_that_keeps_forms(parses_first=True) as (app, arrived, may_end):
        service = await serve(app)
        results = [asyncio.create_task(Visitor(service, UNKEYED, 2, FORM).finish()) for _ in range(40)]
        await wait_until(lambda: len(arrived) + sum(result.done() for result in results) == len(results))
        may_end.set()
        assert [status for status, _ in await asyncio.gather(*results)] == [200] * 40


async def test_a_large_form_needs_space_whatever_django_may_keep_in_memory(disk, serve):
    """Its view may choose handlers that write it to disk."""
    disk.other_bytes = 50 * MIB
    with django_that_keeps_forms(parses_first=True) as (app, _, may_end):
        may_end.set()
        with override_settings(FILE_UPLOAD_MAX_MEMORY_SIZE=50 * MIB):
            status, _ = await Visitor(await serve(app), UNKEYED, 20, FORM).finish()
    assert status == 503


async def test_django_leaves_space_for_the_last_copies_of_an_equally_busy_instance(disk, serve):
    with django_that_keeps_forms(parses_first=False) as (app, arrived, may_end):
        service, results = await serve(app), []
        for _ in range(8):
            results.append(asyncio.create_task(Visitor(service, UNKEYED, 4, FORM).finish()))
            await wait_until(lambda: len(arrived) + sum(result.done() for result in results) == len(results))
            disk.other_bytes = (len(arrived) + 1) * 4 * MIB
        unwritten, free = disk.temporary_bytes + disk.other_bytes, disk.free_bytes
        may_end.set()
        await asyncio.gather(*results)
    assert arrived
    assert unwritten < free


async def test_some_forms_succeed_if_only_their_buffered_bodies_all_fit(disk, serve):
    """The first refusals free the space that the other copies need."""
    api = FastAPI()

    @api.post("/{folder}/{name}")
    async def store(request: Request):
        with tempfile.TemporaryFile() as file:
            try:
                async for part in request.stream():
                    file.write(part)
                    await asyncio.sleep(0)
            finally:
                for _ in range(10):  # as a thread does, the application takes some turns of the loop to end
                    await asyncio.sleep(0)

    service = await serve(api)
    visitors = [await Visitor(service, f"/files/{number}", 9, FORM).paused() for number in range(6)]
    statuses = [status for status, _ in await asyncio.gather(*(visitor.finish() for visitor in visitors))]
    assert statuses.count(200) >= 3


async def test_no_upload_is_refused_while_the_largest_reserve_is_free(disk, serve, monkeypatch):
    monkeypatch.setattr(_disk_space, "_RESERVE_BYTES_MAX", 3 * MIB)
    service = await serve(fastapi_app())
    visitors = [await Visitor(service, KEYED, 10).paused() for _ in range(8)]
    assert [(await visitor.finish())[0] for visitor in visitors] == [200] * 6 + [503] * 2


async def test_instances_that_share_no_count_leave_space(disk, serve):
    """To an instance, the uploads of the previous instances are other files."""
    service = await serve(fastapi_app())
    for _ in range(4):
        visitors = [await Visitor(service, KEYED, size).paused() for size in (10, 10, 10, 4, 4, 2, 2, 2)]
        taken = disk.temporary_bytes
        for visitor in visitors:
            await visitor.finish()
        disk.other_bytes += taken
    assert disk.free_bytes > disk.total_bytes // 20


@pytest.mark.parametrize(("other_mib", "size_mib", "status"), [(0, 54, 200), (0, 60, 503), (57, 2, 200), (57, 5, 503)])
async def test_a_single_upload_may_take_most_of_an_empty_disk_and_a_third_of_a_full_one(
    disk, serve, other_mib, size_mib, status
):
    disk.other_bytes = other_mib * MIB
    assert (await Visitor(await serve(fastapi_app()), KEYED, size_mib).finish())[0] == status


@pytest.mark.parametrize("url", [KEYED, UNKEYED])
async def test_the_copy_of_a_form_is_refused_and_deleted(disk, serve, framework, url):
    """The retry of the refused request runs, so neither the 503 nor the framework's own response was stored."""
    service, key = await serve(framework, state=True), (b"idempotency-key", b"once")
    is_stored_once = url == UNKEYED and isinstance(framework, FastAPI)
    disk.other_bytes = (48 if is_stored_once else 38) * MIB
    status, problem = await Visitor(service, url, 12, FORM, key).finish()
    assert (status, problem["applied"]) == (503, "perhaps")
    await wait_until(lambda: not disk.temporary_bytes, patience_s=20)
    disk.other_bytes = 0
    assert await Visitor(service, url, 12, FORM, key).finish() == (200, 12)


@pytest.mark.parametrize("mount", [None, "/"])
async def test_django_stores_any_body_and_a_form_twice(disk, serve, mount):
    with urlconf(ALLOWED_HOSTS=["*"]) as urls:
        urls.urlpatterns = [path("<folder>/<name>", lambda _request, **_: HttpResponse(0))]
        app = ASGIHandler()
        if mount is not None:
            app, django_app = FastAPI(), app
            app.mount(mount, django_app)
        service = await serve(app, state=True)
        assert (await Visitor(service, UNKEYED, 60).finish())[0] == 503
        await wait_until(lambda: not disk.temporary_bytes, "Django's thread to let go of the refused body")
        assert (await Visitor(service, UNKEYED, 30).finish())[0] == 200
        assert (await Visitor(service, UNKEYED, 30, FORM).finish())[0] == 503


async def test_the_copy_of_a_form_is_refused_behind_keyed_requests(disk, local_hosts, unique):
    async with synod.connect(local_hosts) as cell:
        app = KeyedRequests(fastapi_app(), cell, key=lambda _: "a", namespace=unique)
        assert (await Visitor(app, KEYED, 30, FORM).finish())[0] == 503
        assert await Visitor(app, KEYED, 26, FORM).finish() == (200, 26)


async def test_forms_that_the_application_passes_on_take_no_space(disk, serve):
    service = await serve(fastapi_app())
    visitors = [await Visitor(service, UNKEYED, 100, FORM, (b"x-pass-on", b"1")).paused() for _ in range(2)]
    assert [await visitor.finish() for visitor in visitors] == [(200, 100)] * 2


@pytest.mark.parametrize("how", ["disconnect", "cancel", "send"])
@pytest.mark.parametrize(("url", "headers"), [(KEYED, []), (UNKEYED, [FORM])], ids=["buffered", "unbuffered form"])
async def test_an_upload_that_has_ended_no_longer_counts(disk, serve, url, headers, how):
    """Otherwise, the files that take its place on the disk would pass for an upload."""
    service = await serve(fastapi_app())
    visitor = await Visitor(service, url, 20, *headers).paused()
    if how == "cancel":
        visitor.task.cancel()
        await asyncio.wait([visitor.task])
    else:
        await visitor.finish(how)
    disk.other_bytes = 57 * MIB
    assert await Visitor(service, url, 2, *headers).finish() == (200, 2)


@pytest.mark.parametrize("usage", [lambda _: (0, 0, 0), lambda _: os.stat("")], ids=["no sizes", "error"])  # noqa: PTH116
async def test_a_disk_that_cannot_be_measured_refuses_nothing(disk, serve, monkeypatch, usage):
    monkeypatch.setattr(shutil, "disk_usage", usage)
    assert await Visitor(await serve(fastapi_app()), KEYED, 4, FORM).finish() == (200, 4)
