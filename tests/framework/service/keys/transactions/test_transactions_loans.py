"""A loan ends the same way whether the borrower has adopted its call on the link or still follows it in a task."""

import pytest

from framework.service.keys.transactions.transactions_world import running
from synod.base import OutcomeUnknown
from synod.framework.http.peers import _link_sender
from synod.framework.service.keys.transactions._borrowing import Borrowing
from synod.framework.state.commit import StoredEntry
from synod.framework.state.location import LocatedStore


@pytest.mark.usefixtures("synod_cell")
@pytest.mark.parametrize("path", ["adopted", "followed"])
async def test_a_loan_is_revoked_only_after_an_unknown_outcome(path, monkeypatch):
    revoked, revoke = [], LocatedStore.revoke

    async def noted(store, loan):
        revoked.append(loan.key)
        await revoke(store, loan)

    async def unconfirmed(*_, **__):
        raise OutcomeUnknown("the reply was lost")

    monkeypatch.setattr(LocatedStore, "revoke", noted)
    if path == "adopted":
        monkeypatch.setattr(_link_sender, "LOOK_S", 60.0)  # no loan counts as slow, even on a busy machine
    else:
        monkeypatch.setattr(Borrowing, "_adopt", lambda *_: False)
    async with running() as world:
        a, b = world.key_at(0, "a"), world.key_at(1, "b")
        assert (await world.post(a, lambda node: node.add(b))).status_code == 200
        assert (await world.first.add(b), revoked) == (2, [])
        with monkeypatch.context() as patch:
            patch.setattr(StoredEntry, "save", unconfirmed)
            assert (await world.post(a, lambda node: node.add(b))).status_code == 502
        assert (await world.first.add(b), revoked) == (3, [f"/k/{b}"])
