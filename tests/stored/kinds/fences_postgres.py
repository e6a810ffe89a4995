"""The tokens, answers and steps of `fenced` in PostgreSQL."""

import psycopg

from stored.kinds import fences
from stored.services import check_protected


class Answers(fences.Answers):
    def connect(self, sample):
        return psycopg.connect(sample.database("shop"))

    async def check(self, sample):
        await super().check(sample)
        check_protected(sample.database("shop"))
