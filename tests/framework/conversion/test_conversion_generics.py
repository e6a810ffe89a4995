"""The arguments of a generic class or alias apply to its parts, in handlers, tasks and tables."""

import datetime as dt
import sys
import types
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import pytest
from pydantic import ConfigDict, PositiveInt

import synod
from framework.conversion import generic_types
from framework.conversion.conversion_routes import ROUTES, to_handler
from framework.conversion.generic_types import CASES, DAY, LINE, Box, Envelope, Line, LinePage, Page, Tree
from synod.framework.conversion import Argument, MessageType, Mismatch, UnsupportedType, checked_dump, load


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("name", CASES)
def test_a_generic_value_arrives_equal(name, route):
    value, kind = CASES[name]
    assert repr(route(value, kind)) == repr(value)


@pytest.mark.parametrize("name", CASES)
def test_annotations_may_be_text(name, monkeypatch):
    module = types.ModuleType("generic_types_as_text")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    source = "from __future__ import annotations\n" + Path(generic_types.__file__).read_text()
    exec(source, vars(module))
    value, kind = module.CASES[name]
    assert to_handler(value, kind) == value
    assert load(checked_dump(value, kind), kind) == value


@dataclass
class Counts(Page[PositiveInt]):
    pass


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    ("make", "kind", "bad"),
    [(Page, Page[int], LINE), (Page, Page[PositiveInt] | None, -1), (Counts, Counts, "one")],
)
def test_a_value_must_fit_the_arguments(make, kind, bad, route):
    assert route(make(1), kind) == make(1)
    with pytest.raises((Mismatch, synod.NotApplied)):
        route(make(bad), kind)


@dataclass
class Growing[Item]:
    next: Growing[list[Item]] | None


def test_a_handler_refuses_a_type_whose_arguments_grow_without_end():
    with pytest.raises(UnsupportedType):
        MessageType(Growing[int], "value")


@pytest.mark.parametrize(
    ("kind", "form", "value"),
    [
        (Page[int], {"item": None, "more": [1]}, Page(None, [1])),
        (Page[Line] | None, {"item": {"cost": 1}}, Page({"cost": 1})),
        (LinePage, {"item": 5}, LinePage(5)),
        (Envelope[int], {"item": "7"}, {"item": "7"}),
        (Box[int] | None, [1.5], [1.5]),
        (Tree[int], {"item": 1, "children": [{"item": "7", "children": []}]}, Tree(1, [Tree("7", [])])),
        (Page[str | Decimal], {"item": "12"}, Page("12")),
        (Page[dict | Line], {"item": {"price": "1"}}, Page({"price": "1"})),
    ],
)
def test_stored_json_that_does_not_fit_an_argument_stays_as_it_is(kind, form, value):
    assert repr(Argument(print, "given", kind=kind, annotation=kind).load(form, {})) == repr(value)


def test_the_parts_around_a_parameter_must_still_fit():
    with pytest.raises(Mismatch, match="more: this int is not a valid list"):
        load({"item": "7", "more": 5}, Page[int])


@dataclass
class Trimmed[Item]:
    __pydantic_config__ = ConfigDict(str_strip_whitespace=True)
    item: Item
    next: Trimmed[Item] | None = None


@pytest.mark.parametrize(
    ("kind", "sent", "arrived"),
    [
        (Trimmed[str], Trimmed(" a "), Trimmed("a")),
        (Page[int], Page("7"), Page(7)),
        (Page[float], Page(1), Page(1.0)),
        (Page[dt.date | str], Page(str(DAY)), Page(DAY)),
    ],
)
def test_a_handler_reads_a_generic_class_by_the_rules_of_pydantic(kind, sent, arrived):
    assert repr(to_handler(sent, kind)) == repr(arrived)
