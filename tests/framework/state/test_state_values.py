"""A typed value comes back equal from a state or a call, or an error or a warning names its field."""

import copy
import dataclasses
import enum
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

import synod
from framework.state.stored_models import Key
from framework.state.value_round_trips import (
    as_dataclass,
    as_model,
    codec_for,
    holding,
    through_argument,
    through_result,
    through_state,
)

BERLIN = ZoneInfo("Europe/Berlin")
NINE = datetime(2027, 3, 27, 9, tzinfo=BERLIN)
Open, Closed = enum.Enum("Open", "NEW"), enum.Enum("Closed", "REFUNDED")


def describe(value, with_unset=False):
    """Return all that a program can observe of a value, without using the product's comparison."""
    if hasattr(value, "other"):
        parts = describe(value.item, with_unset), with_unset and getattr(value, "model_fields_set", None)
    elif isinstance(value, dict):
        factory = getattr(value, "default_factory", None)
        parts = describe(list(value.items()), with_unset), factory and describe(factory())
    elif isinstance(value, list | tuple | deque):
        parts = [describe(item, with_unset) for item in value], getattr(value, "maxlen", None)
    elif isinstance(value, set):
        parts = sorted(repr(describe(item)) for item in value)
    elif isinstance(value, datetime | time):
        parts = value.isoformat(), getattr(value.tzinfo, "key", None)
    else:
        parts = value
    return type(value), parts


ZONES = st.sampled_from([BERLIN, ZoneInfo("Europe/Paris"), UTC])
CLOCK_CHANGES = [NINE, NINE.replace(day=28, hour=2), NINE.replace(month=10, day=31, hour=2, fold=1)]
TIMES = st.builds(lambda at, zone: at.replace(tzinfo=zone), st.sampled_from(CLOCK_CHANGES), ZONES)
PRESERVED = [
    (datetime, TIMES),
    (time, st.builds(time, st.integers(0, 23), tzinfo=ZONES)),
    (set[datetime], st.lists(TIMES, max_size=3, unique_by=datetime.timestamp).map(set)),
    (dict[datetime, int], st.dictionaries(TIMES, st.integers(), max_size=1)),
    (int, st.integers()),
    (str, st.text("a.*é\n", max_size=3)),
    (Decimal, st.decimals(-9, 9, places=2)),
    (Open, st.just(Open.NEW)),
]
LOSSY = [
    (Open | Closed, st.sampled_from([Closed.REFUNDED, Open.NEW])),
    (Any, st.sampled_from([Open.NEW, timedelta(1), pydantic.SecretStr("s"), (1,), NINE, deque([1])])),
    (dict[str, int], st.sampled_from([Counter(a=1), OrderedDict(a=1)])),
    (defaultdict[str, int], st.just(defaultdict(lambda: 100))),
    (timedelta, st.just(timedelta(days=999_999, microseconds=1))),
    (str | datetime, TIMES),
    # Python tells two equal instants apart if a clock change skips their local time, but not once they are loaded.
    (set[datetime], st.just({CLOCK_CHANGES[1], CLOCK_CHANGES[1].replace(tzinfo=ZoneInfo("Europe/Paris"))})),
    (bytes, st.binary(max_size=2)),
]


def wrapped(shape, kind, values):
    if callable(shape):
        model = shape(kind)
        return model, values.map(lambda item: holding(model, item))
    lists = st.lists(values, min_size=1, max_size=3)
    return {
        "list": (list[kind], lists),
        "deque": (deque[kind], st.builds(deque, lists, st.sampled_from([3, 5, None]))),
        "tuple": (tuple[kind, int], st.tuples(values, st.just(1))),
        "dict": (dict[int, kind], lists.map(lambda items: dict(enumerate(items)))),
        "optional": (kind | None, values | st.none()),
    }[shape]


