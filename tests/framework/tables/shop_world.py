"""A service with one table, whose transactions can be made to restart."""

import asyncio
import copy
import uuid
from contextvars import Context
from dataclasses import dataclass

import pytest

import synod
from framework.tables.random_programs import Refused


@dataclass
class Tally:
    count: int = 0


class Shop:
    """A table of one model, and transactions that can be made to lose a conflict."""

    def __init__(self, model, name=None, **table_options):
        self.app = app = synod.Service(name or f"shop-{uuid.uuid4().hex}")
        self.table, self._tally = app.table("/records/{id}", model, **table_options), app.table("/tally", Tally)

        @app.transaction
        async def transact(function, *arguments):
            return await function(*arguments)

        self.transact = transact

    async def restarted(self, function, *arguments, restarts=1):
        """Run a function as a transaction whose first attempts lose."""
        left = [restarts]

        async def count():
            (await self._tally.get() or await self._tally.add(Tally())).count += 1

        async def attempt(*arguments):
            await count()
            result = await function(*arguments)
            if left[0]:
                left[0] -= 1
                await asyncio.create_task(self.transact(count), context=Context())
            return result

        return await self.transact(attempt, *arguments)

    async def undone(self, change):
        """Call a function that makes a change and raises."""

        async def fail():
            change()
            raise Refused

        with pytest.raises(Refused):
            await self.transact(fail)

    async def stored(self):
        """Return the JSON of the records."""
        found = {}
        await self.table.migrate(lambda data: found.update({data["id"]: copy.deepcopy(dict(data))}))
        return found
