"""State by key in PostgreSQL."""

from stored.kinds import keys


class StateByKey(keys.StateByKey):
    is_in_postgres = True


class CallersOfResponses(keys.CallersOfResponses):
    is_in_postgres = True
