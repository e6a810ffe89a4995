"""The command for services: `synod run`. The work is done in `_instances` and `_instance`."""

from __future__ import annotations

import click

from ._options import Command, argument, option
from ._output import report_errors

START_S = 60.0
LINGER_S = 1.0
DRAIN_S = 30.0

_about_service = (
    argument("app", "MODULE:APP", "the ASGI application, or a synod.Service"),
    option("--name", metavar="NAME", about="of the service, unless APP is a synod.Service"),
    option(
        "--key", "keys", multiple=True, metavar="TEMPLATE", about="writes below this path share a key: /items/{sku}"
    ),
    option(
        "--linger",
        type=click.FloatRange(min=0),
        metavar="SECONDS",
        default=LINGER_S,
        about="how long a leaving instance still accepts requests; 5 behind Kubernetes, whose proxies learn late",
    ),
    option(
        "--drain",
        type=click.FloatRange(min=0),
        metavar="SECONDS",
        default=DRAIN_S,
        about="longest wait for the requests under way when an instance leaves",
    ),
)


@click.command("run", cls=Command)
@_about_service[0]
@_about_service[1]
@_about_service[2]
@option("--instances", type=click.IntRange(1, 1000), metavar="N", default=1, about="how many processes")
@option("--host", metavar="ADDRESS", default="127.0.0.1", about="public address")
@option("--port", type=click.IntRange(0, 65535), metavar="PORT", default=8000, about="public port")
@option(
    "--cell",
    envvar="SYNOD_CELL",
    show_envvar=True,
    metavar="HOSTS",
    about="the cell; by default that of SYNOD_CELL or your login, else a new one for these instances only",
)
@option(
    "--start",
    type=click.FloatRange(min=0, min_open=True),
    metavar="SECONDS",
    default=START_S,
    about="longest time for the start of an instance, such as to load a model",
)
@_about_service[3]
@_about_service[4]
def run_service(
    app: str,
    name: str | None,
    keys: tuple[str, ...],
    instances: int,
    host: str,
    port: int,
    cell: str | None,
    start: float,
    linger: float,
    drain: float,
) -> None:
    """Run several instances of a service with one public port.

    A dead instance is replaced, and its keys are free at once. SIGHUP restarts the instances one by one, with new code, and no
    request fails.

    Example: synod run shop:app --name inventory --key '/items/{sku}' --instances 3
    """
    with report_errors():
        import asyncio
        import contextlib
        import os
        import signal

        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until there are instances to restart

        from synod.client import find_credentials

        from ._instances import Instances

        arguments = [app, "--linger", str(linger), "--drain", str(drain)]
        arguments += ["--name", name] if name else []
        for key in keys:
            arguments += ["--key", key]
        with contextlib.ExitStack() as stack:
            hosts = None if cell == "local" else cell or find_credentials().hosts  # that word means the same everywhere
            if hosts is None:
                from synod.embedded import local

                hosts = stack.enter_context(local()).hosts
                click.echo(
                    "no cell is named: these instances have one of their own, which ends with them; other machines need "
                    "SYNOD_CELL",
                    err=True,
                )
            os.environ["SYNOD_CELL"] = hosts
            end_s = linger + 2 * drain  # first for requests at the public port, then for those of other instances
            running = Instances(
                arguments, count=instances, host=host, port=port, hosts=hosts, start_s=start, end_s=end_s
            )
            code = asyncio.run(running.run())
        raise SystemExit(code)


@click.command("instance", cls=Command, hidden=True)
@_about_service[0]
@_about_service[1]
@_about_service[2]
@_about_service[3]
@_about_service[4]
@option("--fd", type=int, required=True, about="the listening socket")
def instance(app: str, name: str | None, keys: tuple[str, ...], linger: float, drain: float, fd: int) -> None:
    """Run one instance for `synod run`."""
    with report_errors():
        from ._instance import run_instance

        raise SystemExit(run_instance(app, name, keys, socket_fd=fd, linger_s=linger, drain_s=drain))


COMMANDS = (run_service, instance)
