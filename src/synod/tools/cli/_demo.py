"""`synod demo`: the options of the end-to-end demonstration in `synod.tools.demo`."""

from typing import Literal

import click

lazy from synod.tools.demo import run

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
    about="turn off a safeguard to see the audit fail: guard skips the check of a key's owner and pauses an instance "
    "during a write; duplicates sends no Idempotency-Key, so that retries are not detected",
)
@json_option
def demo(
    requests: str | None, keep: bool, seed: int, broken: Literal["guard", "duplicates"] | None, as_json: bool
) -> None:
    """Kill processes under load, and audit the result.

    Starts a cell and three instances of an inventory service, and sends 20,000 requests for 500 items, 32 at a time. It
    gracefully restarts an instance after a quarter of the requests, kills the cell's leader after half, and kills another
    instance after three quarters. Then it checks that every acknowledged write was applied exactly once, and that the
    replicas have identical data. The exit code is 0 if this audit passes, and 1 if it fails.

    The report shows throughput and latency, which depend on your CPU because one machine runs everything. The "longest
    gap" of a disruption is the longest time in which no client received a response.

    With --requests, each line is a write, `{"id": "r-17", "type": "write", "key": "sku-17", "op": "reserve", "quantity": 2}`,
    or a read, `{"id": "r-18", "type": "read", "key": "sku-17"}`. An id or a key can have up to 1,000 bytes. A write with an id
    that was used in the last ten minutes is a retry, and gets the first response. The responses are printed before the
    report, one per line, in the same order. With --json they are part of the report.

    Example: synod demo
    """
    raise SystemExit(run(requests=requests, keep=keep, seed=seed, json=as_json, broken=broken))
