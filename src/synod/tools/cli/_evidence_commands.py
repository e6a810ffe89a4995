"""The commands that test synod under faults: `sim`, `replay`, `demo` and `torment`."""

from __future__ import annotations

from typing import Final, Literal

import click

from ._options import Command, Seconds, argument, flag, json_option, option, shared_cell


@click.command(cls=Command)
@option("--seeds", type=click.IntRange(min=1), metavar="N", about="how many seeds to run")
@option("--jobs", type=click.IntRange(min=1), metavar="N", default=1, about="processes")
@option("--from", "start", type=int, metavar="SEED", default=0, about="the first seed")
@option("--seed", type=int, metavar="SEED", about="run this seed and print its trace hash")
@json_option
def sim(seeds: int | None, jobs: int, start: int, seed: int | None, as_json: bool) -> None:
    """Run whole cells in a simulator that injects faults.

    Each seed is one run.

    Example: synod sim --seeds 200 --jobs 2
    """
    from synod.tools.sim import command

    raise SystemExit(command(seeds=seeds, jobs=jobs, start=start, seed=seed, json=as_json))


@click.command(cls=Command)
@argument("file", "FILE", "recording-*.synodrec in a replica's data directory")
@json_option
def replay(file: str, as_json: bool) -> None:
    """Replay a replica's recording and compare every output.

    `[recorder] bytes` in its config turns recording on.

    Example: synod replay synod-data/replica-1/data/recording-00000001.synodrec
    """
    from synod.server import replay_command

    raise SystemExit(replay_command(file, json_output=as_json))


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


@click.command(cls=Command)
@option("--seconds", type=Seconds(1, is_finite=True), metavar="N", default=60.0, about="how long faults are injected")
@option("--replicas", type=click.IntRange(3, 7), metavar="N", default=3, about="how many replicas")
@option("--seed", type=int, metavar="SEED", about="of the faults and the clients' requests")
@option("--faults", metavar="NAME,...", about="inject only these faults")
@option(
    "--network",
    type=click.Choice(["proxy", "namespaces"]),
    default="proxy",
    about="how faults reach the network; namespaces can lose packets, and need root",
)
@flag("--tls", about="use TLS everywhere, and replace certificates during the run")
@option("--cell", metavar="HOSTS", callback=shared_cell, about="load and check this cell, and inject no faults")
@option("--history", metavar="FILE", about="write the clients' history to a file")
@option("--check", metavar="FILE", about="check a history that was written before")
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

    Then checks that the cell has kept every guarantee.

    Example: synod torment --seconds 60 --replicas 5 --faults kill,pause,partition
    """
    from pathlib import Path

    from synod.base import UserError
    from synod.tools.torment import Options, command

    if check is None and not Path("/proc/self/fd").is_dir():
        raise UserError("`synod torment` injects faults through features of Linux: use `synod sim` on this system")

    options = Options(seconds, replicas, seed, faults, network, cell, history, check, as_json, tls=tls)
    raise SystemExit(command(options))


COMMANDS: Final = (sim, replay, demo, torment)
