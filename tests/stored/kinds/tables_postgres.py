"""Tables in PostgreSQL."""

from stored.kinds import tables
from stored.services import check_protected


class Tables(tables.Tables):
    is_in_postgres = True

    async def check(self, sample):
        await super().check(sample)
        check_protected(sample.database("state"))
