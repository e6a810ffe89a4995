"""Only a service that declares a view pays for one. `bench.calls` limits the Python calls of each write."""

from dataclasses import dataclass

import pytest

import synod
from synod.wire import AddWatch


@dataclass
class Item:
    stock: int = 0


@pytest.mark.usefixtures("synod_cell")
@pytest.mark.parametrize("views", [0, 1, 2])
async def test_views_share_one_extra_client_and_watch_and_other_services_have_neither(views, monkeypatch):
    clients, tree_watches, submit = set(), [], synod.Cell.submit

    def counted(cell, request, *arguments, **options):
        clients.add(cell)
        if isinstance(request, AddWatch):
            tree_watches.append(request)
        return submit(cell, request, *arguments, **options)

    monkeypatch.setattr(synod.Cell, "submit", counted)
    app = synod.Service("shop", state=True, atomic=False, session_timeout_ms=20_000)
    declared = [app.view("/items/{sku}", Item) for _ in range(views)]

    @app.writes(key="/items/{sku}")
    async def add(sku: str):
        synod.state(Item).stock += 1

    async with app:
        await add("a")
        assert [await view.count() for view in declared] == [1] * views
    assert (len(clients), len(tree_watches)) == ((2, 1) if views else (1, 0))