@st.composite
def objects(draw, leaves):
    kind, values = draw(st.sampled_from(leaves))
    shapes = st.sampled_from(["list", "deque", "tuple", "dict", "optional", as_dataclass, as_model])
    for shape in [*draw(st.lists(shapes, max_size=3)), draw(st.sampled_from([as_dataclass, as_model]))]:
        kind, values = wrapped(shape, kind, values)
    return draw(values)


generated = settings(max_examples=80, deadline=None, database=None, suppress_health_check=list(HealthCheck))
each_way = pytest.mark.parametrize("through", [through_state, through_argument, through_result])
each_class = pytest.mark.parametrize("make", [as_dataclass, as_model])


@each_way
@seed(1)
@generated
@given(value=objects(PRESERVED))
def test_generated_values_come_back_equal(through, caplog, value):
    caplog.clear()
    with_unset = through is not through_state
    expected = describe(copy.deepcopy(value), with_unset)
    assert describe(through(value), with_unset) == expected
    assert not caplog.text


@each_way
@seed(1)
@generated
@given(value=objects(LOSSY))
def test_generated_losses_name_their_field(through, caplog, value):
    caplog.clear()
    try:
        is_equal, message = describe(value) == describe(through(value)), caplog.text
    except (synod.UserError, TypeError) as error:
        is_equal, message = False, str(error)
    assert is_equal != ("item" in message)


@each_class
@pytest.mark.parametrize(
    ("kind", "default", "stored"),
    [
        (deque[int], lambda: deque([1], 3), [1]),
        (dict[str, int], lambda: Counter(a=1), {"a": 1}),
        (defaultdict[str, int], lambda: defaultdict(lambda: 100), {}),
        (dict[str, deque[int]], lambda: defaultdict(lambda: deque(maxlen=2), a=deque([1], 2)), {"a": [1]}),
    ],
)
def test_a_container_is_rebuilt_like_its_default(make, kind, default, stored, caplog):
    key = Key(item=stored, other=0)
    with key.request(make(kind, default)) as holder:
        assert describe(holder.item) == describe(default())
        holder.other = 1
    assert (key.stored, caplog.text) == ({"item": stored, "other": 1}, "")


def test_a_bound_deletes_no_stored_item(caplog):
    with Key(item=[1, 2, 3]).request(as_dataclass(deque[int], lambda: deque(maxlen=2))) as holder:
        assert list(holder.item) == [1, 2, 3]
    assert "Holder.item has more stored items" in caplog.text


@each_class
def test_a_change_of_only_the_zone_is_saved(make):
    key, model = Key(), make(datetime | None)
    for due in NINE, NINE.replace(tzinfo=ZoneInfo("Europe/Paris")), datetime.fromisoformat(NINE.isoformat()):
        with key.request(model) as holder:
            holder.item = due
        with key.request(model) as holder:
            assert describe(holder.item) == describe(due)
    assert key.stored == {"item": NINE.isoformat(), "other": 0}


@each_class
@pytest.mark.parametrize("written", [{}, {"item": "2030-01-01T00:00:00+00:00"}], ids=["removed", "replaced"])
def test_details_that_other_code_left_behind_end_with_the_next_assignment(make, written):
    key, model = Key(), make(datetime | None)
    with key.request(model) as holder:
        holder.item = NINE
    key = Key(**{name: item for name, item in key.stored.items() if name != "item"}, **written)
    with key.request(model) as holder:
        holder.item = datetime.fromisoformat("2031-01-01T00:00:00+00:00")
    assert key.stored.keys() == {"item", "other"}


def test_details_are_not_taken_for_a_renamed_field(caplog):
    class Visit(pydantic.BaseModel):
        due: datetime | None = None

    stored = {"due.details": {"zone=Europe/Berlin": "55ec527f"}}
    with Key(**stored).request(Visit):
        assert "renamed" not in caplog.text


