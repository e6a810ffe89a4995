"""An instance of the inventory service: `synod run synod.tools.demo.instance:app`.

These environment variables configure it:

    SYNOD_DEMO_INSTANCE    the name of the instance; by default a
    SYNOD_DEMO_WITHOUT     guard: save state without checking the key's owner, to see the audit fail
    SYNOD_DEMO_PAUSE_ON    simulate, once, an instance that is paused while it writes to this item
"""

import contextlib
import json
import os
import time
from typing import Any, Final

from synod.base import NodeExists, NoNode
from synod.client import BlockingCell, Cell, connect
from synod.formats.state import Layout
from synod.framework.directory import ROOT
from synod.framework.runs import Run
from synod.framework.service import Service
from synod.framework.state.saves import state
from synod.wire import Check, Multi, SetData

from ._app import SERVICE, make_app

PAUSED_PATH: Final = "/demo-paused"
"""Exists when one of the instances has played the paused one."""

PAUSE_POLL_S: Final = 0.01
"""Time between two polls of the cell during the pause. It blocks the event loop on purpose."""

PAUSE_S_MAX: Final = 30.0
"""Maximum length of the pause. If no other instance writes to the item, the late write overwrites nothing."""


def remove_guard() -> None:
    """Strip the conditions from every transaction that saves state: the key's owner, and the version that was loaded.

    The framework has no option for this, so the client is patched.
    """
    submit, keys = Cell.submit, f"{Layout(SERVICE).keys}/"

    def unguarded(cell: Cell, request: Any, *args: Any, **options: Any) -> Any:  # noqa: ANN401 - passed on
        if isinstance(request, Multi) and any(change.path.startswith(keys) for change in request.changes):
            writes = [change for change in request.changes if not isinstance(change, Check)]
            request = Multi(tuple(SetData(one.path, one.data) if isinstance(one, SetData) else one for one in writes))
        return submit(cell, request, *args, **options)

    Cell.submit = unguarded  # type: ignore[method-assign, assignment]  # the patch is the purpose


async def pause(run: Run) -> None:
    """Simulate, once, an instance that is paused in a write until another one has got its keys.

    It hands its keys over, and then its event loop stands still as that of a paused process: so the run does not hear that it
    has lost its key.
    """
    if PAUSE_ON not in state():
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

    Return after a later owner has written, or after `PAUSE_S_MAX`. After such a write the run's state is stale.
    """
    with BlockingCell() as cell:
        kept = f"{ROOT}/{SERVICE}/kept"
        for name in cell.children(kept):
            with contextlib.suppress(NoNode):  # that run has just ended
                cell.delete(f"{kept}/{name}")
        path, until = Layout(SERVICE).key_path(run.key), time.monotonic() + PAUSE_S_MAX
        while json.loads(cell.get(path)[0])["state"] == state() and time.monotonic() < until:
            time.sleep(PAUSE_POLL_S)


INSTANCE: Final = os.environ.get("SYNOD_DEMO_INSTANCE", "a")
PAUSE_ON: Final = os.environ.get("SYNOD_DEMO_PAUSE_ON", "")

if os.environ.get("SYNOD_DEMO_WITHOUT") == "guard":
    remove_guard()

app: Service = make_app(INSTANCE, pause=pause if PAUSE_ON else None)
