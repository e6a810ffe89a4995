"""Copies of znodes that this process keeps in memory, such as settings, and which `Cell.age` must cover.

A copy has a connection of its own. After an outage, another connection can learn that the replica is current again while
the copy still waits for its reconnect, or for its next read.
"""

from synod.base import Micros
from synod.client.protocol._session import Session

_copies: list[CopyAge] = []


def age_with_copies(session: Session, hosts: object, now: Micros) -> Micros | None:
    """Return the highest age among a session and the copies from the same replicas; None if one of them is unknown."""
    highest = session.age(now)
    for copy in tuple(_copies):  # other threads may change the list
        if highest is not None and copy.hosts == hosts:
            age = copy.age(now)
            highest = None if age is None else max(highest, age)
    return highest


class CopyAge:
    """The age of one copy. It counts from the first `follow` until `close`."""

    def __init__(self) -> None:
        self.hosts: object = None
        self.events = 0
        self._session: Session | None = None  # while it has heard of no change that the copy lacks
        self._current_at: Micros | None = None

    def age(self, now: Micros) -> Micros | None:
        """Return how old the copy is at most."""
        if (session := self._session) is not None:
            self._current_at = None if (age := session.age(now)) is None else now - age
        return None if (current_at := self._current_at) is None else now - current_at

    def follow(self, session: Session, hosts: object, now: Micros) -> None:
        """Note that the copy equals its znode, which a session watches with `on_event`."""
        self._session, self.hosts = session, hosts
        self.age(now)
        if self not in _copies:
            _copies.append(self)

    def on_event(self, _event: object) -> None:
        """Let the copy grow older, because its znode has changed or its watch has ended."""
        self.events += 1
        self._session = None

    def close(self) -> None:
        """Stop counting."""
        if self in _copies:
            _copies.remove(self)
