"""Finds lasting problems of this instance, and publishes them in its entry for the findings and the other instances.

    problem                                       the instance
    --------------------------------------------  ------------------------------------------------------------------
    it cannot read its database, but another can  publishes it, gives up its keys, and fails its health check
    no instance can read the database             publishes it, and keeps its keys: no other owner would do better
    the database rejects its saves                publishes it, and keeps its keys: only a save can show a recovery
    its commits hang, or could be lost            publishes it, and keeps its keys
    its event loop pauses again and again         publishes it, and keeps its keys: the cause may be a popular key
    a key keeps refusing or restarting writes     publishes the key, until ten minutes after that has ended
    a route is overloaded                         publishes the route, until a minute after that has ended
    its container is close to its memory limit    publishes it, and keeps its keys

A healthy instance writes nothing. An instance probes its database only while no statement has succeeded, so a busy
connection pool is not mistaken for an outage. Start with `Health.check`.

The instance's report could not carry these problems, because reports exist only while someone is looking.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Final

from synod.base import SynodError
from synod.client import Cell
from synod.client._internal import is_simulated
from synod.framework._contended_keys import ContendedKeys
from synod.framework.shards import Ownership, Stalls
from synod.framework.state.cell import CellStore
from synod.framework.state.commit import Store
from synod.framework.state.location import LocatedStore
from synod.runtime.memory import limited_memory

from ._traffic import Traffic

_log = logging.getLogger("synod.service")

CHECK_S: Final = 2.0
"""Pause between two checks."""

PROBES_FAILED: Final = 3
"""Failed probes in a row that make an outage. A quick restart of the database takes less time."""

ALONE_S: Final = 8.0
"""How long another instance must look healthy before it gets the keys. Instances notice the start and the end of a common
outage at different times, because a probe can take 7 s."""

REJECTING_CHECKS: Final = 3
"""Rejected statements are published while so many checks of a window have found new ones."""

WINDOW_CHECKS: Final = 15
"""Checks over which pauses and rejections are counted: 30 s."""

STUTTER_PAUSES: Final = 5
STUTTER_S: Final = 4.0
"""An instance stutters from so many pauses in a window, which took so long in total. That ends at half of both."""

MEMORY_RECOVERED_SHARE: Final = 0.75
"""Low memory is published until its use falls below this share of the limit. Every change makes all instances read the entry."""

REASON_CHARS_MAX: Final = 400

_PROBED_KEY: Final = "/.synod/ready"


class Health:
    """Checks one instance. `store` is None if the service has no state."""

    def __init__(
        self, cell: Cell, ownership: Ownership, store: Store | None, contended: ContendedKeys, traffic: Traffic
    ) -> None:
        self.has_given_up_keys = False
        self._ownership = ownership
        self._contended = contended
        self._traffic = traffic
        self._stalls = Stalls.of(cell)
        located = store.store if isinstance(store, LocatedStore) else None
        self._store = None if isinstance(located, CellStore) else located
        self._successes = 0
        self._failed_probes = 0
        self._read_failure = ""
        self._rejection = ""
        self._alone_since: float | None = None
        self._rejections: deque[int] = deque([0], maxlen=WINDOW_CHECKS + 1)
        self._pauses = deque([(self._stalls.pauses, self._stalls.paused_s)], maxlen=WINDOW_CHECKS + 1)
        self._stutters = False
        self._is_low_on_memory = False

    async def run(self) -> None:
        """Keep checking."""
        while True:
            await asyncio.sleep(CHECK_S)
            await self.check(asyncio.get_running_loop().time)

    async def check(self, clock: Callable[[], float]) -> None:
        """Look for problems, and publish the result. `clock` returns seconds."""
        await self._check_reads()
        self._check_rejections()
        self._check_pauses()
        self._check_memory()
        self._decide_on_keys(clock())
        stall, warning = (self._store.durability.stall, self._store.durability.warning) if self._store else ("", "")
        self._ownership.publish_health(
            store_failure=(self._read_failure or stall or self._rejection)[:REASON_CHARS_MAX],
            store_warning=warning[:REASON_CHARS_MAX],
            stutters=self._stutters,
            overloads=self._contended.overloads(),
            route_overloads=self._traffic.admission.overloads() if self._traffic.admission else (),
            is_low_on_memory=self._is_low_on_memory,
            gives_up_keys=self.has_given_up_keys,
        )

    async def _check_reads(self) -> None:
        if self._store is None:
            return
        database, service, failure = self._store.rows.database, self._ownership.directory.service, ""
        if database.successes == self._successes:
            try:
                await self._store.read(_PROBED_KEY)
            except SynodError as error:
                failure = str(error.__context__ or error)  # the database's own error, without the key
        if database.successes != self._successes:
            if self._read_failure:
                _log.info("%s: this instance can read its data again", service)
            self._successes, self._failed_probes, self._read_failure = database.successes, 0, ""
            return
        self._failed_probes += 1
        if self._failed_probes == PROBES_FAILED:
            self._read_failure = failure
            _log.warning(
                "%s: this instance cannot read its data, so requests that use the data fail: %s", service, failure
            )

    def _check_rejections(self) -> None:
        if self._store is None:
            return
        database = self._store.rows.database
        self._rejections.append(database.rejections)
        is_lasting = len(set(self._rejections)) > REJECTING_CHECKS
        self._rejection = (self._rejection or database.last_rejection) if is_lasting else ""

    def _check_pauses(self) -> None:
        self._pauses.append((self._stalls.pauses, self._stalls.paused_s))
        (count_before, seconds_before), (count, seconds) = self._pauses[0], self._pauses[-1]
        share = min((count - count_before) / STUTTER_PAUSES, (seconds - seconds_before) / STUTTER_S)
        self._stutters = share >= (0.5 if self._stutters else 1.0)

    def _check_memory(self) -> None:
        memory = None if is_simulated() else limited_memory()
        if memory is None or memory.share < MEMORY_RECOVERED_SHARE:
            self._is_low_on_memory = False
        elif memory.is_low and not self._is_low_on_memory:
            self._is_low_on_memory = True
            _log.warning(
                "%s: memory is low. The kernel kills or stalls a process at the limit of %d MiB. Raise the memory limit "
                "of this instance's container or systemd unit",
                self._ownership.directory.service,
                memory.limit_bytes >> 20,
            )

    def _decide_on_keys(self, now: float) -> None:
        directory = self._ownership.directory
        others = (other for other in directory.instances.values() if other.name != self._ownership.name)
        if not self._read_failure or not any(other.weight > 0 and not other.store_failure for other in others):
            self._alone_since, self.has_given_up_keys = None, False
        elif self._alone_since is None:
            self._alone_since = now
        elif now - self._alone_since >= ALONE_S and not self.has_given_up_keys:
            self.has_given_up_keys = True
            _log.warning(
                "%s: this instance leaves its tasks and keys to the others until it can read its data",
                directory.service,
            )
