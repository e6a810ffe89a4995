"""`Cell`, `connect` and `BlockingCell` spell out the same options, so that editors and type checkers see them."""

import inspect
from unittest.mock import Mock

import pytest

from synod.client import BlockingCell, Cell, connect

OPTIONS = [option for name, option in inspect.signature(Cell).parameters.items() if name not in ("clock", "rng")]
"""The options of `Cell`, without the two that replace time and chance in tests."""


@pytest.mark.parametrize("create", [connect, BlockingCell])
def test_the_options_are_those_of_cell(create):
    """Names, order, types and defaults are equal."""
    assert list(inspect.signature(create).parameters.values()) == OPTIONS


@pytest.mark.parametrize("create", [connect, BlockingCell])
def test_each_option_is_passed_to_cell(create, monkeypatch):
    """An option that is accepted and then dropped would silently have its default."""
    cell = Mock(side_effect=InterruptedError)
    monkeypatch.setattr(inspect.getmodule(create), "Cell", cell)
    given = {option.name: object() for option in OPTIONS}
    with pytest.raises(InterruptedError):
        create(**given)
    assert inspect.signature(Cell).bind(*cell.call_args.args, **cell.call_args.kwargs).arguments == given
