"""What a load computes in bulk equals what the general functions compute for each value."""

import random

import pytest

from framework.state.queries.stored_spellings import SPELLINGS
from framework.state.queries.view_values import UNPARSABLE, VALID
from synod.framework.state.queries._column_shortcuts import SHORTCUTS, column_values
from synod.framework.state.queries._columns import Column

EDGES = [
    *(None, 2**63, -(2**63), "-0.0", "0.000", "100", "100.00", "0.0000001", "9" * 20 + "." + "9" * 20),
    *("2030-01-01T10:00:00.000001-23:59", "0001-01-01T00:00:00+01:00", "2030-02-30T10:00:00", "2030-01-01T24:00:00"),
]
VALUES = [
    *EDGES,
    *(stored for pairs in VALID.values() for stored, _ in pairs),
    *(stored for values in UNPARSABLE.values() for stored in values),
    *(stored for _, values in SPELLINGS.values() for stored in values),
]


def states():
    """Return states with each value, with damaged copies of the texts, and with the field absent or renamed."""
    rng, damaged = random.Random(0), []
    for text in [value for value in VALUES if isinstance(value, str) and 0 < len(value) < 50] * 8:
        at = rng.randrange(len(text))
        damaged.append(text[:at] + rng.choice(["", *"0169-+.:TZAf \n\0\u0661"]) + text[at + rng.randrange(2) :])
    return [{}, {"old": 2**63}, {"old": "5", "field": None}, *({"field": value} for value in VALUES + damaged)]


@pytest.mark.parametrize(("kind", "spelling"), SHORTCUTS)
def test_a_shortcut_equals_the_general_function(kind, spelling):
    column, stored = Column(kind, ("field", "old"), "7", spelling=spelling), states()
    assert any(SHORTCUTS[kind, spelling](value) is not None for value in VALUES)
    for state, value in zip(stored, column_values(column, stored), strict=True):
        assert (type(value), value) == (type(column.of(state)), column.of(state)), state
