"""State as a model: what is saved can be loaded again, and what the model does not know is kept."""

import sys
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID, uuid4

import pydantic
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException
from fastapi.testclient import TestClient
from pydantic import BaseModel, Field, SecretStr

import synod
from framework.state.state_world import problem, shop
from framework.state.stored_models import Color, Key, recording_calls


@dataclass(frozen=True)
class Line:
    sku: str
    count: int = 1


@dataclass(frozen=True)
class Gift(Line):
    note: str = ""


@dataclass
class Order:
    id: UUID = field(default_factory=uuid4)
    count: int = 0
    total: Decimal = Decimal(0)
    due: datetime | None = None
    period: tuple[date, timedelta] | None = None
    status: Literal["open", "paid"] = "open"
    colors: set[Color] = field(default_factory=set)
    seats: dict[int, Line] = field(default_factory=dict)
    lines: list[Line] = field(default_factory=list)
    unique: frozenset[Line] = frozenset()
    best: Line | None = None
    notes: dict = field(default_factory=dict)


class OrderModel(BaseModel, extra="forbid"):
    id: UUID = Field(default_factory=uuid4)
    count: int = 0
    total: Decimal = Decimal(0)
    due: datetime | None = None
    period: tuple[date, timedelta] | None = None
    status: Literal["open", "paid"] = "open"
    colors: set[Color] = set()
    seats: dict[int, Line] = {}
    lines: list[Line] = []
    unique: frozenset[Line] = frozenset()
    best: Line | None = None
    notes: dict = {}


class StrictOrder(OrderModel, strict=True):
    pass


@pytest.fixture(params=[Order, OrderModel, StrictOrder])
def model(request, monkeypatch):
    if request.param is Order:  # a dataclass needs no pydantic
        monkeypatch.setitem(sys.modules, "pydantic", None)
        monkeypatch.delitem(sys.modules, "pydantic_core")
    return request.param


def test_values_come_back_with_their_types(model):
    key = Key()
    with key.request(model) as order:
        order.total, order.due = Decimal("1.10"), datetime.now(UTC)
        order.period = date(2030, 1, 2), timedelta(days=1, microseconds=7)
        order.colors |= set(Color)
        order.seats[7] = Line("a")
    with key.request(model) as again:
        assert vars(again) == vars(order)
    assert (key.saves, key.stored["total"]) == (1, "1.10")


@pytest.mark.parametrize(
    "stored", [{}, {"id": str(UUID(int=1)), "total": 5, "colors": [2, 1], "due": "2030-01-01T00:00:00Z"}]
)
def test_an_untouched_model_saves_nothing(model, stored):
    key = Key(**stored)
    with key.request(model):
        assert synod.state() == stored
    assert key.saves == 0


def test_unknown_fields_stay_with_their_objects(model):
    a, b, c = ({"sku": sku, "count": 1, "new": sku} for sku in "abc")
    key = Key(new=1, lines=[a, b, c], seats={"1": a, "2": b}, best=c, unique=[c, a, b])
    with key.request(model) as order:
        order.seats[3] = order.lines.pop(0)
        order.lines.reverse()
        order.lines.insert(0, Line("d"))
        del order.seats[1]
        order.best = replace(order.best, count=2)
        order.unique -= {Line("b")}
    assert key.stored["new"] == 1
    assert key.stored["lines"] == [{"sku": "d", "count": 1}, c, b]
    assert key.stored["seats"] == {"2": b, "3": a}
    assert key.stored["best"] == c | {"count": 2}
    assert key.stored["unique"] == [a, c]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("count", "many"),
        ("count", None),
        ("count", 1.5),
        ("status", "lost"),
        ("due", object()),
        ("best", Gift("a")),
        ("notes", {"at": date(2030, 1, 1)}),
        ("notes", {1: 2}),
    ],
)
def test_what_would_not_come_back_is_not_saved(model, name, value):
    key = Key(count=1)
    with pytest.raises(synod.UserError, match=f"/k cannot be saved as .*: {name}"), key.request(model) as order:
        setattr(order, name, value)
    assert key.saves == 0


