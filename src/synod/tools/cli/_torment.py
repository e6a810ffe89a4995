"""`synod torment`: the options of the fault injector for real processes in `synod.tools.torment`."""

from pathlib import Path
from typing import Literal

import click

from synod.base import UserError
lazy from synod.tools.torment import Options, command

from ._options import Command, Seconds, flag, json_option, option, shared_cell


@click.command(cls=Command)
@option("--seconds", type=Seconds(1, is_finite=True), metavar="N", default=60.0, about="how long to inject faults")
@option("--replicas", type=click.IntRange(3, 7), metavar="N", default=3, about="the number of replicas")
@option("--seed", type=int, metavar="SEED", about="the random seed for the faults and the clients' requests")
@option("--faults", metavar="NAME,...", about="inject only these faults")
@option(
    "--network",
    type=click.Choice(["proxy", "namespaces"]),
    default="proxy",
    about="how to inject network faults; namespaces can also drop packets, but need root",
)
@flag("--tls", about="use TLS everywhere, and replace certificates during the run")
@option(
    "--cell",
    metavar="HOSTS",
    callback=shared_cell,
    about="run the load and the checks against this existing cell, without injecting faults",
)
@option("--history", metavar="FILE", about="write the clients' history to a file")
@option("--check", metavar="FILE", about="check a history file from an earlier run")
@json_option
def torment(
    seconds: float,
    replicas: int,
    seed: int | None,
    faults: str | None,
    network: Literal["proxy", "namespaces"],
    tls: bool,
    cell: str | None,
    history: str | None,
    check: str | None,
    as_json: bool,
) -> None:
    """Inject faults into a real cell under load.

    Afterward, it checks the clients' history against the cell's guarantees.

    Example: synod torment --seconds 60 --replicas 5 --faults kill,pause,partition
    """
    if check is None and not Path("/proc/self/fd").is_dir():
        raise UserError("`synod torment` needs Linux to inject faults. On this system, use `synod sim`.")

    options = Options(seconds, replicas, seed, faults, network, cell, history, check, as_json, tls=tls)
    raise SystemExit(command(options))
