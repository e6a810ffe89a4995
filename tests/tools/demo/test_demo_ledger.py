"""The store of the demo detects repeated writes and stale tokens."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from synod.framework.shards import Run
from synod.recipes import StaleToken
from synod.stores import IdempotencyKeyReused
from synod.tools.demo._ledger import Ledger


@pytest.fixture
def ledger(tmp_path: Path) -> Iterator[Ledger]:
    opened = Ledger(tmp_path / "store.sqlite", "a")
    yield opened
    opened.close()


def apply(ledger: Ledger, id_: str, op: Any, quantity: int, token: int) -> dict[str, Any]:
    """Write to the item as a request whose owner has this token."""
    with Run("/items/sku", token, lambda: 1.0).as_current():
        return ledger.apply(id_, "sku", op, quantity)


def test_a_write_is_applied_once(ledger: Ledger) -> None:
    """A repeat gets the first answer, with any token and at any instance."""
    first = apply(ledger, "r-1", "restock", 5, 10)
    repeat = apply(ledger, "r-1", "restock", 5, 12)
    assert (first["stock"], first["version"], first["token"], first["replayed"]) == (5, 1, 10, False)
    assert repeat == {**first, "replayed": True}
    assert ledger.read("sku") == (5, 1)


def test_a_stale_token_changes_nothing(ledger: Ledger) -> None:
    """An instance that was paused until another one got the item cannot write."""
    apply(ledger, "r-1", "restock", 5, 20)
    with pytest.raises(StaleToken):
        apply(ledger, "r-2", "reserve", 1, 19)
    assert ledger.read("sku") == (5, 1)
    assert apply(ledger, "r-2", "reserve", 1, 20)["stock"] == 4, "the same owner may write again"


def test_an_id_belongs_to_one_write(ledger: Ledger) -> None:
    """The id of another write is refused, and not answered with that write's result."""
    apply(ledger, "r-1", "restock", 5, 20)
    with pytest.raises(IdempotencyKeyReused):
        apply(ledger, "r-1", "restock", 6, 21)
    assert ledger.read("sku") == (5, 1)


def test_the_refusal_of_a_reservation_is_final(ledger: Ledger) -> None:
    """A repeat after a restock is refused as well, because the refusal is the result of the first attempt."""
    refused = apply(ledger, "r-1", "reserve", 3, 1)
    apply(ledger, "r-2", "restock", 5, 2)
    assert not refused["accepted"]
    assert not apply(ledger, "r-1", "reserve", 3, 3)["accepted"]
    assert ledger.read("sku") == (5, 2)


@pytest.mark.parametrize("without", ["guard", "duplicate_check"])
def test_each_safeguard_can_be_turned_off(tmp_path: Path, without: str) -> None:
    """This is how the audit is tested. The other safeguard stays."""
    bare = Ledger(tmp_path / "store.sqlite", "a", **{without: False})
    apply(bare, "r-1", "restock", 5, 20)
    if without == "guard":
        assert apply(bare, "r-2", "restock", 5, 19)["stock"] == 10
        assert apply(bare, "r-1", "restock", 5, 19)["replayed"]
    else:
        assert apply(bare, "r-1", "restock", 5, 20)["stock"] == 10
        with pytest.raises(StaleToken):
            apply(bare, "r-2", "restock", 5, 19)
    assert bare.read("sku") == (10, 2)
    bare.close()
