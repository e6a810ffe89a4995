"""Stored calls for the dashboard to show."""

import time

import synod
from framework.state.state_databases import sql
from synod.formats.state import CallFields, StoredCall
from synod.framework.state.location import open_store, options_of
from synod.wire import Create

ERROR = 'ValueError: <img src=x> "card" declined'


def call(number, due_in_s, error=""):
    arguments = {"failures": 1, "error": "an argument", "token": "t0", "order": f"<b>{number}"}
    fields = CallFields(f"charge/<b>{number}", arguments, 3 * bool(error), error)
    return StoredCall(StoredCall.name_of(int(1000 * (time.time() + due_in_s)), f"{number:032x}"), fields.encoded())


def path_of(stored):
    return f"/state/shop/calls/{stored.bucket}/{stored.name}"


async def leave_calls(hosts, calls, state=True):
    """Store calls, and stop as the last instance does."""
    async with synod.connect(hosts) as cell:
        await cell.ensure_path("/shards/shop")
        store = await open_store(options_of(state, None), cell, "shop")
        await store.prepare_calls()
        if state is True:
            await cell.multi([Create(path_of(stored), stored.value) for stored in calls])
        else:
            insert = "INSERT INTO synod_state_calls SELECT name, unnest(%s::text[]), unnest(%s) FROM synod_state_names"
            sql(state, insert, *map(list, zip(*calls, strict=True)))
        await store.close()
