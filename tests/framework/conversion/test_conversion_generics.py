"""The arguments of a generic class or alias apply to its parts, in handlers, tasks and tables."""

import sys
import types
from dataclasses import dataclass
from pathlib import Path

import pytest
from pydantic import PositiveInt

import synod
from framework.conversion import generic_types
from framework.conversion.conversion_routes import ROUTES, to_handler
from framework.conversion.generic_types import CASES, LINE, Page
from synod.framework.conversion import MessageType, Mismatch, UnsupportedType, checked_dump, load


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
