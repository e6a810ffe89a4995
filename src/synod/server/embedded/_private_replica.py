"""The replica of a private cell: a `LocalCell` on disk that another process can continue at the same port."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from synod.base._internal import BY_CLOCK_AT_EACH_START

from ._local_cell import LocalCell


class PrivateReplica(LocalCell):
    """Starts the replica. It extends `LocalCell`, whose public constructor and methods should not have these options.

    Args:
        directory: its data directory.
        session_timeout_ms_min: the shortest session timeout that it grants.
        edit: that of `Server`; None opens no dashboard.
        port: the port of the replica that this one continues. With None, this is a new run on a free port, and the time
            since the previous run counts toward TTLs.
    """

    def __init__(
        self, directory: str, session_timeout_ms_min: int, edit: Callable[..., Any] | None, *, port: int | None
    ) -> None:
        origin = BY_CLOCK_AT_EACH_START
        self._start(directory, session_timeout_ms_min, edit, origin=origin, client_port=port or 0, resumes=port is None)

    @property
    def dashboard(self) -> str | None:
        """The dashboard's URL, if there is one."""
        return None if self._config.http is None else f"http://{self._config.http}"

    def disconnected_sessions(self, *, timeout_ms_min: int) -> set[int]:
        """Return the sessions with at least this timeout whose clients have no connection."""
        found: set[int] = set()

        async def find() -> None:
            replica = self._server.host.replica
            if replica.frontend.leadership is not None:  # before that, no client can resume its session
                found.update(
                    id_ for id_, session in replica.tree.sessions.items() if session.timeout_ms >= timeout_ms_min
                )
                found.difference_update(connection.session for connection in replica.frontend.connections.values())

        self._run(find)
        return found

    def socket_descriptors(self) -> list[int]:
        """Return the listening sockets and the clients' connections. Call this only in a forked child, which has one thread."""
        transports = (client.transport for client in self._server.host.clients.open.values())
        connections = [transport.get_extra_info("socket") for transport in transports if transport is not None]
        sockets = (*self._server.sockets, *connections)
        return [sock.fileno() for sock in sockets if sock is not None and sock.fileno() >= 0]
