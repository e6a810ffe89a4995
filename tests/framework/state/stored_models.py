"""Shared by the tests of typed state: one key without a service or a store."""

import asyncio
import contextlib
import enum
import json

import synod
from synod.framework.state.models import encode
from synod.framework.state.saves import saves_of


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
