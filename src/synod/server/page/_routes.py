"""The dashboard's HTTP routes: its static files, and its data as JSON.

The page is plain HTML and CSS, with a JavaScript module for each tab, and needs no build step or library. It polls with
an ETag while it is visible. Server-sent events would hang a seventh tab without an error, because a browser allows six
streams to one host. All URLs are relative, so a proxy's path prefix needs no configuration and no trusted header.

A replica that cannot reach a majority serves its last known data with `"readable": false`. The page then shows a notice
and disables all actions, and `synod locks` and `synod services` print a warning as their first line.

All paths but `/page/tree` accept `?chroot=/PATH`. `is_partial` is true if the viewer's credentials hide a part of a list.

- `/page/locks` returns 50 locks from `?offset=N` on: those with waiters as `locks`, and the others as `idle_locks`.
- `/page/now?after=MS` includes the graphs' samples after that Unix time as `history`, and the `traffic` of each service and
  namespace.
- `/page/state` lists each service's usage and limits, and state in PostgreSQL as `databases`. With
  `?path=/state/NAME&key=KEY`, `found` is that key's state, or null if it has none or the viewer may not read it.
- `/page/services` also lists the workers of all chroots, as `namespaces`.
- `/page/tree?path=PATH` returns one znode. With `or_parent`, a missing or hidden one is replaced by its nearest parent.
- `/page/calls` counts each service's stored calls, and lists the first of them.
"""

import asyncio
import base64
import hashlib
import json
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from synod.admin import Probe
from synod.admin.findings import Finding, Observations, diagnose

from ._authorized_view import AuthorizedView, Document, text
from ._browse import TreeBrowser, nearest_readable
from ._callers import Ask, Callers
from ._calls import stored_calls
from ._chroots import LISTS, Chroots, find_chroots, nested
from ._events import LogEvents
from ._history import History
from ._lock_queues import Queue, queue_at
from ._lock_troubles import deadlocks, long_waits
from ._locks import LockScan, LockScanner, VisibleLocks, describe_locks
from ._losses import Losses
from ._models import model_misfits
from ._refusals import failing_loops, refusals, wrong_clocks
from ._replicas import own_probe, replica_rows, site_rows
from ._result_cache import KEPT_S, ResultCache
from ._state import databases, models_of, state_of, state_usage
from ._state_keys import FoundKeys, KeyLister, KeyQuery, page_of
from ._summary import summarize, traffic_rows
from ._time_slice import TimeSlice
from ._workers import namespaces

DIRECTORY: Final = Path(__file__).parent / "files"
MEDIA_TYPES: Final = {".html": "text/html", ".js": "text/javascript", ".css": "text/css"}
FILES: Final = {
    "/" if file.name == "index.html" else f"/page/{file.name}": file
    for file in sorted(DIRECTORY.iterdir())
    if file.suffix in MEDIA_TYPES
}

MAKERS: Final = {**LISTS, "state": state_usage}
DATA: Final = ("now", "locks", "tree", "calls", *MAKERS)

PAGE_PATHS: Final = frozenset({*FILES, *(f"/page/{name}" for name in DATA)})
"""The paths that any login may ask for."""

_INLINE_SCRIPT: Final = FILES["/"].read_text("utf-8").partition("<script>")[2].partition("</script>")[0]
_INLINE_HASH: Final = base64.b64encode(hashlib.sha256(_INLINE_SCRIPT.encode()).digest()).decode()
"""Allows the one script inside index.html, which must work where the browser cannot find the others."""

