"""Warns when a service with `fenced=True` completes a write without a `synod.fenced` block.

That flag promises that the database checks every write. The service relies on the promise: it retries a write whose instance
was lost, and keeps serving while the cell is unreachable. A handler that breaks the promise can be applied twice.

`atomic=True` implies the flag. Such a service often has no database, so its warning also names the other causes.

This is not an error, because it is noticed only after the write, and some routes write nothing.
"""

import logging
import re
import weakref
from typing import Final

from synod.framework.http.asgi import SAFE_METHODS
from synod.framework.service.instance import LocalInstance
from synod.framework.service.kinds import Write
from synod.framework.service.saving import REPEAT_ELSEWHERE

_log = logging.getLogger("synod.service.requests")

ROUTES_MAX: Final = 1_000
"""Maximum number of routes that one instance warns about."""

_FENCED: Final = (
    "succeeded without a synod.fenced block, although the service has fenced=True. A retry would apply it twice, and "
    "an instance that has lost the key could overwrite newer data. Write inside `with synod.fenced(connection):`, or "
    "decorate a route that writes nothing with @synod.writes(read_only=True)"
)
_ATOMIC: Final = (
    "succeeded, but saved no state and called no keyed function. Check for a missing `await`. If it "
    "writes to a database, do that inside `with synod.fenced(connection):`, because with atomic=True a handler can run "
    "twice. If the route is meant to write nothing, decorate it with @synod.writes(read_only=True)"
)

_WITH_DIGIT: Final = re.compile(r"[^/]*\d[^/]*")
_warned: Final[weakref.WeakKeyDictionary[LocalInstance, set[object]]] = weakref.WeakKeyDictionary()


def warn_if_unfenced(instance: LocalInstance, write: Write, status: int) -> None:
    """Log, once for each route, a write that ended without a block although it must be assumed to have written."""
    if status >= 400 or status in REPEAT_ELSEWHERE or write.keyed.read_only or write.method in SAFE_METHODS:
        return
    # Starlette and FastAPI name the handler in the scope, Litestar the route. For others, leave the ids out of the path.
    route = getattr(write.scope.get("endpoint"), "__code__", None) or write.scope.get("path_template")
    if route is None:
        route = _WITH_DIGIT.sub("*", write.path.replace(write.key, write.key.rpartition("/")[0] + "/*", 1))
    warned = _warned.setdefault(instance, set())
    if (write.method, route) in warned or len(warned) >= ROUTES_MAX:
        return
    warned.add((write.method, route))
    cause = _ATOMIC if instance.is_atomic and write.keyed.busy != "share" else _FENCED
    _log.warning("%s: %s %s %s", instance.service, write.method, write.path, cause)
