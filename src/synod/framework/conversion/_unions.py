"""Chooses the member of a union that fits some JSON, in time that is linear in the size of the JSON.

Each member reads the JSON, and the best result wins. In a tree of `And | Or`, both members read each subtree, which would double
the work at each level. So the outermost union starts a *search*, which remembers the outcome and the rank of each part.

The members then share those parts, and the `__post_init__` of a loser may have changed one. So the winners read their JSON once more.
"""

# ruff: noqa: ANN401 -- a value can have any type

import contextvars
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from synod.runtime.contexts import uninherited

from ._dump import Mismatch, Place, dump
from ._message_shape import Shape

type Read = Callable[[Any, Shape, Place], Any]
"""Takes a form with JSON's exact types, its shape and its place. Returns the value, or raises `Mismatch`."""


class Union(NamedTuple):
    """The rules of one union.

    Attributes:
        identity: an object that stands for these rules during a search.
        members: returns the members that may fit a form and its shape.
        rank: takes a form, its shape, a member's value and the search. The first of the highest ranks wins.
        failure: makes one error of those of all members.
    """

    identity: object
    members: Callable[[Any, Shape], Sequence[Read]]
    rank: Callable[[Any, Shape, Any, Search], Any]
    failure: Callable[[list[Mismatch]], Mismatch]


class Search:
    """What is known below one outermost union. The keys are IDs, so `_kept` keeps their objects alive.

    Attributes:
        outcomes: by union and form, the winner and its value, or the error.
        verdicts: by form and value, whether `ArrivalCheck` has accepted the value.
        has_shared: whether two members have got the same value.
        is_decided: whether the winners are reading once more.
    """

    def __init__(self) -> None:
        self.outcomes: dict[tuple[int, int], tuple[Read, Any] | Mismatch] = {}
        self.verdicts: dict[tuple[int, int], bool] = {}
        self.has_shared = self.is_decided = False
        self._dumps: dict[int, Any] = {}
        self._kept: list[object] = []

    def key(self, first: object, second: object) -> tuple[int, int]:
        """Return the key for two objects."""
        self._kept += (first, second)
        return id(first), id(second)

    def closeness(self, value: object, form: object, *, keeps_bytes: bool = False) -> tuple[bool, int]:
        """Rank a value by how much of its JSON it reproduces, or raise `Mismatch` if it has no JSON."""
        again = dump(value, keeps_bytes=keeps_bytes, known=self._dumps)
        is_equal = again == form
        self._kept.append(value)
        self._dumps[id(value)] = form if is_equal else again  # an object is compared with itself at no cost
        if isinstance(again, dict) and isinstance(form, dict):
            return is_equal, len(again.keys() & form.keys())
        return is_equal, isinstance(again, type(form))


_search: Final = uninherited(contextvars.ContextVar[Search | None]("union_search", default=None))


def read_union(union: Union, form: Any, shape: Shape, place: Place) -> Any:
    """Return the value of the member that fits a form best, or raise `Mismatch`."""
    members = union.members(form, shape)
    if len(members) == 1:
        return members[0](form, shape, place)
    search = _search.get() if isinstance(form, dict | list) else Search()  # a scalar has no parts, and no ID of its own
    if search is None:
        with _search.set(search := Search()):
            value = read_union(union, form, shape, place)
            search.is_decided = True
            return read_union(union, form, shape, place) if search.has_shared else value
    key = search.key(union.identity, form)
    is_known = key in search.outcomes
    if not is_known:
        fits, errors = [], []
        for member in members:
            try:
                fits.append((member, member(form, shape, place)))
            except Mismatch as error:
                errors.append(error)
        if len(fits) > 1:
            fits = [max(fits, key=lambda fit: union.rank(form, shape, fit[1], search))]
        search.outcomes[key] = fits[0] if fits else union.failure(errors)
    if isinstance(outcome := search.outcomes[key], Mismatch):
        raise outcome
    winner, value = outcome
    search.has_shared |= is_known
    return winner(form, shape, place) if is_known and search.is_decided else value
