"""`synod demo`: the options of the end-to-end demonstration in `synod.tools.demo`."""

from __future__ import annotations

from typing import Literal

import click

from ._options import Command, flag, json_option, option


@click.command(cls=Command)
@option("--requests", metavar="FILE|-", about="JSON lines")
@flag("--keep", about="keep serving after the stream")
@option("--seed", type=int, metavar="SEED", default=0, about="of the generated stream")
@option(
    "--without",
    "broken",
    type=click.Choice(["guard", "duplicates"]),
    about="turn a safeguard off, to see the audit fail",
)
@json_option
def demo(
    requests: str | None, keep: bool, seed: int, broken: Literal["guard", "duplicates"] | None, as_json: bool
) -> None:
    """Run a cell and a service under load, and audit them.

    Three instances get thousands of requests while processes are killed.

    Example: synod demo
    """
    from synod.tools.demo import run

    raise SystemExit(run(requests=requests, keep=keep, seed=seed, json=as_json, broken=broken))
