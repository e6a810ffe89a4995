"""A write forgets no assignment, generated default or second update, and a renamed field is reported."""

import asyncio
import dataclasses
from decimal import Decimal
from uuid import UUID, uuid4

import pydantic
import pytest

import synod
from framework.state.stored_models import Key
from synod.framework.state.models import as_model
from synod.framework.state.saves import saves_of


@pytest.fixture(params=["dataclass", "slots", "pydantic"])
def define(request):
    """Build a class from `name=(type, default or factory)`. Its name is new, because warnings are logged once."""

    def define(**fields):
        title, is_pydantic = f"Model{uuid4().hex}", request.param == "pydantic"
        field = pydantic.Field if is_pydantic else dataclasses.field
        specs = {
            name: (kind, field(default_factory=default) if callable(default) else default)
            for name, (kind, default) in fields.items()
        }
        if is_pydantic:
            return pydantic.create_model(title, **specs)
        members = [(name, *spec) for name, spec in specs.items()]
        return dataclasses.make_dataclass(title, members, slots=request.param == "slots")

    return define


@pytest.mark.parametrize("stored", [{}, {"inner": {}}])
@pytest.mark.parametrize("is_nested", [False, True])
def test_an_assigned_default_is_saved(define, stored, is_nested):
    inner = define(active=(bool, True))
    key, model = Key(**stored), define(active=(bool, True), inner=(inner, inner), tags=(list[str], list))
    with key.request(model) as value:
        model().active = True
        assert value == model()
    assert key.saves == 0
    with key.request(model) as value:
        (value.inner if is_nested else value).active = True
    assert key.stored == {"active": True, "inner": {"active": True}, "tags": []}


@pytest.mark.parametrize("stored", [{"items": []}, {"inner": {}}, {"inner": {"id": str(UUID(int=1))}, "items": [{}]}])
def test_a_generated_default_of_an_existing_key_is_saved_once(define, stored):
    inner = define(id=(UUID, uuid4))
    key, model = Key(**stored), define(inner=(inner, inner), items=(list[inner], list))
    with key.request(model) as first:
        pass
    with key.request(model) as second:
        assert second == first
    assert key.saves == 1


def test_a_generated_default_creates_no_key_but_is_saved_with_one(define, caplog):
    key, model = Key(), define(secret=(UUID, uuid4))
    with key.request(model):
        pass
    assert key.saves == 0
    assert ".secret for a key without state" in caplog.text
    with key.request(model) as value:
        synod.state()["count"] = 1
    assert key.stored == {"count": 1, "secret": str(value.secret)}


def test_a_generated_default_does_not_undo_a_deletion(define):
    key = Key(count=1)
    with key.request(define(id=(UUID, uuid4))):
        synod.state().clear()
    assert key.stored == {}


def test_a_default_that_cannot_be_saved_is_only_reported(define, caplog):
    key = Key(count=1)
    with key.request(define(padding=(str, lambda: "x" * 270_000))):
        pass
    assert key.saves == 0
    assert ".padding was not saved" in caplog.text


def test_an_assigned_default_that_cannot_be_saved_fails_its_request(define):
    model = define(padding=(str, lambda: "x" * 270_000), active=(bool, True))
    with pytest.raises(synod.UserError, match="bytes"), Key(count=1).request(model) as value:
        value.active = True


def test_defaults_do_not_fail_a_read(define):
    state = saves_of("/k", b'{"count":1}')
    state.state.copy.model(define(id=(UUID, uuid4), active=(bool, True))).active = True
    assert not state.has_changes


def test_a_system_and_a_joined_function_save_defaults(synod_cell):
    class Endpoint(pydantic.BaseModel):
        secret: UUID = pydantic.Field(default_factory=uuid4)
        active: bool = True

    def activate(_request=None):
        synod.state(Endpoint).active = True
        return str(synod.state(Endpoint).secret)

    app = synod.Service("hooks", state=True, atomic=True)

    @app.writes(key="/endpoints/{name}")
    async def register(name: str):
        return activate()

    @app.writes(key="/accounts/{name}")
    async def sign_up(name: str):
        return await register(name)

    async def main():
        async with app:
            assert await sign_up("a") == (await app.state_of("/endpoints/a"))["secret"]

    asyncio.run(main())
    with synod.DistributedSystem([activate], state=True) as system:
        first, second = (system.process_request(synod.Request("write", "k", 0)).value for _ in range(2))
    assert UUID(first) == UUID(second)


@pytest.mark.parametrize(
    ("kind", "stored", "step", "result"), [(int, 10, -1, 9), (Decimal, "1", 1, "2"), (list[int], [], [1], [1])]
)
@pytest.mark.parametrize("with_dict", [False, True])
def test_two_updates_with_equal_results_are_rejected(define, kind, stored, step, result, with_dict):
    def update_twice(first):
        if with_dict:
            synod.state()["stock"] = result
        else:
            synod.state(define(stock=(kind, kind))).stock += step
        first.stock += step

    key = Key(stock=stored)
    with pytest.raises(synod.UserError, match="stock: this request"), key.request(define(stock=(kind, kind))) as first:
        update_twice(first)
    assert key.saves == 0


def test_a_status_that_is_set_twice_is_saved_with_a_warning(define, caplog):
    key = Key(status="open")
    with key.request(define(status=(str, ""))) as order:
        synod.state()["status"] = order.status = "paid"
    assert key.stored == {"status": "paid"}
    assert ".status was saved with one change" in caplog.text


@pytest.mark.parametrize("stored", [{}, {"status": "open"}])
def test_an_assignment_that_the_dict_overrides_is_refused(define, caplog, stored):
    model = define(status=(str, "open"))
    with Key(**stored).request(model) as order:
        order.status = "open"
        synod.state()["status"] = "paid"
    assert not caplog.text

    def change_twice():
        with key.request(model) as order:
            synod.state()["status"] = "paid"
            order.status = "open"

    key = Key(**stored)
    with pytest.raises(synod.UserError, match="status: this request also changed the field"):
        change_twice()
    assert key.saves == 0


def test_a_renamed_field_is_reported_once(define, caplog):
    wallet = define(balance=(int, 0))
    for stored in {}, {"note": "text"}, {"amount": 93, "balance": 1}:
        as_model("/k", stored, wallet)
    assert not caplog.text
    with Key(wallets=[{"amount": 93}] * 2).request(define(wallets=(list[wallet], list))):
        as_model("/k", {"amount": 93}, define(balance=(int, 0)))
    assert caplog.text.count("AliasChoices('amount', 'balance')") == 2


def test_no_pair_is_guessed_among_two_renamed_fields(define, caplog):
    as_model("/k", {"credit": "-0.10", "note": ""}, define(balance=(str, "0"), memo=(str, "")))
    assert caplog.text.count("'credit' and 'note'") == caplog.text.count("AliasChoices(OLD_NAME, ") == 2


def test_an_alias_renames_a_field_and_keeps_its_stored_name(caplog):
    class Wallet(pydantic.BaseModel):
        balance: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("amount", "balance"))

    for key, amount in (Key(amount=93), 94), (Key(), 1):
        with key.request(Wallet) as wallet:
            wallet.balance += 1
        assert key.stored == {"amount": amount}
    assert not caplog.text
