"""The cell's record of when each schedule entry was last sent.

`SentTimes.write` is a compare-and-set: only a process that has read the latest version of a record can write the next
version. So if two beats both believe that they lead, only one of them may send.
"""

import asyncio
import contextlib
from dataclasses import replace

from synod.base import BadVersion, NodeExists, NoNode
from synod.client import Cell, Unavailable
from synod.client._internal import job_path, waiting
from synod.formats.jobs import JobRecord


class SentTimes:
    """One leader's view of the records. Times are seconds since 1970.

    Args:
        cell: a started client.
        app: the name of the Celery application.
        by: names this process for others.
    """

    def __init__(self, cell: Cell, app: str, by: str) -> None:
        self._cell = cell
        self._app = app
        self._by = by
        self._known: dict[str, tuple[JobRecord, int]] = {}  # for each entry its record, and the version of that znode

    async def read(self, name: str, *, now: float, since: float, schedule: str) -> float:
        """Return the time after which an entry is due next: mostly the one when it was sent last.

        An entry that has no record, or had another schedule, begins with its next time.

        Args:
            name: of the entry.
            now: the present time.
            since: the time since which this process knows its schedule.
            schedule: as a text that is the same in every process.
        """
        path = job_path(self._app, name)
        with contextlib.suppress(NodeExists):
            await self._cell.create(path, JobRecord(due=now, schedule=schedule).encode(), makepath=True)
        while True:
            data, stat = await self._cell.get(path)
            record = JobRecord.decode(data, path)
            if record.schedule != schedule:
                record = replace(record, schedule=schedule, since=since)
                try:
                    stat = await self._cell.set(path, record.encode(), version=stat.version)
                except BadVersion:
                    continue
            self._known[name] = record, stat.version
            return max(record.due, record.since)

    async def write(self, name: str, at: float) -> bool:
        """Note that an entry is sent now. Returns False if another process has written its record since it was read.

        After a lost answer the write is sent again. If the first one was applied, the record shows the id of this call.

        Raises:
            Unavailable: the cell did not answer within the client's timeout; the record may be written.
        """
        try:
            async with asyncio.timeout(self._cell.timeout):
                return await self._write(name, at)
        except TimeoutError:
            raise Unavailable(
                "the cell did not respond in time. If it recorded the message as sent, the message is skipped."
            ) from None

    async def _write(self, name: str, at: float) -> bool:
        path = job_path(self._app, name)
        record, version = self._known[name]
        begun = record.begin(at)
        if begun is None:
            return False
        new = replace(replace(begun, began=at, by=self._by).end("done", took=0.0), claim=self._cell.draw_name())
        is_refused = False
        while True:
            try:
                if is_refused:
                    data, stat = await self._cell.get(path)
                    if JobRecord.decode(data, path).claim != new.claim:
                        return False
                else:
                    stat = await self._cell.set(path, new.encode(), version=version)
            except BadVersion:
                is_refused = True
            except NoNode:
                return False
            except waiting.TRANSIENT_ERRORS as error:
                await waiting.backoff(self._cell, error)
            else:
                self._known[name] = new, stat.version
                return True
