"""The tokens, answers and steps of `fenced` in PostgreSQL."""

import psycopg

from stored.kinds import fences


class Answers(fences.Answers):
    def connect(self, sample):
        return psycopg.connect(sample.database("shop"))
