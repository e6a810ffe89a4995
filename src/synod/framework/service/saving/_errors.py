"""Builds the response for a request whose state could not be loaded or saved, from the cause and the outcome."""

import logging

from synod.base import NoAuth, OutcomeUnknown, QuotaExceeded, SynodError, UserError
from synod.framework._errors import UnsavedChange
from synod.framework.directory import KeyTooLong
from synod.framework.http.asgi import Problem
from synod.framework.service.routes import BadKeyArgument
from synod.framework.service.transactions import OwnKey
from synod.framework.state import BadQuery, cause_of
from synod.framework.tables import Taken

_log = logging.getLogger("synod.state")


def problem_of(service: str, error: SynodError, *, is_applied: bool) -> Problem:
    """Return the response for an error. `is_applied` says whether an earlier part of the request may have had an effect."""
    return _response_to(service, error, is_applied=is_applied).caused_by(error)


def _response_to(service: str, error: SynodError, *, is_applied: bool) -> Problem:
    if isinstance(error, OutcomeUnknown):
        return Problem(502, str(error), applied=True)
    detail = str(error)
    if is_applied:
        detail = (
            f"{cause_of(error)} This change was not saved, but an earlier part of the request may have been applied."
        )
    if isinstance(error, QuotaExceeded):
        return Problem(507, detail, applied=is_applied)
    if isinstance(error, BadQuery):
        return Problem(400, detail, applied=is_applied)
    if isinstance(error, KeyTooLong):
        return Problem(414, detail, applied=is_applied)
    if isinstance(error, BadKeyArgument) and not is_applied:
        return Problem(404, detail)
    if isinstance(error, OwnKey | Taken):
        return Problem(409, detail, applied=is_applied)
    if isinstance(error, UserError | NoAuth):
        traceback = error if isinstance(error, UnsavedChange) else None  # it shows the line of the change
        _log.error("%s", f"{service}: {detail}" if service else detail, exc_info=traceback)
        return Problem(500, detail, applied=is_applied)
    return Problem(503, detail, applied=is_applied, retry_after_s=1)
