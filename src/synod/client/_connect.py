"""`connect`, which creates a `Cell`."""

import ssl
from collections.abc import Iterable
from typing import Literal

from ._cell import Cell, SessionInfo
from .protocol._session import DEFAULT_SESSION_TIMEOUT_MS, DEFAULT_TIMEOUT_S


def connect(
    hosts: str | None = None,
    *,
    timeout: float = DEFAULT_TIMEOUT_S,
    session_timeout_ms: int = DEFAULT_SESSION_TIMEOUT_MS,
    auth: Iterable[tuple[str, str | bytes]] = (),
    tls: ssl.SSLContext | Literal[False] | None = None,
    session: SessionInfo | None = None,
    read_only: bool = False,
    prefer: str | None = None,
) -> Cell:
    """Create an asyncio client of a cell, or of an Apache ZooKeeper ensemble.

    The client connects when you enter it with `async with`, which also closes it at the end. You can instead `await`
    the client, and call `close` yourself. Create one client for your application, and share it between tasks.

    To use TLS without a config file, create `ssl.create_default_context(cafile="ca.pem")`, call its
    `load_cert_chain("app.pem")`, and pass it as `tls`. For a token, pass `auth=[("digest", "app:TOKEN")]`, because
    synod sends tokens with ZooKeeper's `digest` scheme. `client.toml` does not apply to an address on your own machine
    that the file does not list, so `synod up` and your tests work next to a production config file.

    A malformed chroot, or one below `/zookeeper`, raises `ConfigError` before anything is sent. A missing chroot cannot
    be created if the client is read-only, or if an ACL forbids it.

    The client creates a missing chroot and its parents with an ACL that allows everything, and logs `created the chroot`
    at the INFO level. For another ACL, create the znode yourself first. The znodes below it do not inherit that ACL.
    Paths in results, watch events and error messages are relative to the chroot. Fencing tokens keep increasing if you
    change the chroot on the same cell.

    Args:
        hosts: the addresses of the replicas, as `"host:port,host:port"`. The default port is 2181, and a host name may
            resolve to several replicas. A path after the last address, as in `"a:2181,b:2181/team"`, is a chroot: the
            client sees that znode as `/`, and creates it if it is missing. `"local"` selects a cell inside this
            process, for development. By default, the addresses come from `SYNOD_CELL` or your `client.toml`.
        timeout: seconds to wait for the first connection, and for the response to each request. The default is 10.
        session_timeout_ms: how long the cell keeps the session, with its locks and ephemeral znodes, after it last
            heard from this client. The default is 10,000. A cell grants between 4,000 and 60,000 unless it is
            configured otherwise.
        auth: `(scheme, credentials)` pairs, such as `[("digest", "app:secret")]`. The default is the user and token
            from `client.toml` or the environment, if any.
        tls: an `ssl.SSLContext`, or False for a plaintext connection that ignores `client.toml` and the `SYNOD_`
            variables. The default is the TLS settings from those sources, or plaintext if they have none.
        session: the result of `Cell.detach`, to resume that session. By default, the client opens a new session.
        read_only: create a client that cannot write or lock, and that keeps reading while its replica is partitioned
            from the cell. Its data may be stale: check `age`, or pass `max_age` to a read. The default is False.
        prefer: the address in `hosts` to try first, such as that of the replica on this machine. The default is
            `SYNOD_PREFER` or `prefer` in `client.toml`; without those, the client picks a replica at random.

    Returns:
        A `Cell` that is not connected yet.

    Raises:
        ConfigError: no cell is configured, `hosts` is malformed, or `client.toml` cannot be used. Also raised when
            connecting, if the chroot is missing and cannot be created.
        Unavailable: when connecting, if no replica accepted the session within `timeout`.
        AuthFailed: when connecting, if the cell rejected the credentials.
        SessionExpired: when connecting, if the session to resume has expired.

    Example:
        ```python
        async with synod.connect("127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183") as cell:
            print(await cell.children("/"))
        ```
    """
    return Cell(
        hosts,
        timeout=timeout,
        session_timeout_ms=session_timeout_ms,
        auth=auth,
        tls=tls,
        session=session,
        read_only=read_only,
        prefer=prefer,
    )
