"""A misspelled field of a dataclass fails its whole transaction, and an attribute for display does not."""

import dataclasses
from datetime import date
from decimal import Decimal

import pydantic
import pytest

import synod

pytestmark = pytest.mark.usefixtures("synod_cell")


@dataclasses.dataclass
class Plain:
    id: int
    balance: int = 100
    likes: int = 0
    address1: str = ""
    shipped_on: date | None = None
    tags: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class WithSetup(Plain):
    def __post_init__(self):
        self.balanced = 0


@pydantic.dataclasses.dataclass
class Validated(Plain):
    pass


each_model = pytest.mark.parametrize("model", [Plain, WithSetup, Validated])


def bank(model):
    app = synod.Service("bank")
    accounts = app.table("/accounts/{id}", model).blocking

    @app.transaction
    def debit(name, value):
        account = accounts.get(1) or accounts.add(model(1))
        account.balance -= 30
        setattr(account, name, value)

    debit("likes", 1)
    return accounts, debit


@each_model
def test_a_misspelled_field_is_refused(model):
    accounts, debit = bank(model)
    for name, value, field in [
        ("balence", 130, "balance"),
        ("alance", 130, "balance"),
        ("balanc", Decimal(130), "balance"),
        ("balances", 130.0, "balance"),
        ("shiped_on", date(2030, 1, 1), "shipped_on"),
        ("shiped_on", None, "shipped_on"),
        ("tag", ["new"], "tags"),
    ]:
        with pytest.raises(synod.UserError, match=f"If you mean {field}"):
            debit(name, value)
    assert accounts.get(1).balance == 70


@each_model
def test_an_attribute_for_display_is_accepted(model):
    accounts, debit = bank(model)
    shown = [("liked", True), ("liked", None), ("address", "Leeds"), ("tag", "new"), ("balance_eur", 5), ("label", "")]
    shown += [("unlikes", 2), ("imbalance", 2)]
    for name, value in shown:
        debit(name, value)
    assert accounts.get(1).balance == 70 - 30 * len(shown)