@pytest.mark.parametrize("extra", ["allow", "forbid"])
def test_a_class_that_minds_unknown_fields_gets_a_warning_instead_of_details(extra, caplog):
    class Visit(pydantic.BaseModel, extra=extra):
        due: datetime

    assert through_state(Visit(due=NINE)).model_dump() == {"due": NINE}
    assert "Visit.due comes back without its time zone" in caplog.text


def test_a_state_that_violates_a_constraint_of_its_dataclass_is_refused():
    model = as_dataclass(list[pydantic.NonNegativeInt])
    assert through_state(model([0])).item == [0]
    with pytest.raises(synod.UserError, match="item: Input should be greater"):
        through_state(model([-1]))


def test_plain_arguments_are_checked_too(caplog):
    assert through_argument(Counter(a=1), dict[str, int]) == Counter(a=1)
    assert "echo.value" in caplog.text


@each_class
def test_a_field_that_the_receiver_lacks_is_named(make, caplog):
    old = dataclasses.make_dataclass("Payout", [("cents", int)])
    new = dataclasses.make_dataclass("Payout", [("cents", int), ("commission", int)])
    through_argument(make(dict[int, list[new]])(item={1: [new(100, 10)]}), receiver=make(dict[int, list[old]]))
    assert "echo.value arrived with the field 'commission'" in caplog.text


@each_way
def test_a_private_attribute_is_named(through, caplog):
    class Cart(pydantic.BaseModel):
        count: int = 0
        _note: str = ""

    cart = Cart()
    cart._note = "gift"
    through(cart)
    assert "Cart._note is not a field" in caplog.text


@each_way
def test_invalid_defaults_and_encoded_bytes_come_back(through, caplog):
    class Order(pydantic.BaseModel):
        coupon: str = None
        seats: pydantic.PositiveInt = 0
        blob: pydantic.Base64Bytes

    order = Order(blob="dGVzdA==")
    assert (vars(through(order)), caplog.text) == (vars(order), "")
    order.seats = 0
    with pytest.raises((synod.UserError, TypeError), match="seats"):
        through(order)


def test_a_stored_time_may_have_passed():
    model, form = as_model(as_model(pydantic.FutureDatetime)), {"item": {"item": "2001-01-01T00:00:00Z"}}
    assert codec_for(model).decode_arguments({"value": form, ".typed": ["value"]})["value"].item.item.year == 2001
    key = Key(**form)
    with key.request(model) as holder:
        holder.other = 1
    with pytest.raises(synod.UserError, match=r"item\.item: this time"), key.request(model) as holder:
        holder.item.item += timedelta(1)
    assert key.saves == 1


def test_a_serializer_that_a_validator_undoes_is_applied():
    class Card(pydantic.BaseModel):
        number: Annotated[str, pydantic.AfterValidator(lambda text: text[:0:-1] if text[:1] == "!" else text)] = ""

        @pydantic.field_serializer("number")
        def encrypt(self, text):
            return "!" + text[::-1]

    key = Key()
    for digits in "12", "3":
        with key.request(Card) as card:
            card.number += digits
    assert key.stored == {"number": "!321"}


@each_class
@pytest.mark.parametrize("number", ["nan", "inf"])
def test_a_number_that_json_lacks_is_named(make, number):
    with pytest.raises(synod.UserError, match="item: JSON has no NaN or infinity"):
        through_state(make(float)(item=float(number)))


@pytest.mark.parametrize("reads_names", [False, True])
def test_a_field_with_an_alias_path_comes_back_or_is_named(reads_names, monkeypatch, caplog):
    class Score(pydantic.BaseModel):
        best: int = pydantic.Field(0, validation_alias=pydantic.AliasPath("all", 0))

    if not reads_names:  # like pydantic before 2.11
        monkeypatch.setattr(pydantic.TypeAdapter, "validate_json", lambda _, text: Score.model_validate_json(text))
    best = through_state(Score(all=[4])).best
    assert (best, "Score.best comes back" in caplog.text) == ((4, False) if reads_names else (0, True))
