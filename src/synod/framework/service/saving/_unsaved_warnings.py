"""The warnings about changes that a write has made, and that no save has taken."""

import logging
from collections import deque
from typing import Final

from synod.framework.service.kinds import Write

from ._view_failure import ViewFailure

_log = logging.getLogger("synod.state")

_WARNED_ROUTES_MAX: Final = 1000
"""Bounds the memory for frameworks that do not name a request's handler, where each path counts as a route."""


class UnsavedWarnings:
    """Those of one instance. A mistake in a route's code is logged once."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._warned_routes: deque[object] = deque(maxlen=_WARNED_ROUTES_MAX)

    def warn_of_unsent_calls(self, write: Write, count: int) -> None:
        """Report a stream that has ended before its last save."""
        _log.warning(
            "%s: a stream for %s ended early, so %d calls that it had sent were not saved. To keep them, "
            "await synod.current_run().save() after sending.",
            *(self._service, write.path, count),
        )

    def warn_of_hidden_failure(self, write: Write, failure: ViewFailure) -> None:
        """Report changes that were discarded behind a status below 400."""
        if self._is_first(("raised", write.method, failure.route)):
            _log.warning(
                "%s: %s %s %s, so its changes were discarded, although its response has a status below 400. If "
                "the request has failed, respond with 400 or above. To keep the changes, catch the exception in the "
                "view, or await synod.current_run().save() before it is raised. If the request is not a transaction, "
                "the functions that it has awaited stay committed.",
                *(self._service, write.method, write.path, failure.what),
            )

    def warn_of_late_change(self, write: Write) -> None:
        """Report a change of a key's state after the last save."""
        if self._is_first(_route_of(write)):
            _log.warning(
                "%s: the state of %s was changed after the response to %s %s, so that change was not saved. Change "
                "state in the handler, not in a background task. For a model, use synod.state(Model). In FastAPI, a "
                "dependency with `yield` outlasts the save if the route has a stream, a background task or a database "
                "session: declare it with Depends(..., scope='function').",
                *(self._service, write.key, write.method, write.path),
            )

    def warn_of_late_part(self, write: Write) -> None:
        """Report a change of a collection that the handler has taken from a record."""
        if self._is_first(_route_of(write)):
            _log.warning(
                "%s: a list or a dict of a record was changed after the response to %s %s had begun, so that change was "
                "not saved. Pass the record's ID to a function with @app.transaction, and make the change there.",
                *(self._service, write.method, write.path),
            )

    def _is_first(self, route: object) -> bool:
        if route in self._warned_routes:
            return False
        self._warned_routes.append(route)
        return True


def _route_of(write: Write) -> object:
    return write.method, write.scope.get("endpoint") or write.scope.get("route_handler") or write.path
