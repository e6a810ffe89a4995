"""Turns what ends a write early into its response."""

from asyncio import CancelledError
from contextlib import suppress
from typing import Final

from synod.framework.directory import KeyTooLong
from synod.framework.http.asgi import Effects, Problem, Scope, Send
from synod.framework.service.hosting import exit_as_error

FAILURES: Final = (KeyTooLong, Problem, SystemExit, BaseExceptionGroup, CancelledError)


async def respond_to_failure(error: BaseException, scope: Scope, send: Send) -> bool:
    """Deal with one of `FAILURES`. Return False if the caller must raise it again."""
    if isinstance(error, KeyTooLong | Problem):
        problem = error if isinstance(error, Problem) else Problem(414, str(error))
        await Effects.of(scope).corrected(problem).respond(send)
        return True
    if isinstance(error, CancelledError):  # the server is shutting down, and no longer waits for this request
        with suppress(Exception):  # the response may have started
            what = "this instance shut down while it was handling the request. The request may have been applied."
            await Problem(503, what, applied=True).respond(send)
    elif isinstance(error, SystemExit) or (isinstance(error, BaseExceptionGroup) and error.subgroup(SystemExit)):
        raise exit_as_error(error) from error
    return False
