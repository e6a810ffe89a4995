"""The replica of a private cell: a `LocalCell` on disk that another process can continue at the same port."""

from collections.abc import Callable
from typing import Any

from synod.base._internal import BY_CLOCK_AT_EACH_START
from synod.client._internal import PAUSABLE_SESSION_MS
from synod.server import why_not_ready

from ._local_cell import SESSION_TIMEOUT_MS_MIN, LocalCell, settle_connections


class PrivateReplica(LocalCell):
    """Starts the replica. It extends `LocalCell`, whose public constructor and methods should not have these options.

    Args:
        directory: its data directory.
        edit: that of `Server`; None serves no dashboard. The HTTP port is always open, because an export takes its
            snapshot there.
        port: the port of the replica that this one continues. With None, this is a new run on a free port, and the time
            since the previous run counts toward TTLs.
    """

    def __init__(self, directory: str, edit: Callable[..., Any] | None, *, port: int | None) -> None:
        self._start(
            directory,
            SESSION_TIMEOUT_MS_MIN,
            edit,
            has_http=True,
            origin=BY_CLOCK_AT_EACH_START,
            client_port=port or 0,
            resumes=port is None,
        )

    @property
    def dashboard(self) -> str:
        """The URL of the HTTP port."""
        return f"http://{self._config.http}"

    def why_not_ready(self) -> str | None:
        """Return why the replica accepts no client, such as a full disk, or None if it does accept them."""

        async def ask() -> str | None:
            host = self._server.host
            if not host.has_room:
                return "its disk is full. Acknowledged writes are safe. Free some disk space, and start again"
            return None if host.replica.can_read else why_not_ready(host.replica)

        reason: str | None = self._runner.call(ask)
        return reason

    def disconnected_pausable_sessions(self) -> set[int]:
        """Return the sessions of `PAUSABLE_SESSION_MS` whose clients have no connection."""
        found: set[int] = set()

        async def find() -> None:
            await settle_connections()
            replica = self._server.host.replica
            if replica.frontend.leadership is not None:  # before that, no client can resume its session
                found.update(
                    id_ for id_, session in replica.tree.sessions.items() if session.timeout_ms >= PAUSABLE_SESSION_MS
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
