"""A chroot: the znode that a client sees as `/`, as in `host:2181/team`.

Only the session uses this module, where requests are encoded and responses are decoded. Everything above it, including
watches, recipes and error messages, has the paths that the application uses. Sans-IO.
"""

from collections.abc import Callable
from typing import Any, Final

from synod.wire import (
    CREATE_EPHEMERAL,
    CREATE_SEQUENTIAL,
    CREATE_TTL_SEQUENTIAL,
    Create,
    Delete,
    GetEphemerals,
    Multi,
    MultiRead,
    MultiResult,
    Reader,
    Request,
    SetWatches,
    Stat,
    Sync,
    WatcherEvent,
)

_SEQUENTIAL: Final = (CREATE_SEQUENTIAL, CREATE_SEQUENTIAL | CREATE_EPHEMERAL, CREATE_TTL_SEQUENTIAL)


class Chroot:
    """Translates between the paths of an application and those of the cell.

    Args:
        path: of the chroot znode in the cell, such as `/team/prod`.
    """

    __slots__ = ("path",)

    def __init__(self, path: str) -> None:
        self.path = path

    def in_cell(self, path: str) -> str:
        """Return the cell's path for a path of the application."""
        return self.path if path == "/" else self.path + path

    def in_application(self, path: str) -> str:
        """Return the application's path for a path of the cell."""
        return path.removeprefix(self.path) or "/"

    def request(self, request: Any) -> Request:  # noqa: ANN401 -- any record of synod.wire
        """Return a request with the cell's paths."""
        moved: Request
        match request:
            case Multi():
                moved = Multi(tuple(map(self._part, request.changes)))
            case MultiRead():
                moved = MultiRead(tuple(map(self._part, request.reads)))
            case SetWatches():
                paths: list[Any] = [kind and tuple(map(self.in_cell, kind)) for kind in request[1:]]
                moved = SetWatches(request.zxid, *paths)
            case GetEphemerals():  # a prefix of text: `/team` alone would match `/team2/a`
                moved = GetEphemerals(self.path + request.prefix)
            case _:
                moved = self._part(request) if hasattr(request, "path") else request
        return moved

    def _part(self, request: Any) -> Any:  # noqa: ANN401 -- as above
        if request.path == "/":
            if isinstance(request, Delete):
                return request  # the cell refuses it, as it does without a chroot
            if isinstance(request, Create) and request.flags in _SEQUENTIAL:
                return request._replace(path=f"{self.path}/")  # a child that is named by its number alone
        return request._replace(path=self.in_cell(request.path))

    def take(self, request: Request, take: Callable[[Reader], Any] | None) -> Callable[[Reader], Any] | None:
        """Return a function that reads the response to a request like `take`, with the application's paths."""
        if take is None or not isinstance(request, Create | Multi | Sync | GetEphemerals):
            return take
        return lambda reader: self._result(take(reader))

    def _result(self, value: object) -> object:
        """Translate a result in which every string is a path."""
        match value:
            case str():
                return self.in_application(value)
            case MultiResult():
                return MultiResult(value.op, value.err, self._result(value.value))  # type: ignore[arg-type]
            case tuple() if not isinstance(value, Stat):
                return tuple(map(self._result, value))
            case _:
                return value

    def event(self, event: WatcherEvent) -> WatcherEvent:
        """Return a watch event with the application's path."""
        return event._replace(path=self.in_application(event.path)) if event.path else event
