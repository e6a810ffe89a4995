"""The requests to `_library_app`, and the audit of its records."""

import itertools
import random
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from urllib.error import HTTPError

from ._library_app import PAGE
from ._library_models import Member, Post, Records
from ._state_load import Ledger
from ._timers_systems import request

LIBRARY_ROUTES: Final = frozenset({"signup", "borrow", "post", "newest"})

_POSTS_PER_MEMBER: Final = 10
_POSTS_PER_TOPIC: Final = 100
_IN_TRANSACTION: Final = 500
_NO_LIMIT: Final = 1_000_000
"""Measured loans check a member's limit, and never reach it."""

_RACES: Final = 5
_RACERS: Final = 6
_RACE_LOANS_MAX: Final = 3

type Request = tuple[str, Hashable | None]
"""A method with its target, and the record that the request adds."""


def _signup(name: str, email: str) -> Request:
    return f"POST /signup?name={name}&email={email}", ("member", name, email)


def _borrow(book: str, name: str, loans_max: int = _NO_LIMIT) -> Request:
    return f"POST /borrow?book={book}&name={name}&loans_max={loans_max}", ("loan", book, name)


class Library:
    """What the callers know about the members, loans and posts of one application.

    Args:
        members: how many exist before the load. The posts and their topics grow with that number.

    Attributes:
        ledger: counts the requests under the records that they add.
    """

    def __init__(self, members: int) -> None:
        self.ledger = Ledger(members)
        self._members, self._posts = members, _POSTS_PER_MEMBER * members
        self._topics = max(1, self._posts // _POSTS_PER_TOPIC)
        self._numbers = itertools.count(self._posts)

    def fill(self, port: int) -> None:
        """Add the first members and posts."""
        members = [Member(name=f"m{number}", email=f"m{number}@example.com") for number in range(self._members)]
        posts = [Post(id=number, topic=f"t{number % self._topics}", created=number) for number in range(self._posts)]
        for table, records in {"members": members, "posts": posts}.items():
            for first in range(0, len(records), _IN_TRANSACTION):
                batch = Records(**{table: records[first : first + _IN_TRANSACTION]})
                request(port, "POST", "/fill", batch.model_dump(mode="json"))
                self.ledger.sent.update(_keys(batch))
                self.ledger.acknowledged.update(_keys(batch))

    def request(self, route: str) -> Request:
        """Return a request to one of `LIBRARY_ROUTES`. Requests that are in flight together use different books and members."""
        number, topic = next(self._numbers), f"t{random.randrange(self._topics)}"
        if route == "signup":
            return _signup(f"n{number}", f"n{number}@example.com")
        if route == "borrow":
            return _borrow(f"b{number}", f"m{number % self._members}")
        if route == "post":
            return f"POST /post?number={number}&topic={topic}", ("post", number, topic)
        return f"GET /newest?topic={topic}", None

    def audit(self, ports: Sequence[int]) -> None:
        """Let requests compete, which the measured ones do not, and then check all records and a list of each instance.

        Raises:
            RuntimeError: the application has broken one of its rules, or has other records than its callers expect.
        """
        for _ in range(_RACES):
            self._race(ports)
        records = Records.model_validate(request(ports[0], "GET", "/dump"))
        self.check(records)
        expected = sorted((post for post in records.posts if post.topic == "t0"), key=lambda post: -post.created)
        for port in ports:
            if [Post(**post) for post in request(port, "GET", "/newest?topic=t0")] != expected[:PAGE]:
                raise RuntimeError("a list does not have the newest posts of its topic")

    def _race(self, ports: Sequence[int]) -> None:
        """Compete for an address, a book, a name, and the last loans of a member."""
        name, racers = f"r{next(self._numbers)}", range(_RACERS)
        self._compete(ports, "an address", 1, [_signup(f"{name}-{racer}", f"{name}@example.com") for racer in racers])
        self._compete(ports, "a book", 1, [_borrow(name, f"m{racer % self._members}") for racer in racers])
        self._compete(ports, "a name", 1, [_signup(name, f"{name}-{racer}@example.com") for racer in racers])
        loans = [_borrow(f"{name}-{racer}", name, _RACE_LOANS_MAX) for racer in racers]
        self._compete(ports, "the loans of a member", _RACE_LOANS_MAX, loans)

    def _compete(self, ports: Sequence[int], prize: str, winners: int, requests: Sequence[Request]) -> None:
        def succeeds(port: int, line: str) -> bool:
            try:
                request(port, *line.split())
            except HTTPError as error:
                if error.code != 409:
                    raise
                return False
            return True

        lines, keys = zip(*requests, strict=True)
        with ThreadPoolExecutor(len(lines)) as threads:
            added = list(itertools.compress(keys, threads.map(succeeds, itertools.cycle(ports), lines)))
        if len(added) != winners:
            raise RuntimeError(f"{len(added)} requests have won the race for {prize}, instead of {winners}")
        self.ledger.sent.update(added)
        self.ledger.acknowledged.update(added)

    def check(self, records: Records) -> None:
        """Compare the records with the ledger. A failed request may have been applied, but only as a whole.

        Raises:
            RuntimeError: a request was lost, was applied twice, or was applied in part.
        """
        found = Counter(_keys(records))
        if lost := self.ledger.acknowledged - found:
            raise RuntimeError(f"these acknowledged records are missing: {list(lost)[:10]}")
        if extra := found - self.ledger.sent:
            raise RuntimeError(f"no request accounts for these records: {list(extra)[:10]}")
        loans = Counter(loan.member for loan in records.loans)
        for member in records.members:
            if member.borrowed != loans[member.name]:
                raise RuntimeError(f"{member.name} has borrowed {member.borrowed}, but has {loans[member.name]} loans")


def _keys(records: Records) -> Iterator[Hashable]:
    yield from (("member", member.name, member.email) for member in records.members)
    yield from (("loan", loan.book, loan.member) for loan in records.loans)
    yield from (("post", post.id, post.topic) for post in records.posts)
