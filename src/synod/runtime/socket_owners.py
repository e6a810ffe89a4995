"""Asks Linux which account owns a TCP socket of this network namespace. sock_diag(7) and netlink(7) have the messages."""

import contextlib
import errno
import os
import socket
import struct
from pathlib import Path
from typing import Final, NamedTuple

from . import platform

type Endpoint = tuple[str, int]
"""An IPv4 address and a port."""

NO_PEER: Final[Endpoint] = ("0.0.0.0", 0)  # noqa: S104 -- nothing is bound to it
"""The remote end of a listening socket."""

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_NLMSG_ERROR: Final = 2
_ALL_STATES: Final = 0xFFFF_FFFF
_LOOPBACK: Final = struct.pack("=I", 1)
"""The index of that interface, in the host's byte order. With 0, the kernel would not find a socket that is bound to the device."""
_NO_COOKIE: Final = b"\xff" * 8
_RESPONSE_BYTES_MAX: Final = 8192
_UIDS: Final = 0xFFFF_FFFF
"""How many uids there are."""

_PROBE_S: Final = 0.1
"""Maximum wait for one step of a test connection. On loopback, a step has normally ended when its call returns."""
_PROBE_TOKEN_BYTES: Final = 16
_RESET_ON_CLOSE: Final = struct.pack("=ii", 1, 0)  # linger: on, for 0 s. The ports are then free at once.

_HEADER: Final = struct.Struct("=IHH8x")  # nlmsghdr: length, type, flags
_QUERY: Final = struct.Struct("=BB2xI")  # inet_diag_req_v2: family, protocol, states; a socket's id follows
_SOCKET_ID: Final = struct.Struct("!HH16s16s4s8s")  # inet_diag_sockid: two ports, two addresses, interface, cookie
_ERROR: Final = struct.Struct("=i")  # nlmsgerr: the negative errno
_DESCRIPTION: Final = struct.Struct("=BBBB48sIIIII")  # inet_diag_msg


class _Description(NamedTuple):
    family: int
    state: int
    timer: int
    retransmits: int
    socket_id: bytes
    expires: int
    receive_queue: int
    send_queue: int
    uid: int
    inode: int


class SocketOwners:
    """A connection to the kernel, for one thread. It stays open, so that a query needs no free descriptor."""

    def __init__(self) -> None:
        self._kernel: socket.socket | None = None

    def uid_of(self, *, local: Endpoint, remote: Endpoint) -> int | None:
        """Return the account that has created the socket with these ends, or None if no process has such a socket open.

        A kernel that was built without the TCP part of sock_diag finds no socket at all.

        Raises:
            OSError: the kernel cannot be asked.
        """
        if self._kernel is None:
            self._kernel = platform.netlink_socket(_NETLINK_SOCK_DIAG)
        self._kernel.send(_request(local=local, remote=remote))
        found = _parse(self._kernel.recv(_RESPONSE_BYTES_MAX))  # the kernel has responded within `send`
        if found is None or found.inode == 0:  # a closed socket has no inode, and can seem to be root's
            return None
        _, remote_port, *_ = _SOCKET_ID.unpack(found.socket_id)
        if remote_port != remote[1]:  # without such a connection, the kernel describes a listener on the local port
            return None
        return found.uid

    def misses_own_connection(self) -> bool:
        """Whether `uid_of` fails to find a new loopback connection of this process, by the address that its server sees.

        That happens if a firewall translates the address or the port. Another account could make this test fail, for example
        by using up the ports, so a test that fails returns False.
        """
        token = os.urandom(_PROBE_TOKEN_BYTES)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as own:
            listener.settimeout(_PROBE_S)
            own.settimeout(_PROBE_S)
            own.connect(listener.getsockname())
            own.sendall(token)
            accepted, theirs = listener.accept()
            with accepted:
                accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
                accepted.settimeout(_PROBE_S)
                if accepted.recv(len(token)) != token:  # another account has connected first
                    return False
                return self.uid_of(local=theirs, remote=accepted.getsockname()) is None
        return False

    def close(self) -> None:
        """Close the connection to the kernel."""
        if self._kernel is not None:
            self._kernel.close()
            self._kernel = None


def unmapped_uid() -> int | None:
    """Return the uid under which this user namespace shows all accounts that it does not map, if there are any."""
    try:
        ranges = Path("/proc/self/uid_map").read_text().splitlines()
        overflow_uid = int(Path("/proc/sys/kernel/overflowuid").read_text())
    except OSError, ValueError:  # a kernel without user namespaces, or a sandbox that lacks or empties these files
        return None
    mapped = sum(int(line.split()[2]) for line in ranges)
    return overflow_uid if mapped < _UIDS else None


def _request(*, local: Endpoint, remote: Endpoint) -> bytes:
    (local_host, local_port), (remote_host, remote_port) = local, remote
    body = _QUERY.pack(socket.AF_INET, socket.IPPROTO_TCP, _ALL_STATES) + _SOCKET_ID.pack(
        local_port, remote_port, socket.inet_aton(local_host), socket.inet_aton(remote_host), _LOOPBACK, _NO_COOKIE
    )
    return _HEADER.pack(_HEADER.size + len(body), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST) + body


def _parse(response: bytes) -> _Description | None:
    try:
        _, kind, _ = _HEADER.unpack_from(response)
        if kind != _NLMSG_ERROR:
            return _Description._make(_DESCRIPTION.unpack_from(response, _HEADER.size))
        number = -_ERROR.unpack_from(response, _HEADER.size)[0]
    except struct.error:  # from a sandbox that only imitates Linux
        number = errno.EPROTO
    if number == errno.ENOENT:
        return None
    raise OSError(number, os.strerror(number))
