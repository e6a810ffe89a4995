"""Tells a rollback, which is never refused, from a release that returns after its rollback, which is checked again.

The recent releases form a stack. A new release is put on top. The start of a lower one is a rollback, and *withdraws* those above it.
The restart of an old instance during a deploy looks the same, so a withdrawn release still counts as running while an instance has it.

A stored record may have no stack, but only a list of accepted models in no useful order. Nothing is withdrawn on the strength of that list.
"""

import contextlib
from collections.abc import Collection
from typing import Final, NamedTuple

from synod.base import NoNode
from synod.client import Cell
from synod.formats.services import Instance
from synod.formats.state import Schemas
from synod.framework.directory import ROOT
from synod.framework.state.location import read_schemas, recorded_migrations

RELEASES_MAX: Final = 8
"""How many releases a stack remembers."""


async def running_instances(cell: Cell, service: str) -> list[Instance]:
    """Return the instances of a service, for a process that has not joined it yet."""
    path, found = f"{ROOT}/{service}/instances", []
    with contextlib.suppress(NoNode):
        for name in await cell.children(path):
            with contextlib.suppress(NoNode):
                found.append(Instance.decode(name, (await cell.get(f"{path}/{name}"))[0]))
    return [instance for instance in found if instance is not None]


class History(NamedTuple):
    """What the cell knows of the releases of a service.

    Attributes:
        schemas: as they are published.
        others: the running instances.
        migrated: the digests of the models with which a migration has run, and which have not started since.
    """

    schemas: Schemas
    others: list[Instance]
    migrated: set[str]

    @property
    def running(self) -> set[str]:
        """The digests of the running instances."""
        return {digest for other in self.others for digest in other.digests}

    @property
    def unrefusable(self) -> set[str]:
        """The digests of the models that may start whatever is stored."""
        old = self.schemas
        return {*old.accepted} - {*old.withdrawn} | {*self.running, *(model.digest for model in old.models)}


async def read_history(cell: Cell, service: str) -> History:
    """Read the history of a service. Migrations come first, because an instance forgets them after it has published its models."""
    await cell.sync()
    migrated = await recorded_migrations(cell, service)
    schemas, _ = await read_schemas(cell, service)
    return History(schemas, await running_instances(cell, service), migrated)


def after_start(old: Schemas, own: tuple[str, ...], running: Collection[str]) -> Schemas:
    """Return the schemas with the stack after the start of a release, which is given by its sorted digests."""
    stack, withdrawn = list(old.releases), {*old.withdrawn} - {*running}
    if (published := tuple(sorted(model.digest for model in old.models))) and published not in stack:
        stack.insert(0, published)
    known = {digest for release in stack for digest in release} | {*old.withdrawn}
    if own in stack:
        above, stack = stack[: stack.index(own)], stack[stack.index(own) :]
        withdrawn.update(*above)
        withdrawn |= {*old.withdrawn}  # each further instance of a rollback finds the withdrawn release running
    elif {*own} <= {*old.accepted} and not {*own} <= known:  # it may be older or newer than the others
        stack = [own]
    else:
        stack = [own, *stack][:RELEASES_MAX]
    withdrawn.difference_update(*stack)
    return old._replace(releases=tuple(stack), withdrawn=tuple(one for one in old.accepted if one in withdrawn))
