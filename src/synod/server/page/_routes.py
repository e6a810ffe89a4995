"""The routes of the page: its files, and its data as JSON."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from ._answers import KEPT_S, Answers
from ._browse import Browser
from ._callers import Ask, Callers
from ._events import Events
from ._lists import MAKERS
from ._losses import Losses
from ._queues import Locks, Look, Queue, View, described, queue_at
from ._sight import Document, Sight
from ._steps import Steps
from ._verdict import deadlocks, troubles

FILES: Final = {
    "/": ("index.html", "text/html"),
    "/page/page.js": ("page.js", "text/javascript"),
    "/page/chinese.js": ("chinese.js", "text/javascript"),
    "/page/page.css": ("page.css", "text/css"),
}
DATA: Final = ("now", "locks", "services", "jobs", "settings", "tree")

PAGE_PATHS: Final = frozenset({*FILES, *(f"/page/{name}" for name in DATA)})
"""The paths that any login may ask for."""

HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}

LOCKS_MAX: Final = 50
"""Locks in one answer."""

CONTENDERS_MAX: Final = 1_000
"""Contenders in the answer about one lock."""

OLD_MS: Final = 5_000
"""Minimum age of a look at the locks that the page mentions."""

See = Callable[[Request], "Sight | str"]
"""Returns what the caller of a request may see, or why the request is refused."""


class Shared:
    """What all viewers of a replica's page share.

    Args:
        events: what the log says.
        ask: asks the callers of services for reports.
    """

    def __init__(self, events: Events, ask: Ask) -> None:
        self.events = events
        self.losses = Losses()
        self.callers = Callers(ask)
        self.locks = Locks()
        self.browser = Browser()
        self.answers = Answers()


class Written(NamedTuple):
    """A document as it is sent, with its ETag."""

    document: Document
    body: bytes
    tag: str


def page_routes(see: See, shared: Shared) -> list[Route]:
    """Return the routes.

    Args:
        see: judges a request.
        shared: see `Shared`.
    """

    def served(name: str, kind: str) -> Callable[[Request], Response]:
        data = (Path(__file__).parent / "files" / name).read_bytes()
        tag = _tag(data)

        def serve(request: Request) -> Response:
            if request.headers.get("if-none-match") == tag:
                return Response(status_code=304, headers={**HEADERS, "ETag": tag})
            return Response(data, media_type=kind, headers={**HEADERS, "ETag": tag})

        return serve

    async def data(request: Request) -> Response:
        sight = see(request)
        if isinstance(sight, str):
            return PlainTextResponse(f"{sight}\n", 403)
        written = await _answer(request.path_params["name"], request, sight, shared)
        if written is None:
            return JSONResponse({"error": "there is no such znode, or your login may not read it"}, 404, HEADERS)
        headers = {**HEADERS, "ETag": written.tag, "X-Time": str(sight.wall_ms)}
        headers["X-Chroot"] = "understood"  # an older replica ignores the parameter, and would show another environment
        headers["X-Readable"] = json.dumps(sight.status["readable"])
        if request.headers.get("if-none-match") == written.tag:
            return Response(status_code=304, headers=headers)
        return Response(written.body, media_type="application/json", headers=headers)

    files = [Route(path, served(name, kind)) for path, (name, kind) in FILES.items()]
    return [*files, Route("/page/{name}", data)]


def _tag(body: bytes) -> str:
    return f'"{hashlib.blake2b(body, digest_size=8).hexdigest()}"'


def _write(document: Document) -> Written:
    body = json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "replace")
    return Written(document, body, _tag(body))


async def _answer(name: str, request: Request, sight: Sight, shared: Shared) -> Written | None:
    find, path, after = (request.query_params.get(key, "") for key in ("find", "path", "after"))
    if name == "tree":
        return await _tree(sight, shared, find, path, after)
    if name in ("locks", "services"):  # for the commands of these names
        sight = sight.limited_to(request.query_params.get("chroot", ""))
    if name in MAKERS:
        written = await _list(name, sight, shared)
        if name == "services" and not sight.chroot:
            shared.callers.looked(written.document[name])
        return written
    if name not in DATA:
        return None
    look = await shared.answers.get("look", partial(shared.locks.look, sight.tree, sight.wall_ms), KEPT_S)
    if name == "now":
        return _write(await _now(sight, look, shared) | {"events": shared.events.latest(12) if sight.may_act else []})
    return await (_one_lock(sight, look, shared, path) if path else _locks(sight, look, shared, find))


async def _tree(sight: Sight, shared: Shared, find: str, path: str, after: str) -> Written | None:
    """Return the paths that contain a text, or one znode."""

    async def make(steps: Steps) -> Written | None:
        found = await shared.browser.search(sight, find, steps) if find else shared.browser.browse(sight, path, after)
        return None if found is None else _write(found)

    return await shared.answers.get(("tree", find, path, after, *sight.identities), make, KEPT_S if find else 0)


async def _list(name: str, sight: Sight, shared: Shared) -> Written:
    """Return one of the lists in `MAKERS`."""

    async def make(steps: Steps) -> Written:
        return _write({name: await MAKERS[name](sight.inside(), steps)})

    return await shared.answers.get((name, *sight.key), make)


async def _one_lock(sight: Sight, look: Look, shared: Shared, path: str) -> Written:
    """Return one lock as it is at this moment: `synod locks --break` takes the holder from this."""
    about_all = _about_all(sight, look, await look.view(sight))
    sight, one = sight.knowing(path), queue_at(sight.tree, path)
    shown = described([one] if one else [], sight, shared.losses, 1, contenders=CONTENDERS_MAX)
    raw = path.encode(errors="surrogatepass")
    before = shared.losses.of(sight, raw)
    is_hidden = raw in sight.tree.nodes and not sight.may_list(raw)  # a client gets NoAuth for it
    return _write({"locks": shown, "more": 0, "before": before, "is_hidden": is_hidden, **about_all})


async def _locks(sight: Sight, look: Look, shared: Shared, find: str) -> Written:
    """Return the locks for which clients wait, or those whose path or contenders contain a text."""
    view, knowing = await look.view(sight), sight.knowing(find)
    wanted: list[Queue] = view.waited
    if find:
        wanted = await shared.answers.get(("find", find, *sight.key), partial(look.find, knowing, find))

    async def make(_: Steps) -> Written:
        shown, more = described(wanted, knowing, shared.losses, LOCKS_MAX), max(0, len(wanted) - LOCKS_MAX)
        return _write({"locks": shown, "more": more, "before": [], **_about_all(sight, look, view)})

    return await shared.answers.get(("locks", find, *sight.key), make)


def _about_all(sight: Sight, look: Look, view: View) -> Document:
    """Return what each answer about locks says of all of them."""
    circles = list(deadlocks(sight, view))
    return {
        "held": view.held,
        "idle": view.held - len(view.waited),
        "deadlocks": [one["locks"] for one in circles if one["kind"] == "act"],
        "suspected": [one["locks"] for one in circles if one["kind"] != "act"],
        "looked_ms": look.looked_ms,
    }


async def _now(sight: Sight, look: Look, shared: Shared) -> Document:
    status, view = sight.status, await look.view(sight)
    behind = max(0, status["chosen_slot"] - status["applied_slot"])
    replicas = [{"id": status["id"], "host": status["http"], "is_here": True, "lag": behind, "connected": True}]
    replicas += [
        {
            "id": one["id"],
            "host": one["http"] or one["address"],
            "is_here": False,
            "lag": one["lag"],
            "connected": one["connected"],
        }
        for one in status["peers"]
    ]
    tls = status["tls"]
    jobs, services = [(await _list(name, sight, shared)).document[name] for name in ("jobs", "services")]
    return {
        "cell_id": status["cell_id"],
        "id": status["id"],
        "leader": status["leader"],
        "readable": status["readable"],
        "may_act": sight.may_act,
        "troubles": troubles(sight, view, jobs, services),
        "replicas": sorted(replicas, key=lambda one: one["id"]),
        "clients": status["connections"],
        "znodes": status["znodes"],
        "certificate_ms": tls["expires_ms"] if tls else None,
        "last_election": status["last_election"],
        "held": view.held,
        "waiting": view.waiting,
        "looked_ms": look.looked_ms if sight.wall_ms - look.looked_ms > OLD_MS else None,
        "locks": described(view.waited, sight, shared.losses, 5),
    }