def test_a_mismatch_names_the_key_and_the_field_but_not_the_value(model):
    key = Key(lines=[{"sku": "a", "count": "private"}])
    with key.request(), pytest.raises(synod.UserError, match=r"/k does not fit .*lines\.0\.count") as caught:
        synod.state(model)
    assert "private" not in str(caught.value)
    assert key.saves == 0


def test_a_frozen_model_with_required_fields_is_created_and_replaced():
    key = Key()
    with key.request() as data:
        with pytest.raises(synod.UserError, match=r"sku: Field required.*set_state"):
            synod.state(Line)
        synod.set_state(Line("a"))
        data["new"] = 1
    with key.request(Line) as line:
        synod.set_state(replace(line, count=2))
    assert key.stored == {"sku": "a", "count": 2, "new": 1}


def test_a_rejected_object_leaves_the_earlier_model_in_place(model):
    key = Key(count=1)
    with key.request(model) as order:
        invalid = model()
        invalid.count = "many"
        with pytest.raises(synod.UserError, match="count"):
            synod.set_state(invalid)
        order.count = 2
    assert key.stored["count"] == 2


def test_clearing_the_dict_deletes_a_typed_key(model):
    key = Key(count=1, new=1)
    with key.request(model) as order:
        order.count = 2
        synod.state().clear()
        assert synod.state(model).count == 0
    assert key.stored == {}


def test_the_dict_and_two_models_share_their_changes():
    key = Key(count=1)
    with key.request(Order) as order:
        synod.state(OrderModel).status = "paid"
        order.count = 2
        synod.state()["total"] = "3"
        assert synod.state(Order) is order
        assert (order.count, order.status, order.total) == (2, "paid", 3)
        order.total += 1
    assert [key.stored[name] for name in ("count", "status", "total")] == [2, "paid", "4"]


def test_conflicting_changes_are_rejected():
    with pytest.raises(synod.UserError, match="count: this request also"), Key(count=1).request(Order) as order:
        synod.state()["count"], order.count = 2, 3


class Account(BaseModel, extra="allow"):
    name: str = Field("", alias="fullName")
    city: str = Field("", validation_alias="in", serialization_alias="out")
    tokens: list[SecretStr] = []
    hidden: int = Field(0, exclude=True)
    card: Annotated[str, pydantic.PlainSerializer(lambda _: "****")] = ""
    site: pydantic.HttpUrl | None = None

    @pydantic.computed_field
    def initial(self) -> str:
        return self.name[:1]

    @pydantic.model_validator(mode="before")
    @classmethod
    def migrate(cls, data):
        if "concealed" in data:
            data["hidden"] = data.pop("concealed")
        return data


def test_fields_are_stored_as_they_are_and_not_as_responses_show_them():
    key = Key(name="a", extra=1, concealed=1, site="https://example.com/")
    with key.request(Account) as account:
        account.name += "b"
        account.hidden += 1
        account.city, account.card, account.tokens = "c", "1234", [SecretStr("s")]
        del account.extra
    assert key.stored == {
        "name": "ab",
        "in": "c",
        "tokens": ["s"],
        "hidden": 2,
        "card": "1234",
        "site": "https://example.com/",
    }


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (pydantic.Base64Bytes, b"!!"),
        (pydantic.Base64Bytes, b"\xff"),
        (pydantic.Json[list[int]], [1]),
        (pydantic.RootModel[list[int]], pydantic.RootModel[list[int]]([1])),
        (dict[UUID, float], {UUID(int=1): 1}),
    ],
)
def test_special_types_of_pydantic(kind, value):
    key, model = Key(), pydantic.create_model("Special", item=(kind | None, None), token=(SecretStr, SecretStr("s")))
    with key.request(model) as special:
        special.item = value
    with key.request(model) as special:
        assert (special.item, special.token) == (value, SecretStr("s"))


