"""Shared by the tests of typed state: one key without a service or a store."""

import asyncio
import contextlib
import enum
import gc
import json
import sys

import synod
from synod.framework.state.models import encode
from synod.framework.state.saves import saves_of


@contextlib.contextmanager
def recording_calls():
    """Yield a list that gets the file of each Python function that the block calls, and None for each builtin.

    cProfile would also count other threads, and a garbage collection the finalizers of earlier tests.
    """
    files = []

    def record(frame, event, _argument):
        if event in ("call", "c_call"):
            files.append(frame.f_code.co_filename if event == "call" else None)

    gc.disable()
    sys.setprofile(record)
    try:
        yield files
    finally:
        sys.setprofile(None)
        gc.enable()


class Key:
    """One stored key."""

    def __init__(self, **state):
        self.state = encode("/k", state)
        self.saves = 0

    async def save(self, state, _response):
        self.state = state
        self.saves += 1

    @property
    def stored(self):
        return json.loads(self.state)

    @contextlib.contextmanager
    def request(self, model=None):
        state = saves_of("/k", self)
        with state:
            yield synod.state(model)
            asyncio.run(state.save())


class Color(enum.Enum):
    RED = 1
    BLUE = 2
