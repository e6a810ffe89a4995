"""Lets the clock of a test end lifetimes. The stores follow real time, so this process deletes the records itself.

Only while a fixture is open, each write to a table with `ttl_s` is remembered. The records that a move of the clock has passed
are deleted by an ordinary commit before the next use of their service's tables.
"""

import contextlib
import itertools
from collections.abc import Mapping
from typing import Final

from synod.client._internal import SystemClock
from synod.framework.state.commit import Collision, Commit, Versioned, is_same_state
from synod.framework.state.models import EMPTY

lazy from ._catalog import Catalog
lazy from ._engine import Engine

_DELETIONS_MAX: Final = 200


class FixtureLifetimes:
    """The records with a lifetime that this process has written, by service and key.

    Attributes:
        fixtures: those that are open.
        ended: the states of the records that must be deleted.
    """

    def __init__(self) -> None:
        self.fixtures: set[object] = set()
        self.ended: dict[tuple[str, str], bytes] = {}
        self._living: dict[tuple[str, str], tuple[float, bytes]] = {}

    def note_written(self, catalog: Catalog, writes: Mapping[str, Versioned]) -> None:
        """Restart the lifetimes of a commit's records."""
        for key, versioned in writes.items():
            if (schema := catalog.schema_of(key)) is not None and schema.ttl_s:
                self.ended.pop((catalog.service, key), None)
                ttl_s = versioned.ttl_s or schema.ttl_s
                self._living[catalog.service, key] = SystemClock().wall_ms() + ttl_s * 1000, versioned.state

    def note_moved(self) -> None:
        """End the lifetimes that the clock has passed. Any thread may do that."""
        now_ms = SystemClock().wall_ms()
        for name, (end_ms, state) in self._living.copy().items():
            if end_ms <= now_ms:
                self.ended[name] = state
                self._living.pop(name, None)

    async def delete_ended(self, engine: Engine) -> None:
        """Delete a service's records whose lifetimes have ended, unless another process has changed them."""
        service = engine.catalog.service
        while keys := [*itertools.islice((key for one, key in self.ended.copy() if one == service), _DELETIONS_MAX)]:
            committer = (await engine.context()).committer
            await committer.drain()
            stored = zip(keys, await committer.backend.read(keys, is_current=True), strict=True)
            due = {key: one for key, one in stored if is_same_state(one.state, self.ended.get((service, key), EMPTY))}
            with contextlib.suppress(Collision):
                await committer.submit(Commit(due, {key: Versioned(EMPTY) for key in due}))
                for key in keys:
                    self.ended.pop((service, key), None)

    def close(self, fixture: object) -> None:
        """Forget all records after the last fixture."""
        self.fixtures.discard(fixture)
        if not self.fixtures:
            self.ended, self._living = {}, {}


fixture_lifetimes: Final = FixtureLifetimes()
