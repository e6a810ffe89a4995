"""An error about a typed record names the argument that is wrong."""

import pytest

from synod.base import UserError
from synod.framework.state.admin import parse_state


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("NaN", r'is not JSON: \["price"\] is nan'),
        ("[-Infinity]", r'is not JSON: \["price"\]\[0\] is -inf'),
        ("1e999", r'is not JSON: \["price"\] is inf'),
        pytest.param(f'"{"x" * 2_000_000}"', "has 2,000,012 bytes", id="large"),
    ],
)
def test_a_record_that_cannot_be_stored_is_called_by_its_option(value, message):
    """Python's parser accepts all of these."""
    with pytest.raises(UserError, match=f"^--set {message}"):
        parse_state(f'{{"price": {value}}}', "--set")
