"""Runs a request that is no transaction in a service with tables. If it changes a record, its response becomes a 500."""

import logging

from synod.framework._work import CURRENT_WORK
from synod.framework.http.asgi import App, Effects, Message, Problem, Receive, Scope, Send, note_cause
from synod.framework.tables import Engine, ReadSession

_log = logging.getLogger("synod.state")


async def read_tables(engine: Engine, app: App, scope: Scope, receive: Receive, send: Send) -> None:
    """Call an application, and check its records when its response begins."""
    session, is_refused = ReadSession(engine, is_request=True), False

    async def send_if_unchanged(message: Message) -> None:
        nonlocal is_refused
        if message["type"] == "http.response.start" and (error := session.finish()) and message["status"] < 400:
            is_refused = True
            _log.error("%s: %s %s: %s", engine.catalog.service, scope["method"], scope["path"], error)
            note_cause(scope, error)
            await Effects.of(scope).corrected(Problem(500, str(error))).respond(send)
        elif not is_refused:
            await send(message)
        elif message.get("more_body"):  # the stream may have no end
            raise ConnectionError("the response was replaced by an error")

    before, outer_work = engine.catalog.current.set(session), CURRENT_WORK.set(None)
    try:
        await app(scope, receive, send_if_unchanged)
    finally:
        CURRENT_WORK.reset(outer_work)
        before.var.reset(before)
