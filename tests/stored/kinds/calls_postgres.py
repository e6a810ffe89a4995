"""Typed state and stored calls in PostgreSQL."""

from stored.kinds import calls


class StoredCalls(calls.StoredCalls):
    is_in_postgres = True
