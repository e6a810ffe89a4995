"""Sessions, binary bytes and long records in PostgreSQL."""

from stored.kinds import sessions


class SessionsAndBytes(sessions.SessionsAndBytes):
    is_in_postgres = True
