"""What a write of the demo does to an item."""

import json

from synod.tools.demo._ledger import NEW_ITEM, applied, next_row


def test_a_reservation_beyond_the_stock_is_recorded_but_not_accepted() -> None:
    """It has a version of its own, so the audit also checks that a rejection is final."""
    item = applied(NEW_ITEM, next_row(NEW_ITEM, "r-1", "sku", "restock", 5, token=1))
    refused, accepted = (next_row(item, "r-2", "sku", "reserve", quantity, token=2) for quantity in (6, 5))
    assert refused.result() == {"accepted": False, "stock": 5, "version": 2, "token": 2}
    assert accepted.result() == {"accepted": True, "stock": 0, "version": 2, "token": 2}


def test_an_item_does_not_grow_with_its_writes() -> None:
    """A state has at most 64 KiB, and the busiest item of the demo gets a thousand writes."""
    item = NEW_ITEM
    for number in range(1_000):
        item = applied(item, next_row(item, f"{number:1000}", "sku", "restock", 1, token=number))
    assert len(json.dumps(item)) < 200
