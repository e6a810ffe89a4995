"""`synod dashboard`: serve a cell's dashboard on loopback with the user's credentials, and open it in a browser."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import click
import uvicorn

from synod.base import UserError
from synod.client._internal import split_chroot
from synod.runtime import platform
from synod.runtime.http_protocol import LimitedProtocol
from synod.tools.cli._options import Command, cell_options, flag, option
from synod.tools.cli._output import print_json

from ._gate import Gate
from ._proxy import Proxy


@click.command(cls=Command)
@option("--port", type=click.IntRange(0, 65535), metavar="PORT", about="the port on 127.0.0.1; defaults to a free one")
@flag("--no-browser", about="only print the URL")
@cell_options()
def dashboard(port: int | None, no_browser: bool, cell: str, as_json: bool, timeout: float) -> None:
    """Open the dashboard in a browser.

    Serves the dashboard on 127.0.0.1 until you press Ctrl-C. The URL works once, and only the browser that opened it
    gets access. If a replica fails, the dashboard switches to another one.

    Example: synod dashboard --cell app1,app2,app3
    """
    proxy = Proxy(cell, timeout)
    gate = Gate(proxy.forward, chroot=split_chroot(cell)[1] or "")
    try:
        listening = socket.create_server(("127.0.0.1", port or 0))
    except OSError as failure:
        raise UserError(f"cannot listen on 127.0.0.1: {failure.strerror}. Choose another --port.") from failure
    url = f"http://127.0.0.1:{listening.getsockname()[1]}{gate.login_path}"
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with listening, contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as cleanup:
        if as_json:
            print_json({"url": url})
        else:
            print(f"The dashboard is at {url}\nThis URL works once. Press Ctrl-C to stop.")
        sys.stdout.flush()
        if not no_browser and not as_json and _has_browser():
            cleanup.enter_context(_opened_in_browser(url))
        asyncio.run(_serve(gate, proxy, listening))


async def _serve(gate: Gate, proxy: Proxy, listening: socket.socket) -> None:
    config = uvicorn.Config(
        gate,
        http=LimitedProtocol,
        ws="none",
        lifespan="off",
        log_level="error",
        access_log=False,  # paths are secret
        proxy_headers=False,
        timeout_graceful_shutdown=1,
    )
    async with contextlib.aclosing(proxy):
        await uvicorn.Server(config).serve([listening])


def _has_browser() -> bool:
    """Whether a graphical browser can start. A text browser would use up the URL, and cannot show the dashboard."""
    return platform.has_desktop() or bool(os.environ.get("BROWSER"))


@contextlib.contextmanager
def _opened_in_browser(url: str) -> Iterator[None]:
    """Open a URL through a private file that redirects to it, because all users can read a browser's command line."""
    with tempfile.TemporaryDirectory(prefix="synod-dashboard-") as directory:
        page = Path(directory, "open.html")
        page.write_text(f'<!doctype html><meta http-equiv="refresh" content="0;url={url}">', "utf-8")
        # The browser outlives this command, so it gets neither the credentials nor the terminal's Ctrl-C.
        launcher = subprocess.Popen(
            [sys.executable, "-I", "-m", "webbrowser", "-t", page.as_uri()],
            env={name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            yield
        finally:
            launcher.kill()
            launcher.wait()