HEADERS: Final = {
    "Content-Security-Policy": (
        f"default-src 'none'; script-src 'self' 'sha256-{_INLINE_HASH}'; style-src 'self'; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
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
"""The dashboard shows the time of its last scan of the locks or keys only if the scan is older than this."""

FINDINGS_S: Final = 2.0
"""Maximum time that a scrape waits for new findings. A scrape that timed out would look like a replica that is down."""

type Authorize = Callable[[Request], AuthorizedView | str]
"""Returns what the caller of a request may see, or why the request is refused."""


class DashboardState:
    """The state that all viewers of a replica's dashboard share.

    Args:
        events: the recent log lines.
        ask: requests reports from the callers of services.
        survey: returns recent statuses of the other replicas.
    """

    def __init__(self, events: LogEvents, ask: Ask, survey: Callable[[], Awaitable[list[Probe]]]) -> None:
        self.survey = survey
        self.events = events
        self.history = History()
        self.losses = Losses()
        self.callers = Callers(ask)
        self.locks = LockScanner()
        self.browser = TreeBrowser()
        self.keys = KeyLister()
        self.results = ResultCache()
        self.diagnoses: dict[object, asyncio.Task[None]] = {}
        self.findings: dict[object, list[Finding]] = {}


class EncodedDocument(NamedTuple):
    """A document with its JSON encoding and its ETag."""

    document: Document
    body: bytes
    tag: str


def page_routes(authorize: Authorize, shared: DashboardState) -> list[Route]:
    """Return the routes.

    Args:
        authorize: decides whether a request is allowed.
        shared: see `DashboardState`.
    """

    def served(file: Path) -> Callable[[Request], Response]:
        data, kind = file.read_bytes(), MEDIA_TYPES[file.suffix]
        tag = _tag(data)

        def serve(request: Request) -> Response:
            if request.headers.get("if-none-match") == tag:
                return Response(status_code=304, headers={**HEADERS, "ETag": tag})
            return Response(data, media_type=kind, headers={**HEADERS, "ETag": tag})

        return serve

    async def data(request: Request) -> Response:
        view = authorize(request)
        if isinstance(view, str):
            return PlainTextResponse(f"{view}\n", 403)
        view = view.limited_to(request.query_params.get("chroot", "").rstrip("/"))
        encoded = await _answer(request.path_params["name"], request, view, shared)
        if encoded is None:
            return JSONResponse(
                {"error": "the znode does not exist, or you do not have permission to read it"}, 404, HEADERS
            )
        headers = {**HEADERS, "ETag": encoded.tag, "X-Time": str(view.wall_ms)}
        if view.is_chroot_missing:
            headers["X-Chroot"] = "missing"
        headers["X-Readable"] = json.dumps(view.status["readable"])
        if request.headers.get("if-none-match") == encoded.tag:
            return Response(status_code=304, headers=headers)
        return Response(encoded.body, media_type="application/json", headers=headers)

    files = [Route(path, served(file)) for path, file in FILES.items()]
    return [*files, Route("/page/{name}", data)]


def _tag(body: bytes) -> str:
    return f'"{hashlib.blake2b(body, digest_size=8).hexdigest()}"'


def _write(document: Document) -> EncodedDocument:
    body = json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "replace")
    return EncodedDocument(document, body, _tag(body))


async def _answer(name: str, request: Request, view: AuthorizedView, shared: DashboardState) -> EncodedDocument | None:
    find, path, after = (request.query_params.get(key, "") for key in ("find", "path", "after"))
    if name == "tree":
        if "or_parent" in request.query_params:
            path = nearest_readable(view, path)
        return await _tree(view, shared, find, path, after)
    if name == "state":
        return await _state(view, shared, request.query_params)
    if name == "calls":
        return await calls_list(view, shared)
    if name in MAKERS:
        return await (_viewed_services(view, shared) if name == "services" else _list(name, view, shared))
    if name not in DATA:
        return None
    scan = await shared.results.get("look", partial(shared.locks.scan, view.tree, view.wall_ms), KEPT_S)
    if name == "now":
        more = {"events": shared.events.latest(12) if view.may_act else []}
        if "after" in request.query_params:
            more["history"] = shared.history.after(_number(request, "after"))
            services = await _viewed_services(view, shared)
            more["traffic"] = traffic_rows(
                [*_all_rows("services", services.document), *services.document["namespaces"]]
            )
        return _write(await _now(view, scan, shared) | more)
    return await (
        _one_lock(view, scan, shared, path) if path else _locks(view, scan, shared, find, _number(request, "offset"))
    )


async def _tree(
    view: AuthorizedView, shared: DashboardState, find: str, path: str, after: str
) -> EncodedDocument | None:
    """Return the paths that contain a text, or one znode."""

    async def make(time_slice: TimeSlice) -> EncodedDocument | None:
        found = (
            await shared.browser.search(view, find, time_slice) if find else shared.browser.browse(view, path, after)
        )
        return None if found is None else _write(found)

    return await shared.results.get(("tree", find, path, after, *view.key), make, KEPT_S if find else 0)


async def _state(view: AuthorizedView, shared: DashboardState, query: Mapping[str, str]) -> EncodedDocument:
    """Return the usage of all state. For the state at `path`, `key` adds one key's data, and `prefix` a page of keys."""
    usage = await _list("state", view, shared)
    chroots = (await _chroots(view, shared)).by_list["services"]
    more: Document = {
        "databases": await shared.results.get(("databases", *view.key), partial(databases, view, chroots))
    }
    if "key" in query:
        more["found"] = state_of(view, query.get("path", ""), query["key"])
    if "prefix" in query:
        more["page"] = await _keys(view, shared, query)
    return _write(usage.document | more)


async def _keys(view: AuthorizedView, shared: DashboardState, query: Mapping[str, str]) -> Document:
    """Return a page of all keys, or of the table or view with the number `model`. `where.FIELD` filters a column."""
    root, prefix, after = (query.get(name, "") for name in ("path", "prefix", "after"))
    models = await shared.results.get(("models", root, *view.key), partial(models_of, view, root))
    number = next((number for number in range(len(models)) if str(number) == query.get("model")), None)
    model = None if number is None else models[number]
    filters = [(name.removeprefix("where."), wanted) for name, wanted in query.items() if name.startswith("where.")]
    asked = KeyQuery(root, prefix, after, tuple(sorted(filters)))
    key = (asked, number, model and model.digest, *view.key)

    async def find(time_slice: TimeSlice) -> tuple[FoundKeys, int]:
        return await shared.keys.find(view, asked, model, time_slice), view.wall_ms

    found, found_ms = await shared.results.get(("keys", *key), find, KEPT_S)
    page = await shared.results.get(("rows", found.next, *found.paths, *key), partial(page_of, view, found, model))
    listed = [{"template": one.template, "name": one.model, "is_table": one.is_table} for one in models]
    return page | {
        "models": listed,
        "model": number,
        "found_ms": found_ms if view.wall_ms - found_ms > OLD_MS else None,
    }


async def _list(name: str, view: AuthorizedView, shared: DashboardState) -> EncodedDocument:
    """Return one of the lists in `MAKERS`. `nested` has the rows of the chroots below the view's own."""
    chroots = await _chroots(view, shared)

    async def make(time_slice: TimeSlice) -> EncodedDocument:
        noting = view.noting_denials()
        document: Document = {name: await MAKERS[name](noting.inside() if name in LISTS else noting, time_slice)}
        if name in LISTS:
            document["nested"] = await nested(name, noting, chroots, time_slice)
        if name == "services":
            document["namespaces"] = await namespaces(noting, chroots.with_state, time_slice)
        return _write(document | {"is_partial": bool(noting.denied)})

    return await shared.results.get((name, *view.key), make)


async def _viewed_services(view: AuthorizedView, shared: DashboardState) -> EncodedDocument:
    """Return the list of services, and ask their instances and callers to keep reporting."""
    encoded = await _list("services", view, shared)
    shared.callers.looked(_all_rows("services", encoded.document), text(view.chroot))
    return encoded


async def calls_list(view: AuthorizedView, shared: DashboardState) -> EncodedDocument:
    """Return the stored calls of all services, for the Calls tab, the findings and the metrics."""
    chroots = (await _chroots(view, shared)).by_list["services"]

    async def make(time_slice: TimeSlice) -> EncodedDocument:
        noting = view.noting_denials()
        return _write({"calls": await stored_calls(noting, time_slice, chroots), "is_partial": bool(noting.denied)})

    return await shared.results.get(("calls", *view.key), make)


async def _misfits(view: AuthorizedView, shared: DashboardState) -> EncodedDocument:
    chroots = (await _chroots(view, shared)).by_list["services"]

    async def make(time_slice: TimeSlice) -> EncodedDocument:
        noting = view.noting_denials()
        return _write({"models": await model_misfits(noting, time_slice, chroots), "is_partial": bool(noting.denied)})

    return await shared.results.get(("misfits", *view.key), make)


async def state_list(view: AuthorizedView, shared: DashboardState) -> list[Document]:
    """Return the usage and the limits of all state, for the metrics."""
    rows: list[Document] = (await _list("state", view, shared)).document["state"]
    return rows


async def service_list(view: AuthorizedView, shared: DashboardState) -> list[Document]:
    """Return the services of all chroots, for the metrics."""
    return _all_rows("services", (await _list("services", view, shared)).document)


async def namespace_list(view: AuthorizedView, shared: DashboardState) -> list[Document]:
    """Return the namespaces of all chroots with their workers, for the metrics."""
    rows: list[Document] = (await _list("services", view, shared)).document["namespaces"]
    return rows


async def refusal_list(view: AuthorizedView, shared: DashboardState) -> list[Document]:
    """Return the supervisors of all chroots that serve no requests, for the metrics."""
    return refusals(view, (await _chroots(view, shared)).by_list["services"])


async def latest_findings(view: AuthorizedView, shared: DashboardState) -> list[Finding]:
    """Return the Overview's findings for the metrics. If the checks are slow, return those of their previous run."""

    async def check() -> None:
        try:
            scan = await shared.results.get("look", partial(shared.locks.scan, view.tree, view.wall_ms), KEPT_S)
            now = await _now(view, scan, shared)
            shared.findings[view.key] = [*map(Finding.of, (*now["troubles"], *now["notes"]))]
        finally:
            del shared.diagnoses[view.key]

    if view.key not in shared.diagnoses:
        shared.diagnoses[view.key] = asyncio.create_task(check())
    await asyncio.wait({shared.diagnoses[view.key]}, timeout=FINDINGS_S)
    return shared.findings.get(view.key, [])


async def _chroots(view: AuthorizedView, shared: DashboardState) -> Chroots:
    if not view.may_enter_chroot:
        return Chroots({name: set() for name in LISTS}, set(), is_complete=True)
    return await shared.results.get(("chroots", view.chroot), partial(find_chroots, view.tree, view.chroot))


def _all_rows(name: str, document: Document) -> list[Document]:
    return [*document[name], *document.get("nested", ())]


async def _one_lock(view: AuthorizedView, scan: LockScan, shared: DashboardState, path: str) -> EncodedDocument:
    """Return one lock as it is at this moment: `synod locks --break` takes the holder from this."""
    about_all = _about_all(view, scan, await scan.visible(view))
    view, one = view.knowing(path), queue_at(view.tree, path)
    shown = describe_locks([one] if one else [], view, shared.losses, 1, contenders_max=CONTENDERS_MAX)
    raw = path.encode(errors="surrogatepass")
    before = shared.losses.of(view, raw)
    is_hidden = not view.is_within_rights(raw) or (
        raw in view.tree.nodes and not view.may_list(raw)
    )  # a client gets NoAuth for it
    return _write({"locks": shown, "more": 0, "before": before, "is_hidden": is_hidden, **about_all})


async def _locks(
    view: AuthorizedView, scan: LockScan, shared: DashboardState, find: str, offset: int
) -> EncodedDocument:
    """Return one page of all locks, or of those whose path or contenders contain a text.

    Without a text, `locks` has the locks for which clients wait, and `idle_locks` has the rest of the page.
    """
    visible, knowing, end = await scan.visible(view), view.knowing(find), offset + LOCKS_MAX
    wanted: list[Queue] = visible.contended
    if find:
        wanted = await shared.results.get(("find", find, *view.key), partial(scan.find, knowing, find))

    async def make(time_slice: TimeSlice) -> EncodedDocument:
        idle = [] if find else await scan.idle(view, end - len(wanted), time_slice)
        return _write(
            {
                "locks": describe_locks(wanted[offset:end], knowing, shared.losses, LOCKS_MAX),
                "idle_locks": describe_locks(idle[max(0, offset - len(wanted)) :], view, shared.losses, LOCKS_MAX),
                "more": max(0, len(wanted) - end),
                "total": len(wanted) if find else visible.lock_count,
                "limit": LOCKS_MAX,
                "before": [],
                **_about_all(view, scan, visible),
            }
        )

    return await shared.results.get(("locks", find, offset, *view.key), make)


def _number(request: Request, name: str) -> int:
    """Return a whole number from the query string; 0 if it has none."""
    given = request.query_params.get(name, "")
    return int(given) if re.fullmatch(r"[0-9]{1,18}", given) else 0


def _about_all(view: AuthorizedView, scan: LockScan, visible: VisibleLocks) -> Document:
    """Return what each answer about locks says of all of them."""
    cycles = list(deadlocks(view, visible))
    return {
        "held": visible.lock_count,
        "is_partial": visible.is_partial,
        "idle": visible.lock_count - len(visible.contended),
        "deadlocks": [one.paths for one in cycles if one.is_certain],
        "suspected": [one.paths for one in cycles if not one.is_certain],
        "looked_ms": scan.scanned_ms,
    }


async def _now(view: AuthorizedView, scan: LockScan, shared: DashboardState) -> Document:
    status, probes = view.status, [own_probe(view), *await shared.survey()]
    visible = await scan.visible(view)
    tls = status["tls"]
    lists = {name: (await _list(name, view, shared)).document for name in ("services", "jobs", "state")}
    denied = ["locks"] * visible.is_partial + [name for name, one in lists.items() if one["is_partial"]]
    calls, misfits = (await calls_list(view, shared)).document, (await _misfits(view, shared)).document
    if (calls["is_partial"] or misfits["is_partial"]) and "state" not in denied:
        denied.append("state")
    chroots, noting = await _chroots(view, shared), view.noting_denials()
    has_all_chroots, refusing = chroots.is_complete, refusals(noting, chroots.by_list["services"])
    if noting.denied and "services" not in denied:
        denied.append("services")
    services, jobs = (_all_rows(name, lists[name]) for name in ("services", "jobs"))
    with_workers = lists["services"]["namespaces"]
    nested_rows = [*with_workers, *(row for one in lists.values() for row in one.get("nested", ()))]
    found = diagnose(
        Observations(
            view.wall_ms,
            probes,
            observer=status["id"],
            deadlocks=[*deadlocks(view, visible)],
            waits=[*long_waits(view, visible)],
            services=services,
            namespaces=with_workers,
            refusals=refusing,
            failing_loops=failing_loops(view, chroots.by_list["services"]),
            wrong_clocks=wrong_clocks(view, [*chroots.by_list["services"], *chroots.by_list["jobs"]]),
            jobs=jobs,
            state=lists["state"]["state"],
            calls=calls["calls"],
            models=misfits["models"],
            chroot=text(view.chroot),
            is_chroot_missing=view.is_chroot_missing,
            has_all_chroots=has_all_chroots,
            denied=denied,
        )
    )
    findings = found.findings
    return {
        "cell_id": status["cell_id"],
        "id": status["id"],
        "leader": status["leader"],
        "readable": status["readable"],
        "may_act": view.may_act,
        "denied": denied,
        "chroots": sorted({row["chroot"] for row in nested_rows if row["chroot"]}),
        "has_all_chroots": has_all_chroots,
        "troubles": [one.document() for one in findings if one.level != "note"],
        "notes": [one.document() for one in findings if one.level == "note"],
        "replicas": replica_rows(found.cell, status),
        "sites": site_rows(found.cell),
        "summary": summarize(services=services, jobs=jobs, namespaces=with_workers),
        "clients": status["connections"],
        "znodes": status["znodes"],
        "certificate_ms": tls["expires_ms"] if tls else None,
        "last_election": status["last_election"],
        "held": visible.lock_count,
        "waiting": visible.waiter_count,
        "looked_ms": scan.scanned_ms if view.wall_ms - scan.scanned_ms > OLD_MS else None,
        "locks": describe_locks(visible.contended, view, shared.losses, 5),
    }
