"""The elected instance that runs the planner, and writes its tables to the cell.

If that instance was paused and another one has been elected, its write fails on the table's version. Even if the write succeeded,
the table would only be wrong for a moment, which delays requests but loses no data.
"""

import asyncio
import logging
import operator
from functools import partial
from typing import Final

from synod.base import BadVersion, LockLost, NodeExists, NoNode, SynodError
from synod.client._internal import start_task, waiting
from synod.client.recipes import Cache, Election
from synod.formats.services import Instance, Table
from synod.framework.directory import Settings
lazy from synod.client import Cell

from ._planner import Planner
from ._prober import Prober

_log = logging.getLogger("synod.shards")

REFUSED_S: Final = 1.0
"""Pause in seconds before the next attempt after the cell has refused, such as for an ACL."""

HAND_OVER_S: Final = 0.25
"""Time for an instance that counts as lost to hand its shards over, if it lives: more than `_shard.GRACE_S` and two writes."""


async def plan_for_ever(
    cell: Cell, path: str, settings: Settings, members: Cache, watching: Prober, *, gather_s: float
) -> None:
    """Stand for election, and plan while elected, until the client is closed.

    Args:
        cell: a started client.
        path: of the service.
        settings: of the service.
        members: the entries of the instances.
        watching: says which instances count as lost.
        gather_s: see `Planner`.
    """
    while cell.state != "closed":
        try:
            async with Election(cell, f"{path}/planner"):
                await _plan(cell, path, settings, members, watching, gather_s)
        except BadVersion, NodeExists, NoNode, LockLost:
            continue  # another planner has written
        except SynodError as error:
            try:
                await waiting.backoff(cell, error)
            except SynodError:
                await asyncio.sleep(REFUSED_S)


async def _plan(cell: Cell, path: str, settings: Settings, members: Cache, watching: Prober, gather_s: float) -> None:
    """Write a new table whenever the instances call for one."""
    loop = asyncio.get_running_loop()
    version: int | None
    try:
        value, stat = await cell.get(f"{path}/table")
        table, version = Table.decode(value), stat.version
    except NoNode:
        table, version = Table.empty(settings.shards), None
    planner = Planner(table, gather_s=gather_s)
    known_lost: frozenset[str] = frozenset()
    broken: frozenset[str] = frozenset()
    while True:
        view, lost = members.view, watching.lost
        for name in lost - known_lost:
            _log.warning(
                "%s: %s is not responding to the other instances, so they take over its keys. If it is alive, "
                "check its load and the network between the machines.",
                path,
                name,
            )
        known_lost = lost
        known = (Instance.decode(name, value) for name, value in view.items())
        weights = {instance.name: instance.weight for instance in known if instance is not None}
        planner.heard(weights | dict.fromkeys(lost & weights.keys(), 0.0), loop.time())
        due = planner.next(loop.time())
        if due is not None:
            if version is None:
                await cell.create(f"{path}/table", due.encode())
                version = 0
            else:
                version = (await cell.set(f"{path}/table", due.encode(), version=version)).version
            planner.stored(due)
            table = due
            continue
        if settings.fenced:
            replaced = lost.difference(table.instances)
            for name in replaced - broken:
                start_task(cell, "the takeover from a lost instance", _free(path, settings.shards, name, watching))
            broken = replaced
        await _next_change(planner.wake_at, members, view, watching, lost)


async def _free(path: str, count: int, name: str, watching: Prober) -> None:
    """Break the locks of a lost instance. Only for a fenced service: if that instance lives, the store refuses its writes."""
    _, places = await asyncio.gather(
        asyncio.sleep(HAND_OVER_S), watching.places_of(name, [f"{path}/owners/{number:03x}" for number in range(count)])
    )
    if name in watching.lost:
        await watching.leave(places)


async def _next_change(
    until: float | None, members: Cache, view: object, watching: Prober, lost: frozenset[str]
) -> None:
    """Wait until this time, or until the instances or the lost ones have changed."""
    loop = asyncio.get_running_loop()
    changes: set[asyncio.Task[object]] = {
        loop.create_task(members.wait_until(partial(operator.is_not, view))),
        loop.create_task(watching.wait_changed(lost)),
    }
    try:
        done, _ = await asyncio.wait(
            changes,
            timeout=None if until is None else max(until - loop.time(), 0.0),
            return_when=asyncio.FIRST_COMPLETED,
        )
        for change in done:
            change.result()
    finally:
        for change in changes:
            change.cancel()
