"""`synod demo`: the options of the end-to-end demonstration in `synod.tools.demo`."""

from __future__ import annotations

from typing import Literal

import click

from ._options import Command, flag, json_option, option


@click.command(cls=Command)
@option(
    "--requests",
    metavar="FILE|-",
    about="send your own requests from this file, one JSON object per line; - reads standard input",
)
@flag("--keep", about="keep serving after the audit, and print curl commands to try")
@option("--seed", type=int, metavar="SEED", default=0, about="the random seed for the generated requests")
@option(
    "--without",
    "broken",
    type=click.Choice(["guard", "duplicates"]),
    about="turn off a safeguard to see the audit fail: the check of a key's owner (guard), or the detection of "
    "duplicate requests",
)
@json_option
def demo(
    requests: str | None, keep: bool, seed: int, broken: Literal["guard", "duplicates"] | None, as_json: bool
) -> None:
    """Kill processes under load, and audit the result.

    Starts a cell and three instances of a small service, and sends them thousands of requests while it kills processes.
    Then it checks that every acknowledged write was applied exactly once.

    Example: synod demo
    """
    from synod.tools.demo import run

    raise SystemExit(run(requests=requests, keep=keep, seed=seed, json=as_json, broken=broken))
