"""Applies `_disk_space` to the copy of a body that a web framework writes to its own temporary files.

Frameworks store the files of a multipart form while they read it, and Django's ASGI handler stores every body. When space
runs short, the application's `receive` fails as a write to a full disk would. Frameworks turn that into 400 or 500, so
their response is replaced before anything can save it for a retry.
"""

import asyncio
import gc
import importlib
import math
import time
from functools import partial
from typing import Final

from ._disk_space import DiskClaim, PlannedCopy
from ._layers import is_django, mounted_layers
from ._problems import Problem
from ._types import App, Message, Receive, Scope, Send

_COLLECT_AFTER_S: Final = 1.0

_DJANGO_MEMORY_BYTES_MAX: Final = 2_621_440
"""Django's default. A higher setting does not count, because a view can choose handlers that write every file to disk."""


def with_disk_check(app: App, scope: Scope, *, inner: App | None = None) -> App:
    """Return the application for one request, which raises `Problem` before its copy of the body fills the disk.

    `inner` is the framework's application, if `app` is a function that calls it.
    """
    is_form = any(name == b"content-type" and b"multipart/" in value.lower() for name, value in scope["headers"])
    stores_any_body = any(
        is_django(layer) and f"{path}/" in scope["path"]  # a prefix may precede the path of a mount
        for path, layer in mounted_layers(app if inner is None else inner)
    )
    if not is_form and not stores_any_body:
        return app
    # Django parses a form from its stored body into further files, without calling `receive`.
    return partial(_serve, app, DiskClaim.of(scope), is_copied_again=is_form and stores_any_body)


async def _serve(
    app: App, claim: DiskClaim, scope: Scope, receive: Receive, send: Send, *, is_copied_again: bool
) -> None:
    copy = _Copy(claim, receive, send, is_copied_again=is_copied_again)
    try:
        await app(scope, copy.receive, copy.send)
    except Exception:
        if not copy.replaces_response:
            raise
    finally:
        copy.close()
    if copy.replaces_response:
        detail = "the request body cannot be stored: the disk for temporary files has too little free space."
        raise Problem(503, f"{detail} The application got only a part of the body.", applied=True)


def _django_memory_bytes_max() -> int:
    """Return the size up to which the files of a form are expected to stay in memory."""
    settings = importlib.import_module("django.conf").settings
    if "django.core.files.uploadhandler.MemoryFileUploadHandler" not in settings.FILE_UPLOAD_HANDLERS[:1]:
        return 0
    return min(int(settings.FILE_UPLOAD_MAX_MEMORY_SIZE or 0), _DJANGO_MEMORY_BYTES_MAX)


class _Copy:
    """The `receive` and `send` of an application that stores what it receives."""

    def __init__(self, claim: DiskClaim, receive: Receive, send: Send, *, is_copied_again: bool) -> None:
        self._claim = claim
        self._receive = receive
        self._send = send
        self._second_copy = PlannedCopy(_django_memory_bytes_max()) if is_copied_again else None
        self._bytes = 0
        self._refusal: tuple[object, ...] | None = None  # not the error, whose traceback would keep the files open
        self._has_responded = False
        self._is_closed = False

    @property
    def replaces_response(self) -> bool:
        return self._refusal is not None and not self._has_responded

    async def receive(self) -> Message:
        if self._refusal is not None:  # the rest of the body would have a gap
            raise OSError(*self._refusal)
        await self._claim.wait_for_refused()
        message = await self._receive()
        if not self._is_closed:  # a thread or a task of the application may outlive a canceled request
            size = len(message.get("body", b""))
            self._bytes += size
            if self._second_copy is not None:
                self._second_copy.add(size, is_last=not message.get("more_body"))
            try:
                self._claim.add(size)
            except OSError as error:
                self._refusal = error.args
                raise
        return message

    async def send(self, message: Message) -> None:
        if not self.replaces_response:
            self._has_responded = True
            await self._send(message)

    def close(self) -> None:
        self._is_closed = True
        self._claim.release(self._bytes)
        if self._second_copy is not None:
            self._second_copy.release()
        if self._refusal is not None:
            _COLLECTOR.schedule()


class _Collector:
    """Flask and Django leave the file of an interrupted form in a reference cycle, which an idle process never collects."""

    _due_at = -math.inf

    def schedule(self) -> None:
        """Collect garbage soon, once for all the requests that are refused until then."""
        if (now := time.monotonic()) >= self._due_at:
            self._due_at = now + _COLLECT_AFTER_S
            asyncio.get_running_loop().call_later(_COLLECT_AFTER_S, gc.collect)


_COLLECTOR: Final = _Collector()
