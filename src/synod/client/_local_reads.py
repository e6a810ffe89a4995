"""What is different for a read-only client, which reads one replica and never waits for a leader.

    question                          ordinary client            read-only client
    --------------------------------  -------------------------  -------------------------------------------
    what does `barrier` include?      every acknowledged write   every write that its replica has applied
    why is there no response?         the cell is down           its replica is down, or its data is too old

With both, the events of the included writes arrive before the barrier ends.

`Cell.sync` waits for the leader on both kinds of client, because an edge site's writes need that.
"""

import contextlib

from synod.base import NoAuth
from synod.wire import Stat

from ._cell import Cell
from ._errors import Unavailable
from ._own_clients import session_of
from .connection._copies import CopyAge


async def barrier(cell: Cell) -> None:
    """Wait until this client's reads and watches include all writes that it can know of."""
    if not cell.read_only:
        await cell.sync()
        return
    with contextlib.suppress(NoAuth):  # any response will do
        await cell.exists("/")


async def confirm_copy(cell: Cell, copy: CopyAge, path: str, stat: Stat | None) -> None:
    """Note that a copy has taken the znode with this `stat`, or its absence. Only a read-only client has an age."""
    if cell.read_only:
        events = copy.events
        present = await cell.exists(path, watch=copy.on_event)
        if events == copy.events and (present and present.mzxid) == (stat and stat.mzxid):
            copy.follow(session_of(cell), cell.hosts, cell.now())


def silence_of(cell: Cell) -> str:
    """Return why a client gets no responses, as a clause for an error message."""
    if cell.refusal:
        return "the cell no longer accepts this client's credentials"
    if not cell.read_only or cell.state == "connected":
        return f"the {'local replica' if cell.read_only else 'cell'} is not responding"
    age = "of unknown age" if (seconds := cell.age) is None else f"up to {seconds:.0f} s old"
    return (
        f"the local replica serves no reads. Its data is {age}. Either that is more than limits.stale_max_s allows, and "
        "it needs its link to the cell, or it is not running"
    )


def check_served(cell: Cell, what: str) -> None:
    """Raise `Unavailable` if a read-only client has had no replica for a session timeout, so that waiting is in vain."""
    if cell.read_only and cell.state == "suspended" and cell.now() >= cell.lease_deadline:
        raise Unavailable(f"{what} could not be read, because {silence_of(cell)}. Try again later.")
