"""`synod sim`: the options of the deterministic simulator in `synod.tools.sim`."""

import click

lazy from synod.tools.sim import command

from ._options import Command, json_option, option


@click.command(cls=Command)
@option("--seeds", type=click.IntRange(min=1), metavar="N", about="how many seeds to run")
@option("--jobs", type=click.IntRange(min=1), metavar="N", default=1, about="the number of parallel processes")
@option("--from", "start", type=int, metavar="SEED", default=0, about="the first seed")
@option("--seed", type=int, metavar="SEED", about="run only this seed, and print its trace hash")
@json_option
def sim(seeds: int | None, jobs: int, start: int, seed: int | None, as_json: bool) -> None:
    """Test synod in a deterministic simulator.

    Runs whole cells in virtual time while injecting faults. Each seed is one reproducible run.

    Example: synod sim --seeds 200 --jobs 2
    """
    raise SystemExit(command(seeds=seeds, jobs=jobs, start=start, seed=seed, json=as_json))
