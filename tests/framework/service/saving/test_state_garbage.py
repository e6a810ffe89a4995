"""The path of a write leaves no reference cycles, whose collection would pause the instance."""

import gc

import synod
from synod.framework.state import RequestId
from synod.framework.state.location import StateOptions, open_store


def errors():
    return sum(type(one) is synod.NoNode for one in gc.get_objects())


async def test_loading_a_new_key_and_idempotency_key_leaves_no_error_behind(synod_cell):
    async with synod.Cell(synod_cell.hosts) as cell:
        store = await open_store(StateOptions(None, None), cell, "shop")
        gc.disable()
        try:
            before = errors()
            for number in range(20):
                await store.load("/items/a", None, RequestId(str(number)))
            assert errors() - before <= 2, "the event loop may still refer to the latest two replies"
        finally:
            gc.enable()
            await store.close()
