"""The rules of the inventory: what a write does to an item.

An item is a small dict, however many writes it has had. In place of a list of its writes, which would outgrow the size limit
of a state, the item has a hash chain over them. The audit computes the same chain from the responses that the clients received.
The two chains are equal only if exactly those writes were applied, in that order.
"""

import hashlib
import json
from typing import Any, Final, NamedTuple, TypedDict


class Item(TypedDict):
    """What is stored for an item. Each write raises `version` by 1; `token` is that of the latest write."""

    stock: int
    version: int
    token: int
    chain: str


NEW_ITEM: Final = Item(stock=0, version=0, token=0, chain="")


class Row(NamedTuple):
    """A write in the ledger: the request, and its result."""

    id: str
    sku: str
    op: str
    quantity: int
    accepted: bool
    stock: int
    version: int
    token: int

    def result(self) -> dict[str, Any]:
        """Return the fields of the response. The id and the sku are left out: a stored response has at most 4 KiB."""
        return {"accepted": self.accepted, "stock": self.stock, "version": self.version, "token": self.token}


def next_row(item: Item, id_: str, sku: str, op: str, quantity: int, *, token: int) -> Row:
    """Decide a write. A reservation that exceeds the stock is not accepted; that result is final, too."""
    after = item["stock"] + (quantity if op == "restock" else -quantity)
    accepted = after >= 0
    return Row(id_, sku, op, quantity, accepted, after if accepted else item["stock"], item["version"] + 1, token)


def applied(item: Item, row: Row) -> Item:
    """Return an item after a write."""
    chain = hashlib.blake2b(json.dumps([item["chain"], *row]).encode(), digest_size=16).hexdigest()
    return Item(stock=row.stock, version=row.version, token=row.token, chain=chain)
