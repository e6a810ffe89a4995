"""An instance of the ledger service: `synod run synod.tools.demo.instance:app`.

These environment variables configure it:

    SYNOD_DEMO_STORE       the SQLite file that all instances share; by default store.sqlite
    SYNOD_DEMO_INSTANCE    the name of the instance; by default a
    SYNOD_DEMO_WITHOUT     guard or duplicates: turn this safeguard off, to see the audit fail
    SYNOD_DEMO_PAUSE_ON    simulate, once, an instance that is paused while it writes to this item
"""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path
from typing import Final

from synod.base import NodeExists, NoNode
from synod.client import BlockingCell, connect
from synod.framework.service import Service
from synod.framework.shards import ROOT, Run

from ._app import SERVICE, make_app
from ._ledger import Ledger

PAUSED_PATH: Final = "/demo-paused"
"""Exists when one of the instances has played the paused one."""

PAUSE_POLL_S: Final = 0.01
"""Time between two polls of the store during the pause. It blocks the event loop on purpose."""

PAUSE_S_MAX: Final = 30.0
"""Maximum length of the pause. If no other instance writes to the item, the token stays valid."""


def open_ledger() -> Ledger:
    """Open the store, as the environment says."""
    without = os.environ.get("SYNOD_DEMO_WITHOUT")
    return Ledger(
        Path(os.environ.get("SYNOD_DEMO_STORE", "store.sqlite")),
        INSTANCE,
        guard=without != "guard",
        duplicate_check=without != "duplicates",
    )


async def pause(run: Run) -> None:
    """Simulate, once, an instance that is paused in a write until another one has got its keys.

    It hands its keys over, and then its event loop stands still as that of a paused process: so the run does not hear that it
    has lost its key.
    """
    if run.key != f"/items/{PAUSE_ON}":
        return
    async with connect() as cell:
        try:
            await cell.create(PAUSED_PATH)
        except NodeExists:
            return
    await app.begin_to_leave()
    _freeze(run)


def _freeze(run: Run) -> None:
    """Delete the entry that would keep this run's key for it, as the cell does when a session ends.

    Return after a later owner has written, or after `PAUSE_S_MAX`. After such a write the run's token is stale.
    """
    with BlockingCell() as cell:
        kept = f"{ROOT}/{SERVICE}/kept"
        for name in cell.children(kept):
            with contextlib.suppress(NoNode):  # that run has just ended
                cell.delete(f"{kept}/{name}")
    ledger = open_ledger()
    until = time.monotonic() + PAUSE_S_MAX
    while ledger.highest_token(PAUSE_ON) <= run.token and time.monotonic() < until:
        time.sleep(PAUSE_POLL_S)
    ledger.close()


INSTANCE: Final = os.environ.get("SYNOD_DEMO_INSTANCE", "a")
PAUSE_ON: Final = os.environ.get("SYNOD_DEMO_PAUSE_ON", "")

app: Service = make_app(open_ledger, INSTANCE, pause=pause if PAUSE_ON else None)
