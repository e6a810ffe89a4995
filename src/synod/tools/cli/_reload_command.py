"""`synod reload`: a rolling restart that, unlike SIGHUP, tells the caller whether it has worked.

`synod run` listens on a Unix socket that is named after its process id. A connection is the request. The response is one
line of JSON, whose `failure` is null or the reason. On Linux, the socket is abstract, so it needs no writable directory,
and both sides check the other's credentials. On macOS, it is a file in the user's private temporary directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import struct
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import click

from synod.base import UserError

from ._options import Command, Seconds, argument, option
from ._output import print_error
from ._run_logging import log


@click.command("reload", cls=Command)
@argument("pid", "PID", "the process id of `synod run`", type=click.IntRange(1, 2**31))
@option("--timeout", type=Seconds(min=0.001), metavar="SECONDS", default=600.0, about="how long to wait for the result")
def reload_service(pid: int, timeout: float) -> None:
    """Restart the instances of `synod run`.

    This starts a rolling restart, as SIGHUP does, and waits until the old instances have exited. The exit code is 1 if
    the new release does not start, or if no result arrives. Run it as root, or as the user of `synod run`.

    Example: synod reload 4100
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(min(timeout, 2**31))
        if connection.connect_ex(_address(pid)) or _peer(connection)[0] not in (pid, None):
            raise UserError(
                f"process {pid} is not a `synod run` that accepts this command. Nothing was restarted. Check the "
                "process id. If the process runs synod 0.3.0 or earlier, send it SIGHUP instead."
            )
        try:
            with connection.makefile("rb") as stream:
                failure = json.loads(stream.readline())["failure"]
        except TimeoutError:
            print_error(f"the restart has not finished after {timeout:g} s, and continues. See the log of `synod run`.")
            raise SystemExit(1) from None
        except (OSError, ValueError):
            failure = "`synod run` has stopped"
    if failure is not None:
        print_error(f"the restart failed: {failure}. See the log of `synod run`.")
        raise SystemExit(1)
    click.echo("all instances were restarted")


@contextlib.contextmanager
def reload_socket() -> Iterator[socket.socket | None]:
    """Listen for `synod reload` during the block. Yield None if the system does not allow that."""
    with contextlib.ExitStack() as stack:
        try:
            address = _address(os.getpid())
            listening = stack.enter_context(socket.socket(socket.AF_UNIX))
            if sys.platform == "linux":
                listening.bind(address)
            else:
                Path(address).unlink(missing_ok=True)
                listening.bind(address)
                stack.callback(Path(address).unlink, missing_ok=True)
                Path(address).chmod(0o600)
            listening.listen()
        except OSError as error:
            log.warning("cannot listen for `synod reload`, so only SIGHUP restarts the instances: %s", error)
            yield None
        else:
            yield listening


async def serve_reloads(listening: socket.socket, restart: Callable[[], Awaitable[str | None]]) -> None:
    """Call `restart` for each request, until this task is cancelled. `restart` returns why it failed, or None."""

    async def respond(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            is_allowed = _peer(writer.get_extra_info("socket"))[1] in (0, os.geteuid(), None)
            failure = await restart() if is_allowed else "only root and the user of `synod run` may restart it"
            writer.write(json.dumps({"failure": failure}).encode() + b"\n")

    with contextlib.closing(await asyncio.start_unix_server(respond, sock=listening)):
        await asyncio.Event().wait()


def _address(pid: int) -> str:
    namespace = 0
    with contextlib.suppress(OSError):  # containers can share a network, and have the same process ids
        namespace = Path("/proc/self/ns/pid").stat().st_ino
    name = f"synod-run-{namespace}-{pid}"
    return f"\0{name}" if sys.platform == "linux" else f"{tempfile.gettempdir()}/{name}"


def _peer(connection: socket.socket) -> tuple[int | None, int | None]:
    """Return the process id and user id of the other side, or None where file permissions protect the socket."""
    pid = uid = None
    if sys.platform == "linux":
        pid, uid, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return pid, uid
