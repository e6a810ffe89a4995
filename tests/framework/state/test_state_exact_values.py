"""A save or a call that would lose a value, or change its meaning, is refused. The advised annotations work."""

import enum
from datetime import timedelta
from typing import Any, TypedDict

import pydantic
import pytest

import synod
from framework.state.stored_models import Key
from framework.state.value_round_trips import (
    as_dataclass,
    as_model,
    holding,
    through_argument,
    through_result,
    through_state,
)

each_way = pytest.mark.parametrize("through", [through_state, through_argument, through_result])
each_class = pytest.mark.parametrize("make", [as_dataclass, as_model])

Payment = enum.Enum("Payment", {"PENDING": "pending"})
Shipping = enum.Enum("Shipping", {"PENDING": "pending"})
Refund = enum.Enum("Refund", {"DENIED": "pending"})


class Poll(TypedDict):
    votes: dict


@each_class
@pytest.mark.parametrize("kind", [dict, Any, dict[str, int], dict[int | str, int]])
@pytest.mark.parametrize("stored", [1, 40], ids=["the result looks unchanged", "votes would be lost"])
def test_a_number_does_not_replace_the_key_that_is_its_text(make, kind, stored):
    key = Key(item={"7": stored})
    with pytest.raises(synod.UserError, match="two keys with the same JSON form"), key.request(make(kind)) as holder:
        holder.item |= {"7": stored, 7: 1}
    assert key.stored == {"item": {"7": stored}}


@each_way
@each_class
@pytest.mark.parametrize("votes", [{"7": 40, 7: 1}, {True: 1, "true": 2}, {None: 1, "null": 2}])
def test_colliding_keys_are_refused_at_any_depth(through, make, votes):
    inner = as_model(list[Poll])
    with pytest.raises((synod.UserError, TypeError), match="two keys with the same JSON form"):
        through(holding(make(inner), holding(inner, [{"votes": votes}])))


@pytest.mark.parametrize("through", [through_argument, through_result])
def test_colliding_keys_of_a_plain_argument_are_refused(through):
    with pytest.raises((synod.UserError, TypeError), match="two keys with the same JSON form"):
        through([{"7": 40, 7: 1}])


@each_way
@each_class
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Payment | Shipping, Shipping.PENDING),
        (Payment, Refund.DENIED),
        (dict, {"token": pydantic.SecretStr("s")}),
        (str, pydantic.SecretStr("s")),
        (dict, {"wait": timedelta(hours=1)}),
    ],
)
def test_a_value_that_would_change_its_meaning_is_refused(through, make, kind, value):
    with pytest.raises((synod.UserError, TypeError), match="item: this value comes back as"):
        through(holding(make(kind), value))


@each_way
@each_class
@pytest.mark.parametrize(
    ("kind", "value", "loaded"),
    [
        (dict[int, int], {7: 40, 8: 1}, None),
        (dict[str, timedelta], {"wait": timedelta(hours=1)}, None),
        (dict[str, pydantic.SecretStr], {"token": pydantic.SecretStr("s")}, None),
        (Payment, Shipping.PENDING, Payment.PENDING),
        (dict, {"status": Shipping.PENDING}, {"status": "pending"}),
    ],
)
def test_a_value_that_keeps_its_meaning_is_accepted(through, make, kind, value, loaded):
    assert through(holding(make(kind), value)).item == (loaded or value)
