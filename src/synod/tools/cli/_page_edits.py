"""Change settings and records from a replica's dashboard.

The server must not import the framework, so `synod serve` passes `edit` to it. The client and the framework are imported
at the first change, because most replicas never need them. That is slow, and the replica has other work, so each kind of
change first uses its lazy names in a thread.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Literal

from synod.base import UserError
lazy from synod.client._internal import InnerCell
lazy from synod.formats.state import KeyEdit
lazy from synod.framework.settings import Editor, Tried, Typed, Version, try_elsewhere
lazy from synod.framework.state.admin import StateAdmin, parse_state, submit_edit
lazy from synod.framework.state.models import EMPTY

lazy from ._system_keys import VALUE_EXAMPLE, change_key, review_state

type Document = dict[str, Any]
type Connect = Callable[[Callable[[], asyncio.Protocol]], Awaitable[object]]


class _DryRunDone(Exception):
    """A version was validated, and must not be published."""


async def edit(subject: Literal["settings", "record"], connect: Connect, asked: Document) -> Document:
    """Carry out a request of `PageActions`, with a client that `connect` connects to the replica."""
    return await (_change_settings if subject == "settings" else _change_record)(connect, asked)


async def _change_record(connect: Connect, asked: Document) -> Document:
    """Hand the change to a running instance, as `synod state` does."""
    if asked["name"].startswith("system:"):
        return await _change_system_key(connect, asked)
    await asyncio.to_thread(lambda: (InnerCell, KeyEdit, submit_edit))

    async with InnerCell(connect) as cell:
        change = KeyEdit(asked["key"], asked["seen"], asked["state"])
        outcome = await submit_edit(cell, asked["name"], [change], by=asked["by"], chroot=asked["chroot"])
    return {"key": asked["key"], "warning": outcome.warning}


async def _change_system_key(connect: Connect, asked: Document) -> Document:
    """Change a key of a `DistributedSystem` under its lock."""
    await asyncio.to_thread(lambda: (InnerCell, StateAdmin, parse_state, EMPTY, change_key))

    name, key, chroot = asked["name"], asked["key"], asked["chroot"]
    new = EMPTY if asked["state"] is None else parse_state(asked["state"], "the record", example=VALUE_EXAMPLE)
    if chroot:  # a client would create a missing chroot
        async with InnerCell(connect) as cell:
            await cell.get(chroot)
    async with InnerCell(connect, chroot) as cell:
        old = await change_key(StateAdmin(cell, name), key, new, seen=asked["seen"], by=asked["by"])
    return {"key": key, "warning": review_state(old=old, new=new)}


async def _change_settings(connect: Connect, asked: Document) -> Document:
    """Change settings as `synod settings` does."""
    await asyncio.to_thread(lambda: (InnerCell, Editor, Typed, try_elsewhere))

    path, values, reset = asked.get("path"), asked.get("values") or {}, asked.get("reset") or []
    texts = asked.get("typed") or {}
    seen, back, force = asked.get("seen"), asked.get("back"), asked.get("force") is True
    are_numbers = all(one is None or type(one) is int for one in (seen, back))
    if (
        not isinstance(path, str)
        or not isinstance(values, dict)
        or not isinstance(texts, dict)
        or not isinstance(reset, list)
        or not are_numbers
    ):
        raise UserError("the request needs a `path`, and `values` must be an object. Nothing was published.")
    values = {**values, **{name: Typed(str(text)) for name, text in texts.items()}}
    if back is None and not values and not reset:
        raise UserError("specify a value to change. Nothing was published.")
    tried: Tried | None = None
    version = 0

    async with InnerCell(connect) as cell:

        async def check(proposal: Version) -> None:
            nonlocal tried, version
            tried, version = await try_elsewhere(cell, path, proposal), proposal.version
            if asked.get("only_try"):
                raise _DryRunDone

        editor = Editor(cell, path, check)
        why, by = str(asked.get("why", "")), asked["by"]
        is_published = True
        try:
            if back is not None:
                await editor.back_to(back, why=why, by=by, seen=seen)
            else:
                names = tuple(map(str, reset))
                environment = str(asked.get("environment", ""))
                await editor.change(
                    values, reset=names, environment=environment, why=why, by=by, seen=seen, force=force
                )
        except _DryRunDone:
            is_published = False
    return {
        "version": version,
        "is_published": is_published,
        "tried_by": "" if tried is None else tried.by,
        "unknown": [] if tried is None else list(tried.unknown),
    }
