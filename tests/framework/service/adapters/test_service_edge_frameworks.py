"""A web framework at an edge site responds truthfully to an uncaught failure of a call, after the application's handlers."""

import asyncio
from unittest.mock import Mock

import flask
import httpx
import pytest
from fastapi import FastAPI
from fastapi.responses import PlainTextResponse

import synod
from synod.framework.http.asgi import Effects
from synod.framework.service.adapters import adapt
from synod.framework.service.hosting import SiteCalls, as_asgi
from synod.framework.service.instance import EdgeLink

UNSENT, UNKNOWN = synod.NotApplied("offline"), synod.OutcomeUnknown("offline")


def application(framework: str, error: Exception, *, has_handler: bool = False):
    def scan() -> None:
        raise error

    if framework == "flask":
        wsgi = flask.Flask("till")
        wsgi.post("/")(scan)
        if has_handler:
            wsgi.errorhandler(500)(lambda _: ("own", 500))
        return as_asgi(wsgi, threads=1, max_body_bytes=None)
    api = FastAPI()
    api.post("/")(scan)
    if has_handler:
        api.exception_handler(Exception)(lambda *_: PlainTextResponse("own", 500))
    return api


def post(app, *, has_failed: bool = True, applied: int = 0) -> httpx.Response:
    adapt("errors")
    calls = SiteCalls()
    calls.has_failed = has_failed

    async def serve(*request) -> None:
        for _ in range(applied):
            Effects.current().note()
        await calls.serve(app, *request)

    transport = httpx.ASGITransport(lambda *request: Effects().count(serve(*request)), raise_app_exceptions=False)
    return asyncio.run(httpx.AsyncClient(transport=transport).post("http://till/"))


@pytest.mark.parametrize("framework", ["fastapi", "flask"])
def test_an_uncaught_failure_becomes_a_problem(framework: str) -> None:
    for error, applied, expected in (
        (UNSENT, 0, (503, "no")),
        (ExceptionGroup("tasks", [UNSENT, UNSENT]), 0, (503, "no")),
        (UNSENT, 1, (502, "perhaps")),
        (UNKNOWN, 0, (502, "perhaps")),
    ):
        response = post(application(framework, error), applied=applied)
        assert (response.status_code, response.json()["applied"]) == expected


@pytest.mark.parametrize("framework", ["fastapi", "flask"])
def test_handlers_and_other_errors_are_left_alone(framework: str) -> None:
    assert post(application(framework, UNSENT, has_handler=True)).text == "own"
    assert post(application(framework, ValueError("a bug"))).status_code == 500
    assert post(application(framework, UNKNOWN), has_failed=False).status_code == 500


@pytest.mark.parametrize(("writes", "applied"), [(0, "no"), (1, "perhaps")])
def test_the_outage_of_a_read_does_not_deny_its_earlier_write(writes: int, applied: str) -> None:
    async def serve(scope, receive, send) -> None:
        for _ in range(writes):
            Effects.current().note()
        link = Mock(why_unserved=lambda: "its replica is restarting")
        await PlainTextResponse("error", 500)(scope, receive, EdgeLink.explaining_outage(link, send))

    transport = httpx.ASGITransport(lambda *request: Effects().count(serve(*request)))
    response = asyncio.run(httpx.AsyncClient(transport=transport).get("http://till/"))
    assert (response.status_code, response.json()["applied"]) == (503, applied)