def test_a_validator_that_keeps_changing_a_value_is_rejected():
    model = pydantic.create_model("Taxed", price=(Annotated[int, pydantic.AfterValidator(lambda net: net * 2)], 0))
    with pytest.raises(synod.UserError, match="price: a validator"), Key().request(model) as taxed:
        taxed.price = 1


def test_unusable_classes_are_named():
    class Local: ...

    @dataclass
    class Outer:
        inner: "Local | None" = None  # noqa: UP037 -- as text, a local name cannot be looked up

    with Key().request():
        for model, message in (Outer, "Local, which must be"), (Local, "got Local"), (Order(), "instance of Order"):
            with pytest.raises(synod.UserError, match=message):
                synod.state(model)


def add():
    synod.state(Order).count += 1
    return synod.state(Order).count


def test_a_system_saves_a_model():
    with synod.DistributedSystem([lambda _: add()], state=True) as system:
        assert [system.process_request(synod.Request("write", "k", 0)).value for _ in range(2)] == [1, 2]


@pytest.mark.usefixtures("synod_cell")
def test_a_service_saves_and_reads_models():
    api = FastAPI()
    api.api_route("/items/{sku}", methods=["GET", "POST"])(add)
    api.get("/items/{sku}/count")(lambda: synod.state(Order).count)
    api.post("/items/{sku}/line")(lambda: synod.state(Line))

    @api.post("/items/{sku}/early")
    async def early():
        add()
        await synod.current_run().save()
        add()
        raise HTTPException(403)

    async def counts():
        return {key: order.count async for key, order in app.states(model=Order)}

    with TestClient(app := shop(api)) as client:
        assert client.get("/items/b/count").json() == 0
        assert client.post("/items/a").json() == 1
        assert client.post("/items/a/early").status_code == 403
        assert "a read changed" in client.get("/items/a").text
        response = client.post("/items/a/line")
        assert problem(response) == (500, "no")
        assert "/items/a does not fit Line: sku" in response.text
        assert client.portal.call(app.state_of, "/items/a", Order).count == 2
        assert client.portal.call(counts) == {"/items/a": 2}


@pytest.mark.usefixtures("synod_cell")
def test_each_route_that_changes_its_state_too_late_is_logged_once(caplog):
    async def late(tasks: BackgroundTasks):
        tasks.add_task(synod.state().update, count=1)

    api = FastAPI(dependencies=[Depends(late)])
    api.post("/items/{sku}/first")(lambda: 1)
    api.post("/items/{sku}/second")(lambda: 2)
    with TestClient(shop(api)) as client:
        for path in "a/first", "b/first", "a/second":
            client.post(f"/items/{path}")
    assert caplog.text.count("was changed after the response") == 2


def test_code_that_reads_the_dict_finds_the_json_types_that_it_expects():
    key = Key(total=5, due="2030-01-01T00:00:00Z")
    with key.request(OrderModel) as order:
        order.count = "7"
    assert [key.stored[name] for name in ("total", "due", "count")] == [5, "2030-01-01T00:00:00Z", 7]


@dataclass
class Sale:
    orders: list[int] = field(default_factory=list)


class SaleModel(BaseModel):
    orders: list[int] = []


@pytest.mark.parametrize("model", [Sale, SaleModel])
def test_a_list_of_plain_values_costs_no_call_for_each_item(model):
    def calls(count):
        key = Key(orders=list(range(count)))
        with recording_calls() as files, key.request(model) as sale:
            sale.orders.append(count)
        assert key.stored["orders"] == list(range(count + 1))
        return len(files)

    short = calls(1)
    assert calls(5000) < short + 5000


@pytest.mark.parametrize("item", [True, "3", 1.5, None, Decimal(3)])
def test_one_wrong_item_in_a_list_of_plain_values_is_rejected(item):
    key = Key(orders=[1, 2])
    with pytest.raises(synod.UserError, match=r"orders\.2"), key.request(Sale) as sale:
        sale.orders.append(item)
    assert key.saves == 0
