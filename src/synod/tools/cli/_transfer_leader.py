"""`synod transfer-leader`: ask the leader to hand its leadership to another replica."""

import click

from synod.base import REPLICA_ID_MAX
from synod.tools.common import REFUSED

from ._operator import Deadline, find_leader, operate
from ._options import Command, cell_options, option
from ._output import print_error, print_json


@click.command(cls=Command)
@option(
    "--to",
    type=click.IntRange(1, REPLICA_ID_MAX),
    metavar="ID",
    about="the replica that should become the leader; defaults to any other replica",
)
@cell_options()
def transfer_leader(to: int | None, cell: str, as_json: bool, timeout: float) -> None:
    """Make another replica the leader.

    Use it before maintenance on the current leader's machine.

    Example: synod transfer-leader --cell 127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183
    """
    deadline = Deadline(timeout)
    leader = find_leader(cell, deadline)
    done = operate(leader.http, "transfer-leader", {} if to is None else {"to": to}, deadline.left, leader.tls)
    if as_json:
        print_json(done)
    elif done["leader"] == done["from"]:
        print(f"replica {to} is already the leader")
    else:
        print(f"replica {done['leader']} is now the leader (previously replica {done['from']})")
    if to not in (None, done["leader"]):
        print_error(f"replica {to} did not become the leader. Try again.")
        raise SystemExit(REFUSED)
