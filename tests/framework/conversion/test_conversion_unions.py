"""Choosing the members of nested unions takes time that is linear in the size of the value."""

import dataclasses
import functools
import sys
from typing import Literal, TypedDict

import pytest

from framework.conversion.conversion_routes import ROUTES, to_handler
from synod.framework.conversion import Mismatch, load


@dataclasses.dataclass
class And:
    left: And | Or | int
    op: Literal["and"] = "and"


@dataclasses.dataclass
class Or:
    left: And | Or | int
    op: Literal["or"] = "or"


@dataclasses.dataclass
class Labeled:
    left: Labeled | Bare | int
    label: str = ""

    def __post_init__(self):
        if not isinstance(self.left, int):
            self.left._parent = self


@dataclasses.dataclass
class Bare:
    left: Bare | Labeled | int

    __post_init__ = Labeled.__post_init__


class Folder(TypedDict):
    left: list[Folder | Archive] | int
    op: Literal["folder"]


class Archive(TypedDict):
    left: list[Archive | Folder] | int
    op: Literal["archive"]


def chain(wrap, depth, leaf=0):
    return functools.reduce(lambda inner, _: wrap(inner), range(depth), leaf)


def calls_of(work, *, calls_max):
    count = 0

    def profile(_frame, event, _argument):
        nonlocal count
        count += event == "call"
        if count > calls_max:
            pytest.fail(f"the conversion takes more than {calls_max} calls")

    sys.setprofile(profile)
    try:
        work()
    finally:
        sys.setprofile(None)
    return count


@pytest.mark.parametrize("convert", [to_handler, load])
@pytest.mark.parametrize(
    ("wrap", "wrap_wanted", "kind"),
    [
        (lambda inner: {"left": inner, "op": "or"}, Or, And | Or),
        (lambda inner: {"left": inner}, Bare, Labeled | Bare),
        (lambda inner: {"left": inner}, And, And | Or),
        (lambda inner: {"left": inner and [inner], "op": "archive"}, None, Folder | Archive),
    ],
    ids=["tagged", "ambiguous", "with defaults", "typed dicts"],
)
def test_twice_the_depth_takes_twice_the_calls(convert, wrap, wrap_wanted, kind):
    def read(depth):
        assert convert(chain(wrap, depth), kind) == chain(wrap_wanted or wrap, depth)

    read(1)  # fills the caches
    calls = calls_of(lambda: read(20), calls_max=100_000)
    calls_of(lambda: read(40), calls_max=2.2 * calls)


@pytest.mark.parametrize("convert", [to_handler, load])
def test_a_wrong_leaf_is_refused_as_quickly(convert):
    def read():
        with pytest.raises(Mismatch, match=r"left\.left: this str is not a valid") as refusal:
            convert(chain(lambda inner: {"left": inner}, 40, leaf="text"), Labeled | Bare)
        assert len(str(refusal.value)) < 1000

    calls_of(read, calls_max=100_000)


@pytest.mark.parametrize("convert", [to_handler, load])
def test_a_member_that_has_lost_leaves_no_trace(convert):
    node = convert(chain(lambda inner: {"left": inner, "label": "a"}, 6), Labeled | Bare)
    while node.left != 0:
        assert node.left._parent is node
        node = node.left


@pytest.mark.parametrize("route", ROUTES)
def test_a_deep_tree_arrives_equal(route):
    assert route(chain(Or, 90), And | Or) == chain(Or, 90)
